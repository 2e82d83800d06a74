"""The graph and the mixing weights of each round."""

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
import torch

from fedgen import registry
from fedgen.errors import SettingError
from fedgen.machine.lazy_imports import networkx as nx
from fedgen.network.topology.base import RandomTopology, Topology
from fedgen.network.topology.custom_graph import FunctionTopology
from fedgen.network.topology.graph import Contact, GivenMixing, Graph, Matrix, Mixing, matrix, mixing_of
from fedgen.network.topology.graph_file import File
from fedgen.network.topology.nodes import check_round_names, match_clients
from fedgen.parameters import Array
from fedgen.settings.experiment import Experiment
from fedgen.streams import Streams

MAX_SAMPLED_GRAPHS = 32
MAX_SAMPLED_PEERS = 32_768
"""The limits on the random graphs, and on their total peers, from which the mixing speed is estimated."""

MAX_CONNECTION_ATTEMPTS = 100
"""How often a static random graph is drawn, until it connects all peers."""


@dataclass(frozen=True)
class GossipNetwork:
    """The communication graph of every round, as the tables [gossip] and [faults] describe it.

    A topology that changes gives a sequence of graphs, each of which lasts for `topology.redraw` rounds.

    Attributes:
        topology: The component that makes the graphs.
        peers: The number N of peers.
        mixing: The rule that gives the edges their weights.
        streams: The random streams of the experiment.
        protocol: Whether a peer pushes its model to its contacts, pulls theirs, or both.
        name: The topology's name, for messages.
        loss, late: The probabilities that a message is lost, and that it is late.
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
    client_names: Sequence[str] = ()
    rounds: int = MAX_SAMPLED_GRAPHS
    other_weights: str = ""
    _latest_graph: dict[int, Graph] = field(default_factory=dict, init=False, repr=False, compare=False)

    @property
    def static(self) -> bool:
        """Whether all rounds use one graph."""
        return self.topology.redraw == 0

    def graph(self, round: int) -> Graph:
        """Return the graph of a round. Raises SettingError if a static graph is disconnected."""
        index = 0 if self.static else max(0, round) // self.topology.redraw
        if index not in self._latest_graph:
            graph = self._draw_graph(index)
            self._latest_graph.clear()
            self._latest_graph[index] = graph
        return self._latest_graph[index]

    def draw_lost(self, round: int, receivers: Array, senders: Array) -> Array:
        """Return bool[e], the lost messages of a round."""
        return self.draw_edge_events("loss", self.loss, round, receivers, senders)

    def draw_late(self, round: int, receivers: Array, senders: Array) -> Array:
        """Return bool[e], the messages that arrive after the round, unless they are lost."""
        return self.draw_edge_events("late", self.late, round, receivers, senders)

    def draw_edge_events(self, purpose: str, probability: float, round: int, receivers: Array, senders: Array) -> Array:
        """Draw bool[e], an independent event with this probability for each edge."""
        if not probability:
            return np.zeros(len(receivers), dtype=bool)
        edge_numbers = torch.from_numpy(receivers.astype(np.int64) * self.peers + senders)
        occurs: Array = self.streams.uniform(purpose, round, edge_numbers, 1)[:, 0].numpy() < probability
        return occurs

    def mixing_in(self, round: int) -> Mixing:
        """Return the mixing of a round: that of `gossip.mixing`, unless the user has given a matrix."""
        return GivenMixing() if self.graph(round).is_matrix else self.mixing

    def weights(self, round: int) -> Matrix:
        """Return the mixing weights of a round's messages, csr[N, N]. Raises SettingError for an unsupported graph."""
        return self.mixing_in(round).weights(self.graph(round))

    def matrix(self, round: int) -> Matrix:
        """Return the mixing matrix of a round, csr float64[N, N]."""
        return matrix(self.mixing_in(round), self.graph(round))

    def period_matrices(self) -> list[Matrix]:
        """Return the mixing matrices of one period, or of enough random graphs to estimate the mixing speed."""
        if self.static:
            return [self.matrix(0)]
        graph_count = self.topology.period(self.peers)
        if not graph_count:
            graph_count = max(2, min(MAX_SAMPLED_GRAPHS, MAX_SAMPLED_PEERS // self.peers))
        if isinstance(self.topology, FunctionTopology):
            graph_count = max(1, min(graph_count, self.rounds))
        return [self.matrix(round) for round in range(graph_count * self.topology.redraw)]

    def contacts(self, index: int, generator: np.random.Generator | None = None) -> nx.Graph | Matrix:
        """Ask the topology for its graph or mixing matrix with this index. Nodes with clients' names get numbers."""
        if type(self.topology) is File:
            contacts = self.topology.labelled(self.peers)
        else:
            contacts = self.topology.contacts(self.peers, index, generator or self._make_generator(index))
        if isinstance(contacts, nx.Graph) and getattr(self.topology, "match_names", False):
            if isinstance(self.topology, FunctionTopology):  # a note would cover only the first round
                check_round_names(contacts, self.client_names, index)
            return match_clients(contacts, self.client_names)
        return contacts

    def _make_generator(self, index: int) -> np.random.Generator:
        return np.random.default_rng(self.streams.seed_for("topology", index))

    def _convert_to_graph(self, contacts: nx.Graph | Matrix) -> Graph:
        if isinstance(contacts, nx.Graph):
            convert = Graph.of_weighted if isinstance(self.mixing, GivenMixing) else Graph.of
            return convert(contacts, self.peers, self.protocol)
        if self.other_weights:
            raise SettingError(
                f"{self.other_weights} cannot be used with a matrix as gossip.topology, which sets all mixing weights; "
                "leave it out, or give a graph"
            )
        return Graph.of_matrix(contacts)

    def _draw_graph(self, index: int) -> Graph:
        if self.peers == 1:  # without neighbours, whatever the topology
            return Graph.of_weighted(nx.empty_graph(1), 1)
        generator = self._make_generator(index)
        if not self.static:  # a graph that changes need not be connected in every round
            return self._convert_to_graph(self.contacts(index, generator))
        attempts = MAX_CONNECTION_ATTEMPTS if isinstance(self.topology, RandomTopology) else 1
        for _ in range(attempts):
            graph = self._convert_to_graph(self.contacts(index, generator))
            components = graph.parts()
            if len(components) == 1:
                return graph
        listed = [_describe_component(peers) for peers in components[:3]]
        if len(components) > 3:
            listed.append("...")
        raise SettingError(
            f"gossip.topology {self.name!r} has {len(components)} disconnected components: {'; '.join(listed)}; give "
            "it more edges"
        )


def _describe_component(peers: Sequence[int]) -> str:
    if len(peers) == 1:
        return f"peer {peers[0]}"
    listed = ", ".join(str(peer) for peer in peers[:6])
    if len(peers) > 6:
        listed += ", ..."
    return f"{len(peers)} peers {listed}"


ROUNDING_TOLERANCE = 1e-9
"""Keeps a product that should be a whole number, such as 0.28 * 25, from being rounded up to the next one."""


def count_awaited_messages(experiment: Experiment, neighbours: Array) -> Array:
    """Return how many messages int64[N] each peer waits for before it merges, given its number of neighbours[N].

    This is the fraction `virtual_time.inbox` of them, rounded up; in synchronous gossip, all.
    """
    return np.ceil(experiment.virtual_time.inbox * neighbours - ROUNDING_TOLERANCE).astype(np.int64)


def network_of(experiment: Experiment, client_names: Sequence[str] = ()) -> GossipNetwork:
    gossip = experiment.gossip
    faults = experiment.faults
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
        client_names=client_names,
        rounds=experiment.federation.rounds,
        other_weights=_name_weight_setting(experiment),
    )


def _name_weight_setting(experiment: Experiment) -> str:
    """Name a setting with which the experiment chooses mixing weights, or return ""."""
    gossip = experiment.gossip
    if gossip.mixing not in ("uniform", "given"):
        return f'gossip.mixing = "{gossip.mixing}"'
    if gossip.self_weight is not None:
        return "gossip.self_weight"
    if experiment.merges_models and experiment.weighs_samples:
        return 'aggregation.weights = "samples"'
    return ""
