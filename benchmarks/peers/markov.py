"""Markov random fields that are fitted to noisy counts, in numpy on the junction trees of mbi.

mbi compiles a program for every new set of counts, which takes a hundred times longer than the program runs; AIM has a
new set in each of its rounds.

Source: McKenna, Sheldon, Miklau: Graphical-Model Based Estimation and Inference for Differential Privacy, ICML 2019,
algorithm 1, with a step size that adapts.
"""
# mypy: disable-error-code="import-not-found,misc"

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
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

LEAST = -40.0
"""Logarithm of a factor over the largest one; products of smaller ones may all be 0."""

BLOCK, IMPROVED = 50, 1e-4
"""Steps go on as long as a block of them lowers the loss by this share."""


@dataclass(frozen=True)
class Counts:
    """Noisy counts of the cells of some columns."""

    group: Columns
    values: Cells
    sigma: float


def eliminated(
    sizes: Mapping[str, int], groups: Sequence[Columns], kept: Columns = ()
) -> Iterator[tuple[str, set[str]]]:
    """(column, it and its neighbours), the one with the fewest cells first: mbi's `greedy_order`, which makes a domain
    for every column at every step."""
    near = {name: {name} for name in sizes}
    for group in groups:
        for name in group:
            near[name].update(group)
    cells = {name: prod(sizes[each] for each in near[name]) for name in sizes if name not in kept}
    while cells:
        name = min(cells, key=cells.__getitem__)
        del cells[name]
        yield name, near[name]
        for other in near[name] - {name}:
            near[other] = (near[other] | near[name]) - {name}
            if other in cells:
                cells[other] = prod(sizes[each] for each in near[other])


def megabytes_of(sizes: Mapping[str, int], groups: Sequence[Columns]) -> float:
    """Of the nodes of a junction tree, as mbi's `hypothetical_model_size`."""
    nodes: list[set[str]] = []
    for _, columns in eliminated(sizes, groups):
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
        places = {node: place for place, node in enumerate(tree.nodes)}
        self.edges: list[tuple[int, int]] = []
        self.roots: list[int] = []
        for part in nx.connected_components(tree):
            root = next(iter(part))
            self.roots.append(places[root])
            self.edges += [(places[first], places[second]) for first, second in nx.bfs_edges(tree, root)]
        self.homes = {group: self.home(group) for group in groups}

    def home(self, group: Columns) -> int | None:
        """The smallest node that has all these columns."""
        held = [place for place, node in enumerate(self.nodes) if {*group} <= {*node}]
        return min(held, key=lambda place: self.domain.size(self.nodes[place]), default=None)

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
        """The counts of every node: collected towards the roots, then handed back."""
        tables = [self.added(potentials, place) for place in range(len(self.nodes))]
        tables = [np.exp(table - table.max()) for table in tables]
        sent = {}
        for parent, child in reversed(self.edges):
            shared = tuple(name for name in self.nodes[child] if name in self.nodes[parent])
            message = self.summed(tables[child], child, shared)
            sent[child] = shared, message / message.max()
            tables[parent] *= self.spread(sent[child][1], shared, parent)
        for root in self.roots:
            tables[root] *= total / tables[root].sum()
        for parent, child in self.edges:
            shared, message = sent[child]
            known = self.summed(tables[parent], parent, shared)
            ratio = np.divide(known, message, out=np.zeros_like(known), where=message > 0)
            tables[child] *= self.spread(ratio, shared, child)
            tables[child] *= total / tables[child].sum()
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
        return self._eliminated(group) if place is None else self.tree.summed(self.beliefs[place], place, group)

    def _eliminated(self, group: Columns) -> Cells:
        domain = self.tree.domain
        number = {name: place for place, name in enumerate(domain.attributes)}
        tables = [(names, np.exp((cells - cells.max()).clip(LEAST))) for names, cells in self.potentials.items()]
        for name, _ in eliminated(self.tree.sizes, [*self.potentials, group], kept=group):
            own = [table for table in tables if name in table[0]]
            left = tuple(sorted({each for names, _ in own for each in names} - {name}, key=number.__getitem__))
            tables = [table for table in tables if name not in table[0]] + [(left, _product(own, left, number))]
        counts = _product(tables, group, number)
        return counts * (self.total / counts.sum())


def _product(tables: Sequence[tuple[Columns, Cells]], left: Columns, number: Mapping[str, int]) -> Cells:
    """Of all tables, summed over the columns that are not left; its largest cell is 1."""
    operands = [each for names, cells in tables for each in (cells, [number[name] for name in names])]
    found: Cells = np.asarray(np.einsum(*operands, [number[name] for name in left], optimize=len(tables) > 2))
    return found / found.max()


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
