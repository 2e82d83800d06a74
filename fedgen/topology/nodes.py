"""Decides which client each node of a user's graph stands for."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from numbers import Real
from typing import Any

from fedgen.machine.libraries import networkx as nx

NODE_NAMES = "fedgen.node_names"
"""The attribute of a numbered graph that lists the former names of its nodes, as text."""


def _order(node: Any) -> tuple[object, ...]:
    """Sort numbers and numeric names by value, before all other names. The tuples of a grid come last."""
    if isinstance(node, tuple):
        return 2, *map(_order, node)
    if isinstance(node, str) and node.isdecimal():
        return 0, int(node)
    return (0, node) if isinstance(node, Real) else (1, str(node))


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
    """Return the nodes of a numbered graph that have a name, other than a number, which none of the clients has."""
    known = set(clients)
    return [name for name in graph.graph.get(NODE_NAMES, ()) if known and name not in known and not name.isdecimal()]
