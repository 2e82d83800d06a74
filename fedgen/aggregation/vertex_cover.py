"""Decides whether a graph has a small vertex cover: a set of nodes that touches every edge.

A graph is {node: its neighbours}, and a set of nodes is an integer with a bit for each.
"""

from collections.abc import Iterator

import numpy as np

from fedgen.parameters import Array

Graph = dict[int, int]


def has_cover(edges: Array, budget: int) -> bool:
    """Return whether `budget` nodes can touch all edges bool[n, n]. The worst case takes exponential time.

    >>> triangle = ~np.eye(3, dtype=bool)
    >>> has_cover(triangle, 1), has_cover(triangle, 2)
    (False, True)
    """
    rows = np.packbits(edges, axis=1, bitorder="little")
    pending = [({node: int.from_bytes(row.tobytes(), "little") for node, row in enumerate(rows)}, budget)]
    while pending:
        graph, budget = _reduce(*pending.pop())
        if budget < _lower_bound(graph):
            continue
        if not graph:
            return True
        # A cover has the node with the most edges, which is tried first, or else all its neighbours.
        busiest = max(graph, key=lambda node: graph[node].bit_count())
        pending += [(_without(graph, taken), budget - taken.bit_count()) for taken in (graph[busiest], 1 << busiest)]
    return False


def _reduce(graph: Graph, budget: int) -> tuple[Graph, int]:
    """Take the nodes that some cover within the budget has, if there is one. Return the rest of graph and budget."""
    while budget >= 0:
        left = all_nodes = sum(1 << node for node in graph)
        for node in graph:
            if left >> node & 1:
                taken = _certain_nodes(graph, node, left, budget)
                left &= ~taken
                budget -= taken.bit_count()
        graph = _without(graph, all_nodes & ~left)
        if left == all_nodes:
            break
    return graph, budget


def _certain_nodes(graph: Graph, node: int, left: int, budget: int) -> int:
    """Return the node if it has too many neighbours `left`, or a neighbour that is adjacent to all the others."""
    neighbours = graph[node] & left
    if neighbours.bit_count() > budget:
        return 1 << node
    return next((1 << other for other in _members(neighbours) if neighbours & ~graph[other] == 1 << other), 0)


def _lower_bound(graph: Graph) -> int:
    """Divide the nodes greedily into cliques, of each of which a cover needs all nodes but one."""
    nodes = sorted(graph, key=lambda node: graph[node].bit_count())
    candidates: list[int] = []  # for each clique, the nodes that are adjacent to all its members
    for node in nodes:
        place = next((place for place, common in enumerate(candidates) if common >> node & 1), None)
        if place is None:
            candidates.append(graph[node])
        else:
            candidates[place] &= graph[node]
    return len(nodes) - len(candidates)


def _without(graph: Graph, nodes: int) -> Graph:
    """Remove these nodes, and all that have no other neighbours."""
    return {node: rest for node, others in graph.items() if not nodes >> node & 1 and (rest := others & ~nodes)}


def _members(nodes: int) -> Iterator[int]:
    while nodes:
        yield (node := nodes.bit_length() - 1)
        nodes ^= 1 << node
