"""Samples rows from a mixture of product distributions."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from math import ceil, floor
from typing import TYPE_CHECKING, Self

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.json_types import Json
from fedgen.contracts.generators import GeneratorState, StandaloneGenerator
from fedgen.contracts.table import TableSchema
from fedgen.parameters import Tensors
from fedgen.plugins.tables.cells import fill_in
from fedgen.plugins.tables.rules import Condition
from fedgen.plugins.tables.schema import Schema
from fedgen.plugins.tables.synthetic.balancing import balance_bins
from fedgen.plugins.tables.synthetic.bins import Bins
from fedgen.plugins.tables.synthetic.fit import Mixture
from fedgen.plugins.tables.synthetic.grid import ColumnGrid, Numbers, Whole

if TYPE_CHECKING:
    from fedgen.models.model import Model


BIN_FIELDS = ("start", "width", "number", "share")


@dataclass(frozen=True, eq=False)
class RowGenerator(GeneratorState):
    """A table generator: a mixture of product distributions with its bins, and a schema without private statistics."""

    schema: Schema
    grids: Sequence[ColumnGrid]
    bins: Sequence[Bins]
    mixture: Mixture
    features: int
    even: bool = True

    @property
    def label_distribution(self) -> Tensor:  # type: ignore[override]
        return self.mixture.weights.sum(1)

    @property
    def count(self) -> int:
        return 1

    def describe_counts(self) -> dict[str, Json]:
        return {"features": self.features}

    @property
    def _distributions(self) -> tuple[Tensor, ...]:
        """Each column's distributions [groups, K, bins], without the padding of a stored mixture."""
        sizes = [own.size for own in self.bins]
        return tuple(self.mixture.distributions[..., : sum(sizes)].split(sizes, 2))

    def output_schema(self, schema: TableSchema) -> Schema:
        return self.schema

    def tensors(self) -> Tensors:
        """Return the mixture, and the concatenated intervals of all columns with their column indices."""
        column = np.repeat(np.arange(len(self.bins)), [len(own.start) for own in self.bins])
        parts = {name: np.concatenate([vars(own)[name] for own in self.bins]) for name in BIN_FIELDS}
        intervals = {name: torch.from_numpy(value) for name, value in {"column": column, **parts}.items()}
        return {"weights": self.mixture.weights, "laws": torch.cat(self._distributions, 2), **intervals}

    def with_tensors(self, tensors: Tensors) -> Self:
        return type(self).of(self.schema, self.grids, tensors, self.features, self.even)

    @classmethod
    def of(cls, schema: Schema, grids: Sequence[ColumnGrid], tensors: Tensors, features: int, even: bool) -> Self:
        """Rebuild the generator from the result of `tensors`."""
        column = tensors["column"].numpy()
        parts = {name: tensors[name].numpy() for name in BIN_FIELDS}
        each = [{name: value[column == place] for name, value in parts.items()} for place in range(len(grids))]
        mixture = Mixture(tensors["weights"], tensors["laws"])
        return cls(schema, grids, [Bins(**own) for own in each], mixture, features, even)

    def joined(self, bins: Sequence[Bins]) -> RowGenerator:
        """Return the generator with these wider bins."""
        columns = zip(self._distributions, self.bins, bins, strict=True)
        wider = [each @ torch.eye(own.size)[part.within(own)] for each, part, own in columns]
        return replace(self, bins=bins, mixture=replace(self.mixture, distributions=torch.cat(wider, 2)))

    def sampler(self, model: Model) -> StandaloneGenerator:
        return self.ready

    @cached_property
    def ready(self) -> RowSampler:
        weights = self.mixture.weights.double().numpy()
        distributions = [each.double().numpy() for each in self._distributions]
        drawer = MixtureSampler(self.grids, self.bins, weights, distributions, self.features, self.even)
        return RowSampler(drawer, self.schema)


@dataclass(frozen=True, eq=False)
class RowSampler(StandaloneGenerator):
    """Draws rows of any label."""

    drawer: MixtureSampler
    schema: Schema

    @property
    def label_distribution(self) -> Tensor:  # type: ignore[override]
        return torch.from_numpy(self.drawer.label_distribution)

    @property
    def even(self) -> bool:  # type: ignore[override]
        return self.drawer.even

    @property
    def shape(self) -> tuple[int, ...]:
        return (self.drawer.features,)

    def draw_values(self, labels: Tensor, seed: int) -> Tensor:
        x = self.drawer.draw(labels.numpy(), seed)
        fill_in(self.schema, x, labels.numpy())
        return torch.from_numpy(x)

    def condition_on(self, conditions: Sequence[Condition]) -> RowSampler:
        return RowSampler(condition_sampler(self.drawer, conditions), self.schema)


CHUNK = 1 << 15
"""The number of rows drawn at once. With more rows, sampling noise is small compared with the relations."""


@dataclass(frozen=True, eq=False)
class MixtureSampler:
    """Samples from component weights[groups, K], in rows, and each column's distributions[i][groups, K, bins].

    With `even`, sampling is stratified, so that even few rows match the expected one-way and two-way marginals.
    """

    grids: Sequence[ColumnGrid]
    bins: Sequence[Bins]
    weights: Numbers
    distributions: Sequence[Numbers]
    features: int
    even: bool = True

    @property
    def label_distribution(self) -> Numbers:
        """The expected number of rows [groups] of each group."""
        return np.asarray(self.weights.sum(1))

    def condition_on(self, column: int, bins: Bins) -> MixtureSampler:
        """Condition on a column's value lying in these bins, which are restrictions of its own."""
        remaining = np.bincount(bins.number, bins.share, self.bins[column].size)
        distributions = self.distributions[column] * remaining
        probability = distributions.sum(2)
        return replace(
            self,
            bins=[bins.shared() if i == column else own for i, own in enumerate(self.bins)],
            weights=self.weights * probability,
            distributions=[distributions if i == column else own for i, own in enumerate(self.distributions)],
        )

    @cached_property
    def _ends(self) -> list[Numbers]:
        """Each column's cumulative distributions per component."""
        sums = [each.cumsum(2) for each in self.distributions]
        return [ends / np.maximum(ends[:, :, -1:], 1e-300) for ends in sums]

    @cached_property
    def _order(self) -> list[int]:
        """The column indices, each after those that its formula uses."""
        order: list[int] = []
        names = set[str]()
        drawn = {grid.column.name for grid in self.grids}
        while left := [number for number in range(len(self.grids)) if number not in order]:
            ready = [number for number in left if names >= drawn & self.grids[number].lower]
            order += ready
            names |= {self.grids[number].column.name for number in ready}
        return order

    def draw(self, groups: Whole, seed: int) -> Numbers:
        """Sample unscaled rows x[n, features] for groups[n], deterministically for a seed."""
        random = np.random.default_rng(seed)
        x = np.zeros((len(groups), self.features))
        for start in range(0, len(groups), CHUNK):
            chunk = slice(start, start + CHUNK)
            self._draw(groups[chunk], random, x[chunk], few=self.even and len(groups) <= CHUNK)
        return x

    def _draw(self, groups: Whole, random: np.random.Generator, x: Numbers, few: bool) -> None:
        """Sample one chunk into x. With `few`, rows are balanced, and groups are interleaved within a bin."""

        def aims(cells: Whole) -> Numbers:
            return spread(cells, random) if self.even else random.random(len(cells))

        def alternating(cells: Whole) -> Numbers:
            return spread(cells, random, order=aims(cells * len(self.weights) + groups))

        kinds = self.weights.cumsum(1)
        quantile = aims(groups) * kinds[groups, -1]
        kind = np.empty(len(groups), np.int64)
        for group in np.unique(groups).tolist():
            in_group = groups == group
            kind[in_group] = np.searchsorted(kinds[group], quantile[in_group], "right").clip(0, kinds.shape[1] - 1)
        cells = groups * kinds.shape[1] + kind
        columns: Iterable[Whole] = ((aims(cells)[:, None] >= ends[groups, kind, :-1]).sum(1) for ends in self._ends)
        if few:
            columns = self._balance_groups(np.stack([*columns], 1), groups, kind, random).T
        places = [
            bins.draw_values(numbers, alternating if few else aims)
            for bins, numbers in zip(self.bins, columns, strict=True)
        ]
        for number in self._order:
            self.grids[number].put(places[number], x)

    def _balance_groups(self, numbers: Whole, groups: Whole, kinds: Whole, random: np.random.Generator) -> Whole:
        """Balance the bins numbers[n, columns] of rows with components kinds[n], group by group."""
        named = [grid.named for grid in self.grids]
        for group in np.unique(groups).tolist():
            rows = groups == group
            distributions = [np.diff(ends[group], prepend=0) for ends in self._ends]
            numbers[rows] = balance_bins(
                numbers[rows], kinds[rows], self.weights[group] + 1e-300, distributions, named, random
            )
        return numbers


BELOW_ONE = 1 - 2.0**-53


def spread(cells: Whole, random: np.random.Generator, order: Numbers | None = None) -> Numbers:
    """Return uniform numbers [n] by systematic sampling: those of the m rows in one of cells[n] are 1 / m apart.

    The rows of a cell get them in the given order[n], or at random.
    """
    rows = np.lexsort((random.random(len(cells)) if order is None else order, cells))
    _, first, which, sizes = np.unique(cells[rows], return_index=True, return_inverse=True, return_counts=True)
    aims = np.empty(len(cells))
    aims[rows] = (np.arange(len(cells)) - first[which] + random.random(len(sizes))[which]) / sizes[which]
    return aims.clip(0, BELOW_ONE)


def condition_sampler(drawer: MixtureSampler, conditions: Iterable[Condition]) -> MixtureSampler:
    """Condition a sampler on those conditions that restrict one column to a range of values."""
    indices = {grid.column.name: index for index, grid in enumerate(drawer.grids)}
    for condition in conditions:
        index = indices.get(condition.column)
        if index is not None and condition.other is None:
            drawer = drawer.condition_on(index, _restrict_bins(drawer.grids[index], drawer.bins[index], condition))
    return drawer


def _restrict_bins(grid: ColumnGrid, bins: Bins, condition: Condition) -> Bins:
    """Restrict a column's bins to a condition."""
    if grid.named:
        names = np.array([*grid.column.categories, *([""] if grid.column.gaps else [])], np.str_)
        holds, _ = condition.holds({condition.column: names})
        return replace(bins, share=bins.share * holds[bins.start])
    (value, *others) = condition.values
    if grid.near or others or condition.sign == "!=" or not isinstance(value, float) or grid.column.kind != "number":
        return bins
    assert grid.step is not None
    place = grid.origin + (value - grid.first) / grid.step
    near = round(place)
    exact = abs(place - near) < 1e-6
    if condition.sign == "=":
        return bins.between(near, near) if exact else bins.between(0, -1)
    if condition.sign in ("<", "<="):
        last = near - (condition.sign == "<") if exact else floor(place)
        return bins.between(0, min(last, grid.size - 1))
    first = near + (condition.sign == ">") if exact else ceil(place)
    return bins.between(max(first, 0), grid.size - 1)
