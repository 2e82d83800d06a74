"""The fraction of a round in which the nodes of a larger cluster train, from the scaling of the measured traffic."""

from __future__ import annotations

from collections.abc import Iterator

from fedgen.server.pools.placement import Volumes, partition_graph
from fedgen.settings.experiment import Experiment
from fedgen.topology.network import network_of

LINK_BYTES_PER_S = 25e9 / 8

SETTINGS = (
    ("ResNet-18", 44.7e6, 16, 128, 0.1),
    ("ResNet-18", 44.7e6, 64, 128, 0.1),
    ("a billion weights", 4e9, 16, 16, 30.0),
    ("a billion weights", 4e9, 64, 64, 30.0),
)
"""(model, its bytes, nodes, clients of a round, seconds that a client trains)."""

COLUMNS = "model", "nodes", "clients", "mean", "mean with a server optimiser", "Flag, Krum, median", "gossip"


def received_in_gossip(peers: int, nodes: int) -> int:
    """The most models that one node receives in a round, as fedgen places the default graph of degree 4."""
    in_weights = network_of(Experiment(data={"clients": peers}, federation={"mode": "gossip"})).graph(0).in_weights
    homes = partition_graph(in_weights, [str(node) for node in range(nodes)])
    return max(Volumes(in_weights, dict(enumerate(homes))).received.values())


def projected() -> Iterator[tuple[object, ...]]:
    """The rows of the table. Transfers are taken not to overlap training."""
    for model, size_bytes, nodes, clients, client_s in SETTINGS:
        away = (nodes - 1) / nodes
        models_on_the_way = (
            away + 1,  # reduce-scatter; then the coordinator and all nodes fetch the aggregate at once
            2 * (away + 1),  # also scatter and all-gather of the new model
            away * clients / nodes + 1,
            received_in_gossip(clients, nodes),
        )
        training_s = client_s * clients / nodes
        busy = (training_s / (training_s + count * size_bytes / LINK_BYTES_PER_S) for count in models_on_the_way)
        yield model, nodes, clients, *(f"{100 * fraction:.0f} %" for fraction in busy)
