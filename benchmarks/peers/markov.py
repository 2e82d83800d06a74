"""Markov random fields that are fitted to noisy counts, in numpy on the junction trees of mbi.

mbi compiles a program for every new set of counts, which takes a hundred times longer than the program runs; AIM has a
new set in each of its rounds.

Source: McKenna, Sheldon, Miklau: Graphical-Model Based Estimation and Inference for Differential Privacy, ICML 2019,
algorithm 1, with a step size that adapts.
"""
# mypy: disable-error-code="import-not-found,misc"

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import prod

import networkx as nx
import numpy as np
from mbi import Domain
from mbi.junction_tree import make_junction_tree
from numpy.typing import NDArray

Columns = tuple[str, ...]
Cells = NDArray[np.float64]
Shape = tuple[int, int, int]
Potentials = Mapping[Columns, Cells]
"""Logarithms of factors, by their columns in the order of the domain."""

LEAST = -50.0
"""Logarithm of a cell over the largest one with which it is added up; smaller ones change no sum, and are slow."""

BLOCK, IMPROVED = 50, 1e-4
"""Steps continue as long as a block of them lowers the loss by this fraction."""


@dataclass(frozen=True)
class Counts:
    """Noisy counts of the cells of some columns."""

    group: Columns
    values: Cells
    sigma: float


def eliminated(sizes: Mapping[str, int], groups: Sequence[Columns]) -> Iterator[set[str]]:
    """Each column with its neighbours, the one with the fewest cells first: mbi's `greedy_order`, which makes a domain
    for every column at every step."""
    near = {name: {name} for name in sizes}
    for group in groups:
        for name in group:
            near[name].update(group)
    cells = {name: prod(sizes[each] for each in near[name]) for name in sizes}
    while cells:
        name = min(cells, key=cells.__getitem__)
        del cells[name]
        yield near[name]
        for other in near[name] - {name}:
            near[other] = (near[other] | near[name]) - {name}
            if other in cells:
                cells[other] = prod(sizes[each] for each in near[other])


def megabytes_of(sizes: Mapping[str, int], groups: Sequence[Columns]) -> float:
    """Of the nodes of a junction tree, as mbi's `hypothetical_model_size`."""
    nodes: list[set[str]] = []
    for columns in eliminated(sizes, groups):
        if not any(columns <= node for node in nodes):
            nodes.append(columns)
    return sum(prod(sizes[name] for name in node) for node in nodes) * 8 / 2**20


class Tree:
    """Exact marginals of a field whose factors have these groups of columns."""

    def __init__(self, domain: Domain, groups: Sequence[Columns]) -> None:
        self.domain = domain
        self.sizes = {name: domain[name] for name in domain.attributes}
        self.ways: dict[tuple[int, Columns], list[tuple[Columns, Shape]]] = {}
        tree = make_junction_tree(domain, list(groups))[0]
        self.nodes = [tuple(name for name in domain.attributes if name in node) for node in tree.nodes]
        self.graph = nx.convert_node_labels_to_integers(tree)
        self.graph.add_edges_from([(0, min(part)) for part in nx.connected_components(self.graph) if 0 not in part])
        self.edges: list[tuple[int, int]] = [*nx.bfs_edges(self.graph, 0)]
        self.homes = {group: self.home(group) for group in groups}

    def home(self, group: Columns) -> int | None:
        """The smallest node that has all these columns."""
        held = [place for place, node in enumerate(self.nodes) if {*group} <= {*node}]
        return min(held, key=lambda place: self.domain.size(self.nodes[place]), default=None)

    def shared(self, place: int, other: int) -> Columns:
        """The columns that two nodes have in common."""
        return tuple(name for name in self.nodes[place] if name in self.nodes[other])

    def spread(self, cells: Cells, group: Columns, place: int) -> Cells:
        """As a factor of a node's cells."""
        return cells.reshape([self.sizes[name] if name in group else 1 for name in self.nodes[place]])

    def way(self, place: int, group: Columns) -> list[tuple[Columns, Shape]]:
        """From a node to some of its columns, by leaving out one after another: (those that are left, the cells before
        the one that is left out, its own, and those behind it).  Groups have the large first steps in common."""
        if (place, group) not in self.ways:
            left, steps = self.nodes[place], []
            for name in [name for name in left if name not in group]:
                axis, sizes = left.index(name), [self.sizes[each] for each in left]
                left = left[:axis] + left[axis + 1 :]
                steps.append((left, (prod(sizes[:axis]), sizes[axis], prod(sizes[axis + 1 :]))))
            self.ways[place, group] = steps
        return self.ways[place, group]

    def summed(self, cells: Cells, place: int, group: Columns, known: dict[Columns, Cells] | None = None) -> Cells:
        """A node's cells by some of its columns.  known: sums of the same cells, to which these are added."""
        known = {} if known is None else known
        for left, shape in self.way(place, group):
            if left not in known:
                ones = np.ones(shape[1])
                known[left] = cells.reshape(shape[:2]) @ ones if shape[2] == 1 else ones @ cells.reshape(shape)
            cells = known[left]
        return cells.reshape([self.sizes[name] for name in group])

    def added(self, potentials: Potentials, place: int) -> Cells:
        """The sum of those that a node has, on the ways of `summed` backwards."""
        node = self.nodes[place]
        own = {group: cells for group, cells in potentials.items() if self.homes[group] == place}
        steps: dict[Columns, tuple[Columns, Shape]] = {}
        for group in own:
            wider = node
            for left, shape in self.way(place, group):
                steps[left], wider = (wider, shape), left
        for left in sorted(steps, key=len):
            wider, shape = steps[left]
            if left in own:
                cells = own.pop(left).reshape(shape[0], 1, shape[2])
                own[wider] = own[wider].reshape(shape) + cells if wider in own else cells.repeat(shape[1], 1)
        sizes = [self.sizes[name] for name in node]
        return own[node].reshape(sizes) if own else np.zeros(sizes)

    def beliefs(self, potentials: Potentials, total: float) -> list[Cells]:
        """The counts of every node: collected towards the first one, then handed back.

        Where noisy counts disagree on a column, potentials of different nodes grow apart without end, and cancel only
        in their sum.  Messages are therefore logarithms, each cell with a scale of its own.
        """
        tables = [self.added(potentials, place) for place in range(len(self.nodes))]
        sums = {}
        for parent, child in reversed(self.edges):
            shared = self.shared(child, parent)
            largest = tables[child]
            for axis, name in enumerate(self.nodes[child]):
                largest = largest if name in shared else largest.max(axis, keepdims=True)
            tables[child] = np.exp((tables[child] - largest).clip(LEAST))
            sums[child] = self.summed(tables[child], child, shared)
            message = np.log(sums[child]) + largest.reshape(sums[child].shape)
            tables[parent] = tables[parent] + self.spread(message, shared, parent)
        tables[0] = np.exp((tables[0] - tables[0].max()).clip(LEAST))
        tables[0] *= total / tables[0].sum()
        for parent, child in self.edges:
            shared = self.shared(child, parent)
            tables[child] *= self.spread(self.summed(tables[parent], parent, shared) / sums[child], shared, child)
        return tables


@dataclass(frozen=True)
class Field:
    """A fitted distribution of rows."""

    tree: Tree
    potentials: Potentials
    beliefs: Sequence[Cells]
    total: float

    def counts(self, group: Columns) -> Cells:
        place = self.tree.home(group)
        return self._apart(*group) if place is None else self.tree.summed(self.beliefs[place], place, group)

    def _apart(self, first: str, second: str) -> Cells:
        """Of two columns that no node has both of: carried along the nodes between them."""
        tree = self.tree
        path = nx.shortest_path(tree.graph, tree.home((first,)), tree.home((second,)))
        gates = [(first,), *(tree.shared(*edge) for edge in pairwise(path)), (second,)]
        number = {name: axis for axis, name in enumerate(tree.sizes)}
        counts = np.diag(self.counts((first,)))
        for place, (before, behind) in zip(path, pairwise(gates), strict=True):
            both = tuple(name for name in tree.nodes[place] if name in before + behind)
            cells = tree.summed(self.beliefs[place], place, both)
            shares = counts / tree.summed(self.beliefs[place], place, before).clip(1e-300)
            axes = [[len(number), *map(number.__getitem__, names)] for names in (before, both, behind)]
            counts = np.einsum(shares, axes[0], cells, axes[1][1:], axes[2], optimize=True)
        return counts


def fitted(domain: Domain, measured: Sequence[Counts], start: Potentials, steps: int) -> Field:
    """The field of greatest entropy whose counts are nearest to the measured ones, by their noise.

    start: of an earlier field.  steps: at most.
    """
    groups = list(dict.fromkeys(counts.group for counts in measured))
    precision = {group: sum(each.sigma**-2 for each in measured if each.group == group) for group in groups}
    wanted = {
        group: sum(each.values * each.sigma**-2 for each in measured if each.group == group) / precision[group]
        for group in groups
    }
    sizes = np.array([wanted[group].size for group in groups])
    weights = np.array([precision[group] for group in groups]) / sizes
    total = float(np.average([wanted[group].sum() for group in groups], weights=weights))
    tree = Tree(domain, groups)

    def judged(potentials: Potentials) -> tuple[list[Cells], dict[Columns, Cells], float]:
        beliefs = tree.beliefs(potentials, total)
        known: list[dict[Columns, Cells]] = [{} for _ in beliefs]
        gaps = {
            group: tree.summed(beliefs[home], home, group, known[home]) - wanted[group]
            for group, home in tree.homes.items()
        }
        return beliefs, gaps, sum(precision[group] * float((gap**2).sum()) for group, gap in gaps.items()) / 2

    potentials = {group: start.get(group, np.zeros_like(wanted[group])) for group in groups}
    beliefs, gaps, loss = judged(potentials)
    step, before = 1 / (total * max(precision.values())), loss
    for iteration in range(1, steps + 1):
        tried = {group: cells - step * precision[group] * gaps[group] for group, cells in potentials.items()}
        found = judged(tried)
        fall = sum(precision[group] * float((gaps[group] * (gaps[group] - found[1][group])).sum()) for group in groups)
        if loss - found[2] >= fall / 2:
            potentials, (beliefs, gaps, loss), step = tried, found, 1.1 * step
        else:
            step /= 2
        if iteration % BLOCK == 0:
            if before - loss <= IMPROVED * loss:
                break
            before = loss
    return Field(tree, potentials, beliefs, total)
