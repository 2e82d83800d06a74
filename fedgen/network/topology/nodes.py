"""Decides which client each node of a user's graph stands for."""

import re
from collections.abc import Hashable, Sequence
from numbers import Real
from typing import Any

from fedgen.errors import SettingError
from fedgen.machine.lazy_imports import networkx as nx

NODE_NAMES = "fedgen.node_names"
"""The attribute of a numbered graph that lists the former names of its nodes, as text."""

GIVEN_NAMES = "fedgen.given_names"
"""The attribute that lists those names before fedgen added the peers without an edge, if it did."""


def _order(node: Any) -> tuple[object, ...]:
    """Sort numbers and numeric names by value, before all other names. The tuples of a grid come last."""
    if isinstance(node, tuple):
        return 2, *map(_order, node)
    if isinstance(node, str) and node.isdecimal():
        return 0, int(node)
    if isinstance(node, Real):
        return 0, node
    parts = re.split(r"(\d+)", str(node))  # text and digits in turn, so that client_2 precedes client_10
    return 1, [int(part) if part.isdecimal() else part for part in parts], str(node)


def sort_nodes(graph: nx.Graph) -> list[Hashable]:
    return sorted(graph, key=_order)


def number_nodes(graph: nx.Graph) -> nx.Graph:
    """Return a copy whose nodes are numbered from 0 in the order of their names."""
    nodes = sort_nodes(graph)
    numbered = nx.relabel_nodes(graph, {node: number for number, node in enumerate(nodes)})
    numbered.graph[NODE_NAMES] = [str(node) for node in nodes]
    return numbered


def match_clients(graph: nx.Graph, clients: Sequence[str]) -> nx.Graph:
    """Give the nodes of a numbered graph the numbers of the clients, if they had exactly the clients' names.

    >>> list(match_clients(number_nodes(nx.DiGraph([("a", "b")])), ["b", "a"]).edges)
    [(1, 0)]
    """
    names = graph.graph.get(NODE_NAMES, ())
    if not clients or sorted(names) != sorted(clients):
        return graph
    numbers = {name: number for number, name in enumerate(clients)}
    return nx.relabel_nodes(graph, {node: numbers[name] for node, name in enumerate(names)})


def unmatched_nodes(graph: nx.Graph, clients: Sequence[str]) -> list[str]:
    """Return the nodes of a numbered graph whose names no client has, unless the nodes just count from 0 or 1."""
    names = graph.graph.get(NODE_NAMES, [])
    if not clients or any(names == [str(first + place) for place in range(len(names))] for first in (0, 1)):
        return []
    known = set(clients)
    return [name for name in names if name not in known]


def check_round_names(graph: nx.Graph, clients: Sequence[str], round: int) -> None:
    """Refuse the numbered graph of one round if its nodes seem to name clients, but would stand for other ones."""
    names = graph.graph[NODE_NAMES]
    known = set(clients)
    if not clients or set(names) == known:
        return
    given = set(graph.graph.get(GIVEN_NAMES, names))
    named = given & known
    misplaced = [name for name, client in zip(names, clients, strict=True) if name in named and name != client]
    if misplaced and (given <= known or unmatched_nodes(graph, clients)):
        raise SettingError(
            f"gossip.topology has a node {misplaced[0]!r} in round {round}, which is a client's name, but no node "
            f"{min(known - given)!r}; return a graph with one node for each client, also for those without an edge"
        )
