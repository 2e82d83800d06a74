"""A topology that the user gives in Python: a networkx graph, a mixing matrix, or a function of the round."""

from collections.abc import Callable
from dataclasses import dataclass
from inspect import isclass
from typing import Any, ClassVar

import numpy as np
from torch import Tensor

from fedgen.custom.objects import is_collection
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import SettingError
from fedgen.machine.lazy_imports import networkx as nx
from fedgen.machine.lazy_imports import sparse
from fedgen.network.topology.base import Topology
from fedgen.network.topology.graph import Matrix
from fedgen.network.topology.nodes import GIVEN_NAMES, number_nodes

FORMS = "a networkx graph or a square matrix of mixing weights"


def topology_of(member: Any) -> Any:
    """Adapt what `gossip.topology` names: a graph or a matrix becomes a class. Anything else is returned unchanged."""
    if isclass(member) or not is_collection(member):
        return member

    class FixedTopology(Topology):
        match_names = True

        def contacts(self, peers: int, drawing: int, generator: np.random.Generator) -> nx.Graph | Matrix:
            return _contacts_of(member, peers)

    return FixedTopology


@dataclass(frozen=True)
class FunctionTopology(Topology):
    """A function that takes the number of the round, from 0, and returns its graph or its mixing matrix."""

    function: Callable[[int], object]
    redraw: ClassVar[int] = 1
    match_names: ClassVar[bool] = True

    def contacts(self, peers: int, drawing: int, generator: np.random.Generator) -> nx.Graph | Matrix:
        try:
            given = self.function(drawing)
        except Exception as error:
            raise SettingError(
                f"gossip.topology failed for round {drawing} ({format_exception(error)}); a function takes the number "
                f"of the round, and returns {FORMS}"
            ) from error
        if isinstance(given, nx.Graph) and all(node in range(peers) for node in given):
            given = given.copy()
            given.graph[GIVEN_NAMES] = [str(node) for node in given]
            given.add_nodes_from(range(peers))  # those without an edge in this round
        return _contacts_of(given, peers)


def _contacts_of(given: Any, peers: int) -> nx.Graph | Matrix:
    """Return a graph with the nodes 0 .. peers - 1, or a matrix as csr[N, N]. Raises SettingError."""
    if isinstance(given, nx.Graph):
        if len(given) != peers:
            raise SettingError(
                f"gossip.topology has {len(given)} nodes, and data.clients is {peers}; give it one node for each client"
            )
        return number_nodes(given)
    if _has_labels(given):
        raise SettingError(
            "gossip.topology is a table with labels, but the rows and columns of a matrix stand for the clients in "
            "their order; give frame.loc[names, names].to_numpy() with the clients' names in that order, or a graph"
        )
    if isinstance(given, Tensor):
        given = given.detach().to_dense().cpu().double().numpy()
    try:
        values = given if sparse.issparse(given) else np.asarray(given, dtype=np.float64)
    except TypeError, ValueError:
        values = np.empty(())
    if values.shape != (peers, peers):
        shape = f" of shape {list(values.shape)}" if values.shape else ""
        raise SettingError(
            f"gossip.topology must give {FORMS} for data.clients = {peers}, not {type(given).__name__}{shape}; write a "
            'list of edges as { name = "file", edges = [[0, 1], [1, 2]] }'
        )
    return sparse.csr_array(values, dtype=np.float64, copy=True)


def _has_labels(given: Any) -> bool:
    """Return whether a value is a data frame whose rows or columns are not simply numbered from 0."""
    if not (hasattr(given, "index") and hasattr(given, "columns")):
        return False
    return any(list(labels) != list(range(len(labels))) for labels in (given.index, given.columns))
