"""`fedgen topology`: a graph as a figure and as numbers."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import cast

import numpy as np

from fedgen import registry
from fedgen.basics.json_types import Json
from fedgen.data.partition import Partition
from fedgen.errors import SettingError
from fedgen.federation.data.partitioning import find_owners
from fedgen.federation.samples import load_dataset
from fedgen.network.topology.graph import Graph
from fedgen.network.topology.round_graphs import GossipNetwork
from fedgen.network.topology.spectrum import effective_neighbours, shrinking
from fedgen.server.drawing import graph as drawing
from fedgen.server.formatting import graph_rows
from fedgen.settings.experiment import Experiment


def owners_of(experiment: Experiment) -> tuple[str, ...]:
    """The names of the peers, if their data have some; a graph can be drawn without the data, too."""
    partition = cast(type[Partition], registry.declared_class("partition", experiment.data.partition.name))
    if partition.owned is Partition.owned:
        return ()
    try:
        owned = find_owners(experiment, load_dataset(experiment).dataset)
    except SettingError:
        return ()
    return owned.names if owned is not None and len(owned.names) == experiment.data.clients else ()


def draw_topology(network: GossipNetwork, target: Path, names: Sequence[str] = ()) -> str:
    """Draw the graph of round 0 into the file `target`, and return its description. Raises SettingError."""
    as_file = drawing.FORMATS.get(target.suffix.lower())
    if as_file is None:
        raise SettingError(f"--out {str(target)!r}: the file name must end in {' or '.join(drawing.FORMATS)}")
    facts = describe(network)
    network = replace(network, client_names=names)
    canvas = drawing.graph(edges_of(network.graph(0)), network.peers, names=names)
    try:
        target.write_bytes(as_file(canvas, f"{network.name}, {network.peers} peers"))
    except OSError as error:
        raise SettingError(f"--out {str(target)!r} cannot be written: {error.strerror}") from error
    return "\n".join(f"{name:<24}{fact}" for name, fact in (*graph_rows(facts), ("picture", str(target))))


def network_record(network: GossipNetwork) -> dict[str, Json]:
    """The contents of network.json: properties of the graph of round 0, and its edges if they can be drawn."""
    edges = edges_of(network.graph(0))
    return {
        "peers": network.peers,
        "edges": edges.tolist() if len(edges) <= drawing.MOST_EDGES else [],
        "facts": {**describe(network)},
        "sha256": network.graph(0).sha256,
    }


def describe(network: GossipNetwork) -> dict[str, str]:
    """Properties of a network: the graph of round 0, and how fast all rounds mix."""
    mixing = network.period_matrices()
    periodic = network.topology.period(network.peers) is not None
    graph = network.graph(0)
    least, most = int(graph.degrees.min()), int(graph.degrees.max())
    facts = {
        "topology": network.name
        + ("" if network.static else ", another graph every few rounds: the edges are those of round 0"),
        "peers": str(graph.peers),
        "edges": str(graph.in_weights.nnz // 2 if graph.symmetric else graph.in_weights.nnz),
        "degree": str(least) if least == most else f"{least} .. {most}, mean {graph.degrees.mean():.3g}",
    }
    try:
        second = shrinking(mixing, periodic)
        facts |= {"|lambda_2|": f"{second:.4g}", "spectral gap": f"{1 - second:.4g}"}
    except ArithmeticError as error:
        facts |= {"spectral gap": f"not known ({error})"}
    return {**facts, "effective neighbours": f"{effective_neighbours(mixing):.4g}"}


def edges_of(graph: Graph) -> drawing.Edges:
    """int64[e, 2]: pairs (receiver, sender), one per pair if both receive from each other."""
    pairs = graph.in_weights.tocoo()
    both = np.stack([pairs.row, pairs.col], axis=1).astype(np.int64)
    return np.unique(np.sort(both, axis=1), axis=0)
