"""A drawn graph as one sparse matrix, and the weights with which its peers mix what they receive."""

import hashlib
from dataclasses import dataclass, replace
from functools import cached_property
from numbers import Real
from typing import Any, Literal, Protocol

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import embedding_bag

from fedgen.errors import SettingError
from fedgen.machine.device import HOST, to_device_of
from fedgen.machine.lazy_imports import csgraph, sparse
from fedgen.machine.lazy_imports import networkx as nx
from fedgen.parameters import Array

Matrix = Any
"""scipy's csr_array, which has no type of its own."""

Contact = Literal["push", "pull", "push_pull"]

ROW_SUM_TOLERANCE = 1e-5
"""How far the mixing weights of a peer may sum from 1, as they do after rounding to float32."""


def with_data(matrix: Matrix, data: Array) -> Matrix:
    return sparse.csr_array((data, matrix.indices, matrix.indptr), shape=matrix.shape)


def list_edges(matrix: Matrix) -> tuple[Array, Array]:
    """Return the receivers[e] and senders[e] of the entries of csr[receiver, sender], in the order of its `data`."""
    return by_row(matrix, np.arange(matrix.shape[0])), matrix.indices


def by_row(matrix: Matrix, values: Array) -> Array:
    """Repeat values[k] once for each stored entry of the rows of csr[k, N]."""
    return np.repeat(values, np.diff(matrix.indptr))


def entries(matrix: Matrix, rows: Array, columns: Array) -> Array:
    """Look up the entries float64[e] of csr[k, N] at these positions; 0 if absent."""
    width = matrix.shape[1]
    matrix = matrix.sorted_indices()
    stored_rows, stored_columns = list_edges(matrix)
    known = stored_rows * width + stored_columns
    if not len(known):
        return np.zeros(len(rows))
    wanted = rows * width + columns
    places = np.searchsorted(known, wanted).clip(max=len(known) - 1)
    return np.where(known[places] == wanted, matrix.data[places], 0.0)


@dataclass(frozen=True, eq=False)
class Graph:
    """A directed graph: in_weights[i, j] = 1 if peer i receives from j. The diagonal is 0.

    Attributes:
        given: The user's mixing weights of these messages, csr[N, N], if they are to be used.
        is_matrix: Whether the user gave a mixing matrix, whose weights are used whatever `gossip.mixing` says.
        has_weights: Whether the user gave weights that differ from 1.
    """

    in_weights: Matrix
    given: Matrix | None = None
    is_matrix: bool = False
    has_weights: bool = False

    @classmethod
    def of(cls, contacts: nx.Graph, peers: int, protocol: Contact = "push") -> Graph:
        """Convert contacts i -> j to messages: j receives under "push", i under "pull", both under "push_pull".

        >>> Graph.of(nx.DiGraph([(0, 1), (1, 2)]), 3).in_weights.toarray().tolist()
        [[0.0, 0.0, 0.0], [1.0, 0.0, 0.0], [0.0, 1.0, 0.0]]
        """
        turns = nx.to_scipy_sparse_array(contacts, nodelist=range(peers), weight=None, dtype=np.float64, format="coo")
        away = turns.row != turns.col
        source, target = turns.row[away], turns.col[away]
        if protocol == "pull":
            source, target = target, source
        elif protocol == "push_pull":
            source, target = np.concatenate([source, target]), np.concatenate([target, source])
        in_weights = sparse.csr_array((np.ones(len(source)), (target, source)), shape=(peers, peers))
        in_weights.sum_duplicates()
        in_weights.data[:] = 1
        return cls(in_weights, has_weights=any(weight != 1 for *_, weight in contacts.edges(data="weight", default=1)))

    @classmethod
    def of_weighted(cls, contacts: nx.Graph, peers: int, protocol: Contact = "push") -> Graph:
        """Convert contacts whose weights are mixing weights. A peer without a self-loop keeps what they leave of 1."""
        if not all(isinstance(weight, Real) for *_, weight in contacts.edges(data="weight")):
            raise SettingError(
                'gossip.mixing = "given" needs a number as the `weight` of every edge of gossip.topology; add the '
                "weights, or leave gossip.mixing out"
            )
        pulled = nx.to_scipy_sparse_array(contacts, nodelist=range(peers), dtype=np.float64)
        weights = sparse.csr_array(pulled if protocol == "pull" else pulled.T)
        if protocol == "push_pull":  # an edge without a reverse edge has its weight in both directions
            weights = weights + pulled - pulled.multiply(weights != 0)
        if np.allclose(weights.sum(0), 1) and weights.sum(1).max() > 1 + ROW_SUM_TOLERANCE:
            raise SettingError(
                "the edge weights of gossip.topology sum to 1 over the models that a peer sends, but must do so over "
                "those that it receives; reverse the edges, such as with graph.reverse()"
            )
        rest = np.where(weights.diagonal() == 0, np.maximum(1 - weights.sum(1), 0), 0)
        return replace(cls.of_matrix(weights + sparse.diags_array(rest)), is_matrix=False)

    @classmethod
    def of_matrix(cls, mixing: Matrix) -> Graph:
        """Convert csr[N, N], in which peer i gives the model of peer j the weight [i, j]. Raises SettingError."""
        if not (np.isfinite(mixing.data) & (mixing.data >= 0)).all():
            raise SettingError("the mixing weights of gossip.topology must be finite, and at least 0")
        sums = mixing.sum(1)
        worst = int(np.abs(sums - 1).argmax())
        if abs(sums[worst] - 1) > ROW_SUM_TOLERANCE:
            fix = "transpose the matrix" if np.allclose(mixing.sum(0), 1) else "divide each peer's weights by their sum"
            raise SettingError(
                f"the mixing weights of gossip.topology that peer {worst} gives itself and its neighbours sum to "
                f"{sums[worst]:.6g} instead of 1; {fix}"
            )
        given = sparse.csr_array(mixing - sparse.diags_array(mixing.diagonal()))
        given.eliminate_zeros()
        given.sum_duplicates()
        return cls(with_data(given, np.ones(given.nnz)), given, is_matrix=True, has_weights=True)

    @property
    def peers(self) -> int:
        return int(self.in_weights.shape[0])

    @cached_property
    def degrees(self) -> Array:
        """The in-degree int64[N] of each peer."""
        degrees: Array = np.diff(self.in_weights.indptr)
        return degrees

    @cached_property
    def symmetric(self) -> bool:
        return bool((self.in_weights != self.in_weights.T).nnz == 0)

    @property
    def sha256(self) -> str:
        pairs = (self.in_weights.indptr, self.in_weights.indices)
        weights = b"" if self.given is None else self.given.data.astype("<f8").tobytes()
        return hashlib.sha256(b"".join(each.astype("<i8").tobytes() for each in pairs) + weights).hexdigest()

    def inbox(self, peer: int) -> Array:
        """Return the sorted peers int64[k] from which this peer receives."""
        received: Array = self.in_weights.indices[
            self.in_weights.indptr[peer] : self.in_weights.indptr[peer + 1]
        ].astype(np.int64)
        return received

    def parts(self) -> list[list[int]]:
        """Return the strongly connected components, largest first."""
        count, label = csgraph.connected_components(self.in_weights, directed=True, connection="strong")
        sets = [np.flatnonzero(label == part).tolist() for part in range(count)]
        return sorted(sets, key=lambda part: (-len(part), part))


def weighted_sums(weights: Matrix, rows: Tensor) -> Tensor:
    """Compute host CSR weights[k, m] @ rows[m, d] of one dtype on the rows' device, in a fixed summation order."""
    if rows.device == HOST:
        return torch.from_numpy(weights @ rows.numpy())
    if not weights.nnz:
        return rows.new_zeros(weights.shape[0], rows.shape[1])
    indices, bounds = (to_device_of(each.astype(np.int64), rows) for each in (weights.indices, weights.indptr))
    values = to_device_of(weights.data, rows)
    return embedding_bag(indices, rows, bounds, mode="sum", per_sample_weights=values, include_last_offset=True)


class Mixing(Protocol):
    """The weights of a merge: own + share * (weighted mean of the inbox - own)."""

    def weights(self, graph: Graph) -> Matrix:
        """Return the weight of each message as csr[N, N]. Raises SettingError for an unsupported graph."""

    def share(self, received: Array) -> Array:
        """Return 1 - self-weight, float64[k], given the total weight received[k]; 0 for an empty inbox."""


@dataclass(frozen=True)
class UniformMixing:
    """Equal neighbour weights: w_ii = self_weight, w_ij = (1 - self_weight) / |inbox of i|."""

    self_weight: float = 0.5

    def weights(self, graph: Graph) -> Matrix:
        return graph.in_weights

    def share(self, received: Array) -> Array:
        return np.where(received > 0, 1 - self.self_weight, 0.0)


@dataclass(frozen=True)
class MetropolisHastings:
    """w_ij = 1 / (1 + max(degree_i, degree_j)), w_ii = 1 - sum_j w_ij: doubly stochastic, so mixing preserves the mean.

    Source: L. Xiao, S. Boyd, S. Lall, Distributed average consensus with least-mean-square deviation, 2005, section 2.
    """

    def weights(self, graph: Graph) -> Matrix:
        if not graph.symmetric:
            raise SettingError(
                "gossip.mixing 'metropolis_hastings' needs an undirected graph; set gossip.mixing = \"uniform\" or "
                'gossip.protocol = "push_pull"'
            )
        edges = graph.in_weights.tocoo()
        weights = 1 / (1 + np.maximum(graph.degrees[edges.row], graph.degrees[edges.col]))
        return sparse.csr_array((weights, (edges.row, edges.col)), shape=edges.shape)

    def share(self, received: Array) -> Array:
        return received.clip(max=1)  # the weights of messages that were sent on several graphs may sum to more


@dataclass(frozen=True)
class PlainAverage:
    """w_ii = w_ij = 1 / (k + 1), where k is the number of messages that peer i has received.

    Source: M. de Vos et al., Epidemic learning, arXiv 2310.01972 (2023), algorithm 1.
    """

    def weights(self, graph: Graph) -> Matrix:
        return graph.in_weights

    def share(self, received: Array) -> Array:
        shares: Array = received / (received + 1)
        return shares


@dataclass(frozen=True)
class GivenMixing:
    """The user's weights. The weight of a message that does not arrive stays with the receiver's own model."""

    def weights(self, graph: Graph) -> Matrix:
        return graph.given

    def share(self, received: Array) -> Array:
        return received.clip(max=1)


def mixing_of(name: str, self_weight: float | None) -> Mixing:
    """Return the mixing that `gossip.mixing` names."""
    mixings: dict[str, Mixing] = {
        "uniform": UniformMixing(0.5 if self_weight is None else self_weight),
        "metropolis_hastings": MetropolisHastings(),
        "average": PlainAverage(),
        "given": GivenMixing(),
    }
    return mixings[name]


def normalise_rows(weights: Matrix) -> tuple[Matrix, Array]:
    """Normalise the non-empty rows of weights[k, N] to sum 1, and also return their sums float64[k]."""
    peers = weights.shape[0]
    receivers, _ = list_edges(weights)
    received = np.bincount(receivers, weights.data, peers).astype(np.float64)  # int if empty
    scale = np.divide(1, received, out=np.zeros_like(received), where=received > 0)
    return with_data(weights, weights.data * by_row(weights, scale)), received


def matrix(mixing: Mixing, graph: Graph) -> Matrix:
    """Return the row-stochastic mixing matrix W as csr float64[N, N].

    >>> import networkx as nx
    >>> matrix(UniformMixing(0.5), Graph.of(nx.path_graph(3), 3)).toarray().tolist()
    [[0.5, 0.5, 0.0], [0.25, 0.5, 0.25], [0.0, 0.5, 0.5]]
    """
    means, received = normalise_rows(mixing.weights(graph))
    share = mixing.share(received)
    return sparse.csr_array(sparse.diags_array(1 - share) + sparse.diags_array(share) @ means)
