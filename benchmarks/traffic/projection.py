"""The share of a round in which a larger cluster trains, from its traffic, its arithmetic and measured CPU times."""

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache

from fedgen.network.topology.graph import Matrix
from fedgen.network.topology.round_graphs import network_of
from fedgen.server.pools.placement import partition_graph, stripe_width
from fedgen.settings.experiment import Experiment

LINK_BYTES_PER_S = 25e9 / 8

GPU_BYTES_PER_S, GPU_FLOAT64_PER_S = 1e12, 5e12
"""About two thirds of an A100's memory bandwidth, and half of its float64 operations without tensor cores."""

PASSES_PER_UPDATE = {"mean": 10, "flag": 20, "gossip": 30}
PASSES_PER_MODEL = 12
"""How often the bytes of an update are read or written after training, and those of the server's model."""

CASES = tuple(PASSES_PER_UPDATE)


@dataclass(frozen=True)
class Setting:
    """A cluster of `nodes` with one GPU each, on which each of the `clients` of a round trains for `client_s`."""

    model: str
    size_bytes: float
    nodes: int
    clients: int
    client_s: float

    def arithmetic_s(self, case: str) -> float:
        """Estimate a GPU's time for admission, the rule and the server's step. Flag adds 2 n^2 d operations."""
        passes = PASSES_PER_UPDATE[case] * self.clients / self.nodes + PASSES_PER_MODEL * (case != "gossip")
        operations = 2 * self.clients**2 * self.size_bytes / 4 / self.nodes * (case == "flag")
        return passes * self.size_bytes / GPU_BYTES_PER_S + operations / GPU_FLOAT64_PER_S

    def links_s(self, case: str, transport: str) -> float:
        """Return the time of the transfers on the busiest link, with one `aggregation.slice` per node."""
        nodes, clients, weights = self.nodes, self.clients, int(self.size_bytes) // 4
        away = (nodes - 1) / nodes
        if case == "gossip":
            models: float = moved_in_gossip(clients, nodes)
        elif transport == "collective":  # an all-to-all and an all-gather
            models = 2 * away if case == "mean" else away * (clients / nodes + 1)
        else:  # all nodes fetch the aggregate from those that have its stripes
            stripe = stripe_width(weights, 1, [*map(str, range(nodes))]) / weights
            models = (away * (nodes if case == "mean" else clients) + nodes) * stripe
        gram_bytes = 8 * clients**2 * nodes * (case == "flag")  # one process adds the matrices of all slices
        return (models * self.size_bytes + gram_bytes) / LINK_BYTES_PER_S

    def share(self, case: str, transport: str, cpu_s: float) -> float:
        """Return the percentage of training, if it overlaps neither transfers, nor arithmetic, nor `cpu_s`."""
        training_s = self.client_s * self.clients / self.nodes
        return 100 * training_s / (training_s + self.links_s(case, transport) + self.arithmetic_s(case) + cpu_s)


SETTINGS = (
    Setting("ResNet-18", 44.7e6, 16, 128, 0.1),
    Setting("ResNet-18", 44.7e6, 64, 128, 0.1),
    Setting("a billion weights", 4e9, 64, 64, 30.0),
)

COLUMNS = "model", "nodes", "clients", "case", "links, ms", "arithmetic, ms", "object store", "collective", "with gloo"


@cache
def placed_graph(peers: int, nodes: int) -> tuple[Matrix, list[str]]:
    """Return the default graph of degree 4, and the node on which fedgen places each peer."""
    in_weights = network_of(Experiment(data={"clients": peers}, federation={"mode": "gossip"})).graph(0).in_weights
    return in_weights, partition_graph(in_weights, [str(node) for node in range(nodes)])


def moved_in_gossip(peers: int, nodes: int) -> int:
    """The most models that one node sends or receives in a round."""
    in_weights, homes = placed_graph(peers, nodes)
    edges = in_weights.tocoo()
    moves = {(sender, homes[receiver]) for receiver, sender in zip(edges.row, edges.col, strict=True)}
    crossing = [(homes[sender], node) for sender, node in moves if homes[sender] != node]
    return max(max(Counter(ends).values()) for ends in zip(*crossing, strict=True))


def projected(cpu_s: Callable[[str, Setting], tuple[float, float, float]]) -> Iterator[tuple[object, ...]]:
    """Yield the rows of the table.

    Args:
        cpu_s: Returns the CPU seconds of a round with the object store, with collectives, and of gloo's threads.
    """
    for setting in SETTINGS:
        for case in CASES:
            store_s, collective_s, gloo_s = cpu_s(case, setting)
            times = setting.links_s(case, "collective"), setting.arithmetic_s(case)
            cells = [("object_store", store_s), ("collective", collective_s), ("collective", collective_s + gloo_s)]
            shares = [f"{setting.share(case, *cell):.0f} %" for cell in cells]
            yield (
                setting.model,
                setting.nodes,
                setting.clients,
                case,
                *(f"{1000 * each:.0f}" for each in times),
                *shares,
            )
