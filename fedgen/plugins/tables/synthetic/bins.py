"""Merges intervals into bins with enough rows each, and counts pairs of bins."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import combinations
from math import inf

import numpy as np
from numpy.typing import NDArray

from fedgen.plugins.tables.synthetic.grid import Numbers, Whole
from fedgen.plugins.tables.synthetic.sketch import Intervals


@dataclass(frozen=True)
class Bins:
    """A column's bins: positions start[i] .. start[i] + width[i] - 1 are share[i] of the rows of bin number[i]."""

    start: Whole
    width: Whole
    number: Whole
    share: Numbers

    @classmethod
    def of(
        cls, intervals: Intervals, rows: Numbers, named: bool, max_bins: int, floor: float, unseen: float = 0.0
    ) -> Bins:
        """Merge intervals with `rows` each into bins of at least `floor` rows, about `max_bins` of them for numbers.

        Frequent values have their own bins. Rare categories (`named`) share one, each with `unseen` further rows that
        noise may have hidden, and rare numbers share one with their neighbours.
        """
        alone = rows >= (floor if named else max(floor, rows.sum() / max_bins))
        if named:
            number = np.where(alone, np.cumsum(alone) - 1, alone.sum())
            rows = np.where(alone, rows, rows + unseen)
        else:
            number = np.array(_neighbours(rows, alone, max(floor, rows[~alone].sum() / max_bins)))
        return cls(intervals.start, intervals.width, number, rows).shared()

    @property
    def size(self) -> int:
        return int(self.number.max()) + 1

    def shared(self) -> Bins:
        """Normalise the shares to sum to 1 in every bin, uniformly in empty bins."""
        total = np.bincount(self.number, self.share, self.size)[self.number]
        count = np.bincount(self.number)[self.number]
        return replace(self, share=np.where(total > 0, self.share / np.where(total > 0, total, 1), 1 / count))

    def subdivide(self, max_bins: int) -> Bins:
        """Split each bin of a numeric column into up to `max_bins` bins with about equal numbers of rows."""
        before = np.cumsum(self.share) - self.share / 2  # those of a bin add up to 1
        parts = (max_bins * (before - self.number)).astype(np.int64).clip(0, max_bins - 1)
        _, number = np.unique(self.number * max_bins + parts, return_inverse=True)
        return replace(self, number=number).shared()

    def within(self, wider: Bins) -> Whole:
        """Return the index [size] of the wider bin that contains each bin."""
        return wider.number[np.unique(self.number, return_index=True)[1]]

    def bin_of(self, places: Whole) -> Whole:
        """Return the bin of each grid position in places[n]."""
        return self.number[np.searchsorted(self.start, places, "right") - 1]

    def between(self, first: int, last: int) -> Bins:
        """Restrict the bins to the positions `first` to `last`. The shares sum to what remains of each bin."""
        start = np.maximum(self.start, first)
        width = np.minimum(self.start + self.width, last + 1) - start
        return replace(self, start=start, width=width.clip(1), share=self.share * width.clip(0) / self.width)

    def draw_values(self, numbers: Whole, aims: Callable[[Whole], Numbers]) -> Whole:
        """Sample a position in each bin of numbers[n]. `aims(cells)` returns uniform random numbers for the rows."""
        order = np.argsort(self.number, kind="stable")
        ends = np.cumsum(self.share[order])
        last = np.cumsum(np.bincount(self.number)) - 1
        before = np.concatenate([[0.0], ends[last[:-1]]])
        aim = before[numbers] + aims(numbers) * (ends[last] - before)[numbers]
        chosen = order[np.minimum(np.searchsorted(ends, aim, "right"), last[numbers])]
        inside = (aims(chosen) * self.width[chosen]).astype(np.int64)
        return np.asarray(self.start[chosen] + inside)


def _neighbours(rows: Numbers, alone: NDArray[np.bool_], min_rows: float) -> list[int]:
    """Assign each interval a bin: its own if `alone`, else merged up to `min_rows` rows. Empty ones begin no bin."""
    numbers = []
    number, rows_of_bin = 0, 0.0
    for count, is_alone in zip(rows.tolist(), alone.tolist(), strict=True):
        if count and rows_of_bin and (is_alone or rows_of_bin >= min_rows):
            number += 1
            rows_of_bin = 0.0
        numbers.append(number)
        rows_of_bin = inf if is_alone else rows_of_bin + count
    return numbers


@dataclass(frozen=True)
class Pairs:
    """The layout of the pairwise counts: sizes[i] x sizes[j] for every group and every two columns i < j."""

    groups: int
    sizes: tuple[int, ...]

    @cached_property
    def offsets(self) -> Whole:
        """The index of each column's first bin, followed by the total number of bins."""
        return np.concatenate([[0], np.cumsum(self.sizes)])

    @property
    def of_columns(self) -> list[tuple[int, int]]:
        return [*combinations(range(len(self.sizes)), 2)]

    @property
    def per_group(self) -> int:
        """The number of counts per group."""
        return sum(self.sizes[i] * self.sizes[j] for i, j in self.of_columns)

    @property
    def size(self) -> int:
        return self.groups * self.per_group

    def counts(self, codes: Sequence[Whole], group: Whole) -> Numbers:
        """Count rows with bins codes[column][n] in group[n] as [groups * per_group]. A row adds 1 per column pair."""
        counts = []
        for i, j in self.of_columns:
            size = self.sizes[i] * self.sizes[j]
            bins = (group * self.sizes[i] + codes[i]) * self.sizes[j] + codes[j]
            counts.append(np.bincount(bins, minlength=self.groups * size).reshape(self.groups, size))
        return np.concatenate(counts, 1).astype(np.float64).ravel()

    def matrices(self, counts: Numbers) -> Numbers:
        """Arrange the counts as [groups, D, D] over all D bins, with the earlier column's bin as the row index."""
        matrices = np.zeros((self.groups, self.offsets[-1], self.offsets[-1]))
        counts = counts.reshape(self.groups, -1)
        first = 0
        for i, j in self.of_columns:
            size = self.sizes[i] * self.sizes[j]
            block = counts[:, first : first + size].reshape(self.groups, self.sizes[i], self.sizes[j])
            matrices[:, self.offsets[i] : self.offsets[i + 1], self.offsets[j] : self.offsets[j + 1]] = block
            first += size
        return matrices
