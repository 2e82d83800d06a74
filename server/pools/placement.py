"""Assigns work to nodes. Placement changes the traffic of a round, never its result."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate
from random import Random

import numpy as np

from fedgen.basics.tree_sum import Subtree
from fedgen.machine.lazy_imports import networkx as nx
from fedgen.network.topology.graph import Matrix
from fedgen.parameters import Array

GROUPS_PER_WORKER = 4
"""More groups balance the load of the workers better; fewer take fewer calls and less memory for their sums."""

PLANS_PER_WORKER, PLAN_BYTES = 3, 128 << 20
"""A worker holds two plans at a time, so that an idle one can take its third. The rows of a plan take at most so many
bytes, unless it is a single block."""

MOST_STRIPES, STRIPE_COLUMNS = 16, 1 << 22
"""More stripes are used only if each has so many columns: the coordinator tracks an object per plan and stripe."""

SWAPS_PER_VERTEX, MOST_SWAPS = 400, 100_000
"""Swaps that are tried to improve the partition of a graph; the most take about two seconds."""


def split_into_subtrees(costs: Array, workers: int, most_blocks: int) -> list[Subtree]:
    """Subtrees that cover all blocks in order, each a small part of one worker's share of costs[blocks].

    >>> subtrees = split_into_subtrees(np.array([4, 4, *[1] * 10]), workers=1, most_blocks=12)
    >>> [list(subtree.leaves(12)) for subtree in subtrees]
    [[0], [1], [2, 3], [4, 5, 6, 7], [8, 9, 10, 11]]
    """
    before = [0, *accumulate(costs.tolist())]
    limit = before[-1] / (GROUPS_PER_WORKER * workers)

    groups, first, count = [], 0, len(costs)
    while first < count:
        level = 0  # of the largest subtree that begins at this block and is small enough
        while first % (2 << level) == 0 and 1 << level < count:
            stop = min(count, first + (2 << level))
            if stop - first > 1 and (stop - first > most_blocks or before[stop] - before[first] > limit):
                break
            level += 1
        groups.append(Subtree(level, first >> level))
        first += 1 << level
    return groups


def split_into_plans(
    nodes: Mapping[int, str], costs: Array, workers: Sequence[str], most_blocks: int
) -> list[list[int]]:
    """Cut the blocks of each node into a few plans of about equal cost, given the node of each block number.

    >>> split_into_plans(dict(enumerate("aaaaabab")), np.ones(8), ["a", "b"], most_blocks=4)
    [[0, 1], [2, 3], [4, 6], [5], [7]]
    """
    by_node = defaultdict(list)
    for number, node in nodes.items():
        by_node[node].append(number)
    plans, cost_of, workers_on = [], costs.tolist(), Counter(workers)
    for node, numbers in by_node.items():
        ends = list(accumulate(cost_of[number] for number in numbers))
        turns = PLANS_PER_WORKER * max(1, workers_on[node])
        by_turn = defaultdict(list)
        for number, end in zip(numbers, ends, strict=True):
            by_turn[int((end - cost_of[number] / 2) / ends[-1] * turns)].append(number)
        for plan in by_turn.values():
            parts = -(-len(plan) // max(1, most_blocks))
            plans += [plan] if parts == 1 else [part.tolist() for part in np.array_split(plan, parts)]
    return sorted(plans)


def assign_consecutive_to_nodes(costs: Array, workers: Sequence[str], holders: Sequence[str] = ()) -> list[str]:
    """Assign consecutive items of about equal cost to each worker, and return the node of each item.

    `workers` has the node of each worker, grouped by node. The node in `holders` that has an item's data gets the item
    while it has less than its share.

    >>> assign_consecutive_to_nodes(np.ones(6), ["a", "b", "b"])
    ['a', 'a', 'b', 'b', 'b', 'b']
    >>> assign_consecutive_to_nodes(np.ones(4), ["a", "b"], holders=["b", "b", "b", ""])
    ['b', 'b', 'a', 'a']
    """
    room = {node: count * costs.sum() / len(workers) for node, count in Counter(workers).items()}
    nodes = [""] * len(costs)
    for item, node in enumerate(holders):
        if room.get(node, 0) >= costs[item] / 2:
            nodes[item] = node
            room[node] -= costs[item]
    left = [item for item, node in enumerate(nodes) if not node]
    middles = np.cumsum(costs[left]) - costs[left] / 2
    ends = np.cumsum(np.maximum(list(room.values()), 0))
    names = list(room)
    for item, number in zip(left, np.searchsorted(ends[:-1], middles, side="right"), strict=True):
        nodes[item] = names[number]
    return nodes


def most_common_node(nodes: Iterable[str]) -> str:
    """The node that is named most often; "" if none is."""
    named = [*filter(None, nodes)]
    if len(named) < 2:  # the usual case, which is called for every block
        return "".join(named)
    counts = Counter(named)
    return max(counts, key=counts.__getitem__)


def round_robin(count: int, workers: Sequence[str]) -> list[str]:
    """The nodes of so many stripes: every node gets one before any gets a second.

    >>> round_robin(4, ["a", "a", "b"])
    ['a', 'b', 'a', 'b']
    """
    nodes = list(dict.fromkeys(workers))
    return [nodes[number % len(nodes)] for number in range(count)] if nodes else []


def stripe_width(size: int, slice_width: int, workers: Sequence[str]) -> int:
    """Columns of a stripe: whole slices, so that each worker gets at most one stripe.

    >>> stripe_width(1000, 64, ["a", "b", "c"])
    384
    """
    stripes = max(min(len(workers), MOST_STRIPES), min(len(set(workers)), size // STRIPE_COLUMNS))
    slices = max(1, -(-size // slice_width))
    return slice_width * -(-slices // max(1, stripes))


def partition_graph(in_weights: Matrix, workers: Sequence[str]) -> list[str]:
    """Assign the vertices of a graph to the nodes of `workers`, so that each node receives few from the others.

    Row i of in_weights[B, B] has the vertices that i receives. The reverse Cuthill-McKee order is cut in proportion to
    the workers. Simulated annealing then swaps vertices to lower the sum of the squares of what the nodes receive,
    which favours the busiest link.
    """
    # 1. This order puts neighbours close together, so that its consecutive parts are a good start.
    graph = nx.from_scipy_sparse_array(in_weights)
    order = list(nx.utils.reverse_cuthill_mckee_ordering(graph))
    initial_nodes = assign_consecutive_to_nodes(np.ones(len(order)), workers)
    volumes = Volumes(in_weights, dict(zip(order, initial_nodes, strict=True)))
    nodes = volumes.nodes  # vertex -> node, which `volumes.swap` changes in place
    members = {node: [vertex for vertex in nodes if nodes[vertex] == node] for node in nodes.values()}

    # 2. Anneal. Swaps keep the number of vertices on each node.
    random = Random(0)
    swaps = min(SWAPS_PER_VERTEX * len(nodes), MOST_SWAPS)
    best_cost = volumes.cost
    best_nodes = dict(nodes)
    initial_temperature = max(volumes.received.values(), default=0) / 2
    for swaps_left in range(swaps, 0, -1):
        # Propose to move a vertex to the node of one of its senders, in exchange for any vertex there.
        one = random.randrange(len(nodes))
        here = nodes[one]
        there = nodes[random.choice(volumes.senders[one] or [one])]
        if here == there:
            continue
        position = random.randrange(len(members[there]))
        other = members[there][position]

        # The Metropolis criterion: a swap that raises the cost is kept with probability exp(-rise / temperature).
        cost_before = volumes.cost
        volumes.swap(one, other)
        temperature = initial_temperature * swaps_left / swaps
        if volumes.cost - cost_before > temperature * random.expovariate(1):
            volumes.swap(one, other)  # undoes it
            continue

        members[there][position] = one
        members[here][members[here].index(one)] = other
        if volumes.cost < best_cost:
            best_cost = volumes.cost
            best_nodes = dict(nodes)
    return [best_nodes[vertex] for vertex in range(len(nodes))]


class Volumes:
    """The number of vertices that each node receives from other nodes, kept up to date as vertices move."""

    def __init__(self, in_weights: Matrix, nodes: dict[int, str]) -> None:
        self.nodes = nodes
        self.senders = [part.tolist() for part in np.split(in_weights.indices, in_weights.indptr[1:-1])]
        # A node needs its own vertices and their senders; all but its own, whose number never changes, are received.
        self._needed: dict[str, Counter[int]] = {node: Counter() for node in nodes.values()}
        self._own = Counter(nodes.values())
        for vertex, node in nodes.items():
            self._needed[node].update((vertex, *self.senders[vertex]))
        self.received = {node: len(needed) - self._own[node] for node, needed in self._needed.items()}
        self.cost = sum(volume**2 for volume in self.received.values())

    def swap(self, one: int, other: int) -> None:
        """Exchange the nodes of two vertices."""
        for leaving, coming in ((one, other), (other, one)):
            node = self.nodes[leaving]
            needed = self._needed[node]
            needed.update((coming, *self.senders[coming]))
            for vertex in (leaving, *self.senders[leaving]):
                needed[vertex] -= 1
                if not needed[vertex]:
                    del needed[vertex]
            volume = len(needed) - self._own[node]
            self.cost += volume**2 - self.received[node] ** 2
            self.received[node] = volume
        self.nodes[one], self.nodes[other] = self.nodes[other], self.nodes[one]
