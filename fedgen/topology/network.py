"""The graph and the mixing weights of each round."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
import torch

from fedgen import registry
from fedgen.errors import SettingError
from fedgen.machine.libraries import networkx as nx
from fedgen.parameters import Array
from fedgen.settings.experiment import Experiment
from fedgen.settings.sections import FaultsSection
from fedgen.streams import Streams
from fedgen.topology.base import RandomTopology, Topology
from fedgen.topology.file import File
from fedgen.topology.given import FunctionTopology
from fedgen.topology.graph import Contact, GivenMixing, Graph, Matrix, Mixing, matrix, mixing_of
from fedgen.topology.nodes import check_round_names, match_clients


@dataclass(frozen=True)
class Churn:
    """Random absences of `away` rounds that begin in rounds `first` to `last`; `newcomers` are joining rounds."""

    probability: float = 0.0
    away: int = 20
    first: int = 0
    last: int = 2**62
    newcomers: tuple[int, ...] = ()

    @classmethod
    def of(cls, faults: FaultsSection) -> Churn:
        return cls(faults.churn, faults.away, *(faults.churn_rounds or (0, 2**62)), faults.newcomers or ())

    def came(self, participants: int) -> Array:
        """Return each participant's first round int64[N]; far in the past for founders."""
        first = np.full(participants, -(2**62))
        first[participants - len(self.newcomers) :] = sorted(self.newcomers)
        return first

    def gone(self, streams: Streams, participants: int, round: int) -> Array:
        """Return bool[N], the participants that left in the last `away` rounds or have not joined yet."""
        gone: Array = self.came(participants) > round
        if self.probability:
            for left in range(max(self.first, round - self.away + 1), min(self.last, round) + 1):
                drawn = streams.uniform("churn", left, torch.arange(participants), 1)
                gone |= drawn[:, 0].numpy() < self.probability
        return gone


DRAWN, DRAWN_PEERS = 32, 32_768
"""The limits on the random graphs, and on their total peers, from which the mixing speed is estimated."""


@dataclass(frozen=True)
class GossipNetwork:
    """The communication graph of every round, as the tables [gossip] and [faults] describe it.

    Attributes:
        client_names: The peers' names, if they have any.
        rounds: The planned rounds, beyond which a user's function is not asked for a graph.
        other_weights: A setting of mixing weights that a matrix would override, or "".
    """

    topology: Topology
    peers: int
    mixing: Mixing
    streams: Streams
    protocol: Contact = "push"
    name: str = "topology"
    loss: float = 0.0
    late: float = 0.0
    churn: Churn = field(default_factory=lambda: Churn())
    client_names: Sequence[str] = ()
    rounds: int = DRAWN
    other_weights: str = ""
    _last: dict[int, Graph] = field(default_factory=dict, init=False, repr=False, compare=False)

    @property
    def static(self) -> bool:
        """Whether all rounds use one graph."""
        return self.topology.redraw == 0

    def graph(self, round: int) -> Graph:
        """Return the graph of a round. Raises SettingError if a static graph is disconnected."""
        drawing = 0 if self.static else max(0, round) // self.topology.redraw
        if drawing not in self._last:
            graph = self._draw(drawing)
            self._last.clear()
            self._last[drawing] = graph
        return self._last[drawing]

    def lost(self, round: int, receivers: Array, senders: Array) -> Array:
        """Return bool[e], the lost messages of a round."""
        return self.draw_values("loss", self.loss, round, receivers, senders)

    def draw_late(self, round: int, receivers: Array, senders: Array) -> Array:
        """Return bool[e], the messages that arrive after the round, unless they are lost."""
        return self.draw_values("late", self.late, round, receivers, senders)

    def draw_values(self, purpose: str, probability: float, round: int, receivers: Array, senders: Array) -> Array:
        """Draw bool[e], an independent event with this probability for each link."""
        if not probability:
            return np.zeros(len(receivers), dtype=bool)
        edges = torch.from_numpy(receivers.astype(np.int64) * self.peers + senders)
        drawn: Array = self.streams.uniform(purpose, round, edges, 1)[:, 0].numpy() < probability
        return drawn

    def gone(self, round: int) -> Array:
        """Return bool[N], the peers that are offline in a round."""
        return self.churn.gone(self.streams, self.peers, round)

    def mixing_in(self, round: int) -> Mixing:
        """Return the mixing of a round: that of `gossip.mixing`, unless the user has given a matrix."""
        return GivenMixing() if self.graph(round).is_matrix else self.mixing

    def weights(self, round: int) -> Matrix:
        """Return the mixing weights of a round's messages, csr[N, N]. Raises SettingError for an unsupported graph."""
        return self.mixing_in(round).weights(self.graph(round))

    def matrix(self, round: int) -> Matrix:
        """Return the mixing matrix of a round, csr float64[N, N]."""
        return matrix(self.mixing_in(round), self.graph(round))

    def course(self) -> list[Matrix]:
        """Return the mixing matrices of one period, or of enough random draws to estimate the mixing speed."""
        if self.static:
            return [self.matrix(0)]
        drawings = self.topology.period(self.peers) or max(2, min(DRAWN, DRAWN_PEERS // self.peers))
        if isinstance(self.topology, FunctionTopology):
            drawings = max(1, min(drawings, self.rounds))
        return [self.matrix(round) for round in range(drawings * self.topology.redraw)]

    def contacts(self, drawing: int, generator: np.random.Generator | None = None) -> nx.Graph | Matrix:
        """Ask the topology for a graph or a mixing matrix. Nodes with the clients' names get their numbers."""
        if type(self.topology) is File:
            contacts = self.topology.labelled(self.peers)
        else:
            contacts = self.topology.contacts(self.peers, drawing, generator or self._generator(drawing))
        if isinstance(contacts, nx.Graph) and getattr(self.topology, "match_names", False):
            if isinstance(self.topology, FunctionTopology):  # a note would cover only the first round
                check_round_names(contacts, self.client_names, drawing)
            return match_clients(contacts, self.client_names)
        return contacts

    def _generator(self, drawing: int) -> np.random.Generator:
        return np.random.default_rng(self.streams.seed_for("topology", drawing))

    def _graph_of(self, contacts: nx.Graph | Matrix) -> Graph:
        if isinstance(contacts, nx.Graph):
            convert = Graph.of_weighted if isinstance(self.mixing, GivenMixing) else Graph.of
            return convert(contacts, self.peers, self.protocol)
        if self.other_weights:
            raise SettingError(
                f"{self.other_weights} cannot be used with a matrix as gossip.topology, which sets all mixing weights; "
                "leave it out, or give a graph"
            )
        return Graph.of_matrix(contacts)

    def _draw(self, drawing: int) -> Graph:
        if self.peers == 1:  # without neighbours, whatever the topology
            return Graph.of_weighted(nx.empty_graph(1), 1)
        generator = self._generator(drawing)
        again = 100 if self.static and isinstance(self.topology, RandomTopology) else 1  # until it connects everybody
        for _ in range(again):
            graph = self._graph_of(self.contacts(drawing, generator))
            if not self.static or len(graph.parts()) == 1:
                return graph
        parts = graph.parts()
        listed = []
        for part in parts[:3]:
            peers = ", ".join(map(str, part[:6])) + (", ..." if len(part) > 6 else "")
            listed.append(f"{'peer' if len(part) == 1 else f'{len(part)} peers'} {peers}")
        raise SettingError(
            f"gossip.topology {self.name!r} has {len(parts)} disconnected components: "
            f"{'; '.join(listed)}{'; ...' if len(parts) > 3 else ''}; give it more edges"
        )


def network_of(experiment: Experiment, client_names: Sequence[str] = ()) -> GossipNetwork:
    gossip, faults = experiment.gossip, experiment.faults
    choice = gossip.topology
    return GossipNetwork(
        topology=registry.build("topology", choice.name, choice.params),
        peers=experiment.data.clients,
        mixing=mixing_of(gossip.mixing, gossip.self_weight),
        streams=Streams(experiment.experiment.seed),
        protocol=gossip.protocol,
        name=choice.name,
        loss=faults.loss,
        late=faults.late,
        churn=Churn.of(faults),
        client_names=client_names,
        rounds=experiment.federation.rounds,
        other_weights=_other_weights(experiment),
    )


def _other_weights(experiment: Experiment) -> str:
    gossip = experiment.gossip
    if gossip.mixing not in ("uniform", "given"):
        return f'gossip.mixing = "{gossip.mixing}"'
    if gossip.self_weight is not None:
        return "gossip.self_weight"
    return 'aggregation.weights = "samples"' if experiment.merges_models and experiment.weighs_samples else ""
