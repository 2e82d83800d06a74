"""Graphs that are drawn: k-regular, small world, scale-free, Erdos-Renyi; each may be resampled every few rounds."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Annotated

import numpy as np
from pydantic import Field

from fedgen.errors import SettingError
from fedgen.machine.lazy_imports import networkx as nx
from fedgen.network.topology.base import RandomTopology
from fedgen.registry import register


@register("topology", "k_regular")
@dataclass(frozen=True, kw_only=True)
class KRegular(RandomTopology):
    """A random graph in which every peer has the same number of neighbours; degree * N must be even."""

    degree: Annotated[
        int, Field(ge=1, description="neighbours per peer; the default joins all of two to four peers")
    ] = 4

    display_name = "k-regular"

    def estimate_edges(self, peers: int) -> int:
        return peers * min(self.degree, peers - 1) // 2

    def check_new_run(self, peers: int, written: Collection[str]) -> None:
        if "degree" in written:
            _check_fewer("k_regular", "degree", self.degree, peers)

    def contacts(self, peers: int, drawing: int, generator: np.random.Generator) -> nx.Graph:
        if 1 < peers <= self.degree == KRegular.degree:  # the default suits any number of peers
            return nx.complete_graph(peers)
        _check_fewer("k_regular", "degree", self.degree, peers)
        if self.degree * peers % 2:
            raise SettingError(
                f"gossip.topology 'k_regular': {peers} peers with {self.degree} neighbours each is impossible, as "
                "every edge has two ends; make degree or data.clients even"
            )
        return nx.random_regular_graph(self.degree, peers, seed=_seed(generator))


@register("topology", "small_world")
@dataclass(frozen=True, kw_only=True)
class SmallWorld(RandomTopology):
    """A ring lattice, some of whose edges are rewired to distant peers.

    Source: D. Watts, S. Strogatz, Collective dynamics of small-world networks, Nature 393 (1998).
    """

    degree: Annotated[int, Field(ge=2, multiple_of=2, description="neighbours on the ring before rewiring")] = 4
    rewire: Annotated[float, Field(ge=0, le=1, description="probability that an edge is rewired")] = 0.1

    def estimate_edges(self, peers: int) -> int:
        return peers * min(self.degree, peers - 1) // 2

    def check_new_run(self, peers: int, written: Collection[str]) -> None:
        if "degree" in written:
            _check_fewer("small_world", "degree", self.degree, peers)

    def contacts(self, peers: int, drawing: int, generator: np.random.Generator) -> nx.Graph:
        if 1 < peers <= self.degree == SmallWorld.degree:
            return nx.complete_graph(peers)
        _check_fewer("small_world", "degree", self.degree, peers)
        return nx.watts_strogatz_graph(peers, self.degree, self.rewire, seed=_seed(generator))


@register("topology", "scale_free")
@dataclass(frozen=True, kw_only=True)
class ScaleFree(RandomTopology):
    """Preferential attachment: a few hubs have many neighbours, most peers have few.

    Source: A.-L. Barabasi, R. Albert, Emergence of scaling in random networks, Science 286 (1999).
    """

    attach: Annotated[int, Field(ge=1, description="number of edges of each new node")] = 3

    def estimate_edges(self, peers: int) -> int:
        return self.attach * max(0, peers - self.attach)

    def check_new_run(self, peers: int, written: Collection[str]) -> None:
        if "attach" in written:
            _check_fewer("scale_free", "attach", self.attach, peers)

    def contacts(self, peers: int, drawing: int, generator: np.random.Generator) -> nx.Graph:
        if 1 < peers <= self.attach == ScaleFree.attach:
            return nx.complete_graph(peers)
        _check_fewer("scale_free", "attach", self.attach, peers)
        return nx.barabasi_albert_graph(peers, self.attach, seed=_seed(generator))


@register("topology", "erdos_renyi")
@dataclass(frozen=True, kw_only=True)
class ErdosRenyi(RandomTopology):
    """Every pair of peers is joined with probability degree / (N - 1).

    With a mean degree below log N some peers are likely to be isolated.
    """

    degree: Annotated[float, Field(gt=0, description="mean number of neighbours per peer")] = 8.0

    display_name = "Erdős-Rényi"

    def estimate_edges(self, peers: int) -> int:
        return int(peers * min(self.degree, peers - 1) / 2)

    def check_new_run(self, peers: int, written: Collection[str]) -> None:
        if "degree" in written or self.degree != ErdosRenyi.degree:  # the default suits any number of peers
            _check_fewer("erdos_renyi", "degree", self.degree, peers)

    def contacts(self, peers: int, drawing: int, generator: np.random.Generator) -> nx.Graph:
        probability = min(1.0, self.degree / max(1, peers - 1))
        return nx.fast_gnp_random_graph(peers, probability, seed=_seed(generator))


def _check_fewer(name: str, parameter: str, count: float, peers: int) -> None:
    if count > peers - 1:
        raise SettingError(
            f"gossip.topology.{parameter} = {count:.15g}: a {name!r} graph of data.clients = {peers} peers "
            f"needs fewer, at most {peers - 1}"
        )


def _seed(generator: np.random.Generator) -> int:
    return int(generator.integers(2**32))
