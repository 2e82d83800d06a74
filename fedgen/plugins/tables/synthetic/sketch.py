"""Adaptive histograms of single columns, whose intervals are split where many rows lie."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import inf, isnan, log, nan

import numpy as np
import torch
from numpy.typing import NDArray

from fedgen.parameters import Array, Tensors
from fedgen.plugins.tables.synthetic.grid import PARTS, Numbers, Whole, split

NAMES = ("column", "start", "width", "rows", "whole")
TOTAL, DIGITS = "total", "digits"
"""The names of a sketch's further tensors."""

MAX_ROWS = 1e15


@dataclass(frozen=True)
class Intervals:
    """A column's consecutive intervals of grid positions, start .. start + width - 1.

    `rows` has their noisy counts, with NaN if not yet counted and -inf beyond the column's ends. For an interval that
    is to be counted, `whole` is the start of its parent, whose count `rows` holds; otherwise it is -1.
    """

    start: Whole
    width: Whole
    rows: Numbers
    whole: Whole

    @classmethod
    def begin(cls, edges: Whole, counted: bool = True) -> Intervals:
        """Create uncounted intervals between `edges`, which with `counted` are requested next."""
        start = edges[:-1]
        return cls(start, np.diff(edges), np.full(len(start), np.nan), start if counted else np.full_like(start, -1))

    @property
    def wanted(self) -> NDArray[np.bool_]:
        """The mask of the intervals that are to be counted."""
        return self.whole >= 0

    @property
    def valid(self) -> bool:
        """Whether every place lies in exactly one interval, and no number of rows overflows a sum."""
        if not len(self.start) or {part.shape for part in vars(self).values()} != {(len(self.start),)}:
            return False
        rising = self.start[0] == 0 and bool((self.start[1:] > self.start[:-1]).all())
        return bool(rising and not (np.abs(self.rows[self.rows > -inf]) > MAX_ROWS).any())

    def counts(self, places: Whole) -> Numbers:
        """Count the rows with places[n] in each `wanted` interval."""
        inside = np.searchsorted(self.start, places, "right") - 1
        return np.bincount(inside, minlength=len(self.start)).astype(np.float64)[self.wanted]

    def counted(
        self, counts: Array, noise: float, within: bool, apart: bool = False, has_missing: bool = False
    ) -> Intervals:
        """Merge in the requested counts, which have the standard deviation `noise`, averaging with the parents'.

        With `within`, empty ends of the range are cut off: with `apart` by single intervals at their first count, or
        else by stretches. With `has_missing`, the last interval holds the missing values and is not an end.
        """
        wanted = self.wanted
        if not wanted.any():
            return self

        # 1. A first count is taken as it is. Later, the k parts of an interval and their parent count the same rows,
        # with equal noise. Least squares then adds 1 / (k + 1) of their difference to each part.
        rows = self.rows.copy()
        deviation = np.full(len(rows), noise)
        if np.isnan(rows[wanted]).all():
            rows[wanted] = counts
        else:
            _, first_part, group, parts = np.unique(
                self.whole[wanted], return_index=True, return_inverse=True, return_counts=True
            )
            before = rows[wanted][first_part]
            rows[wanted] = counts + ((before - np.bincount(group, counts)) / (parts + 1))[group]
            deviation[wanted] *= np.sqrt(parts / (parts + 1))[group]
            apart = False

        # 2. Cut off the intervals before the first and after the last one that stands out from the noise.
        if within and noise:
            end = len(rows) - has_missing
            known = np.flatnonzero(rows[:end] > -inf)
            if apart:
                occupied = known[rows[known] > CERTAIN * noise]
            else:
                occupied = known[_occupied_intervals(rows[known], deviation[known], self.width[known])]
            if len(occupied):
                rows[: occupied[0]] = rows[occupied[-1] + 1 : end] = -inf
        return replace(self, rows=rows, whole=np.full_like(self.whole, -1))

    def refine(self, least: float, again: bool = True) -> Intervals:
        """Split the intervals into parts of about `least` rows. `again` also recounts the others, for less noise."""
        least = max(least, 1e-9)
        heavy = (self.width > 1) & (self.rows >= 2 * least)
        pieces = []
        for number in range(len(self.start)):
            start, width = int(self.start[number]), int(self.width[number])
            parts = int(min(self.rows[number] / least, PARTS)) if heavy[number] else 1
            pieces.append(split(start, start + width, parts))
        times = [len(edges) - 1 for edges in pieces]
        wanted = heavy | (self.rows > -inf) if again else heavy
        return Intervals(
            np.concatenate([edges[:-1] for edges in pieces]),
            np.concatenate([np.diff(edges) for edges in pieces]),
            np.repeat(self.rows, times),
            np.repeat(np.where(wanted, self.start, -1), times),
        )

    def without_peaks(self, noise: float, has_missing: bool = False) -> Intervals:
        """Zero the counts of single values between wide intervals, such as a range's ends, that may be noise."""
        width = self.width[: len(self.width) - has_missing]
        beside = np.minimum(np.append(width[1:], WIDE), np.append(WIDE, width[:-1]))
        single = np.flatnonzero((width == 1) & (beside >= WIDE))
        rows = self.rows.copy()
        rows[single] = np.where(rows[single] < PEAK * noise, rows[single].clip(None, 0), rows[single])
        return replace(self, rows=rows)

    def smooth(self, noise: float, has_missing: bool = False) -> Intervals:
        """Smooth intervals that are too narrow to show rows above the noise towards the density of their stretch.

        Otherwise the positive noise of many such intervals, such as the first seconds of a duration, would pile up.
        """
        inside = np.flatnonzero(self.rows[: len(self.rows) - has_missing] > -inf)
        if not len(inside):
            return self
        counted = self.rows[inside]
        width = self.width[inside].astype(np.float64)
        cuts = _stretches(counted, np.full(len(inside), noise), self.width[inside])
        density = np.add.reduceat(counted, cuts[:-1]).clip(0) / np.add.reduceat(width, cuts[:-1])
        even = np.repeat(density, np.diff(cuts)) * width
        rows = self.rows.copy()
        rows[inside] = even + (counted - even) * even**2 / (even**2 + (EVEN * noise) ** 2)
        return replace(self, rows=rows)

    def likely(self, total: float) -> Numbers:
        """Return non-negative counts that add up to `total`, with 0 beyond the ends."""
        inside = self.rows > -inf
        rows = np.zeros(len(self.rows))
        rows[inside] = project_counts(self.rows[inside], max(total, 0.0))
        return rows

    def with_tails(self, total: float, noise: float, has_missing: bool = False) -> Intervals:
        """Add the few rows that noise hides beyond the ends, and rescale to `total`."""
        end = len(self.rows) - has_missing
        inside = np.flatnonzero(self.rows[:end] > -inf)
        if not len(inside):
            return self
        first = inside[0]
        last = inside[-1] + 1
        rows = self.likely(total)
        rows[last:end] = _tail(self.rows[first:last], noise, self.width[first:end], total)
        rows[:first] = _tail(self.rows[first:last][::-1], noise, self.width[:last][::-1], total)[::-1]
        return replace(self, rows=np.where(rows > 0, rows * total / rows.sum(), -inf)) if rows.any() else self


@dataclass(frozen=True)
class ColumnSketch:
    """The intervals of every column, the noisy number of rows (NaN until counted), and the estimated digits."""

    columns: tuple[Intervals, ...]
    total: float = nan
    digits: tuple[int, ...] = ()

    @classmethod
    def of(cls, tensors: Tensors) -> ColumnSketch:
        """Rebuild a sketch from the result of `tensors`."""
        column, *parts = (tensors[name].cpu().numpy() for name in NAMES)
        cuts = np.searchsorted(column, np.arange(1, 1 + int(column.max(initial=0))))
        columns = zip(*(np.split(part, cuts) for part in parts), strict=True)
        digits = tensors[DIGITS].tolist() if DIGITS in tensors else ()
        return cls(tuple(Intervals(*each) for each in columns), float(tensors[TOTAL]), tuple(digits))

    def tensors(self) -> Tensors:
        """Return the sketch as state tensors, with the columns concatenated."""
        column = np.repeat(np.arange(len(self.columns)), [len(own.start) for own in self.columns])
        parts = {name: np.concatenate([vars(own)[name] for own in self.columns]) for name in NAMES[1:]}
        arrays = {"column": column, **parts, TOTAL: np.array(self.total), DIGITS: np.array(self.digits, np.int64)}
        return {name: torch.from_numpy(np.ascontiguousarray(array)) for name, array in arrays.items()}

    @property
    def size(self) -> int:
        """The number of requested counts: the number of rows if it is unknown, then the `wanted` intervals."""
        return isnan(self.total) + sum(int(own.wanted.sum()) for own in self.columns)

    def counts(self, places: Sequence[Whole]) -> Numbers:
        """Return the counts [size] of rows with places[column][n]."""
        rows = [np.full(int(isnan(self.total)), float(len(places[0])))]
        return np.concatenate([*rows, *(own.counts(each) for own, each in zip(self.columns, places, strict=True))])

    def subdivide(self, counts: Array) -> tuple[float, list[Array]]:
        """Split counts[size] into the number of rows and the counts of each column."""
        first = int(isnan(self.total))
        cuts = first + np.cumsum([int(own.wanted.sum()) for own in self.columns])[:-1]
        return (float(counts[0]) if first else self.total), np.split(counts[first:], cuts - first)


WIDE, PEAK = 8, 2.0
"""A single value between intervals of width `WIDE` is kept only if its count reaches `PEAK` noise deviations."""

EVEN = 0.5
"""The smoothed count, in standard deviations of the noise, at which an interval's own count gets half the weight."""

CERTAIN = 4.0
"""The count, in standard deviations of the noise, that marks an end of an unknown, very wide range."""


def _stretches(rows: Numbers, deviation: Numbers, width: Whole) -> Whole:
    """Return the edges of a piecewise constant density, by penalised optimal segmentation.

    The penalty exceeds what noise gains among so many intervals, so small distant groups are found, and spikes are not.

    >>> _stretches(np.array([9.0, 8, 1, -2, 3, 0]), np.full(6, 1.5), np.ones(6, np.int64)).tolist()
    [0, 2, 6]
    """
    cost = 2 * (1 + log(len(rows)))
    sizes, sums = (
        np.concatenate([[0.0], np.cumsum(width * each / deviation**2)]) for each in (width.astype(float), rows)
    )
    best = np.zeros(len(rows) + 1)
    begins = np.zeros(len(rows) + 1, np.int64)
    for end in range(1, len(best)):
        size = sizes[end] - sizes[:end]  # 0 where a narrow interval is lost beside very wide ones
        fits = (sums[end] - sums[:end]).clip(0) ** 2 * np.divide(1, size, out=np.zeros(end), where=size > 0)
        begins[end] = (best[:end] + fits).argmax()
        best[end] = best[begins[end]] + fits[begins[end]] - cost
    cuts = [len(rows)]
    while cuts[-1]:
        cuts.append(int(begins[cuts[-1]]))
    return np.array(cuts[::-1])


NARROW, LONG = 0.8, 1.1
"""The count that a stretch of up to two intervals, and a longer one, needs, relative to the typical noise peak.

A long stretch of a tail's last rows and some noise would spread rows far beyond all real ones.
"""


def _occupied_intervals(rows: Numbers, deviation: Numbers, width: Whole) -> NDArray[np.bool_]:
    """Return the mask of the intervals in stretches whose counts stand out from the noise."""
    cuts = _stretches(rows, deviation, width)
    intervals = np.diff(cuts)
    peaks = np.sqrt(2 * (1 + log(len(rows))) * np.add.reduceat(deviation**2, cuts[:-1]))
    heights = np.add.reduceat(rows, cuts[:-1]) / peaks
    least = np.where((intervals <= 2) | (heights == heights.max()), NARROW, LONG)
    return np.repeat(heights > least, intervals)


FALL, HIDDEN, SEEN = 1.5, 0.002, 5.0
"""The speed-up of a tail's decay beyond an end, its largest fraction, and its detection limit in noise deviations."""


def _tail(rows: Numbers, noise: float, width: Whole, total: float) -> Numbers:
    """Extrapolate the decay of the last two stretches of rows[k] beyond them. An abrupt end has no tail."""
    beyond = width[len(rows) :].astype(np.float64)
    cuts = _stretches(rows, np.full(len(rows), noise), width[: len(rows)])
    if len(cuts) < 3:
        return np.zeros(len(beyond))
    sizes = np.add.reduceat(width[: len(rows)], cuts[:-1])[-2:].astype(np.float64)
    before, last = np.add.reduceat(rows, cuts[:-1])[-2:] / sizes
    if not 0 < last < before:
        return np.zeros(len(beyond))
    decay_rate = FALL * log(before / last) / (sizes.sum() / 2)
    above = last / decay_rate * np.exp(-decay_rate * (np.concatenate([[0.0], np.cumsum(beyond)]) + sizes[1] / 2))
    if above[0] > SEEN * noise:
        return np.zeros(len(beyond))
    return np.asarray((above[:-1] - above[1:]) * min(1.0, HIDDEN * total / above[0]))


def project_counts(counts: Array, total: float) -> Array:
    """Project counts onto the non-negative ones that add up to `total`, by subtracting a common amount.

    >>> project_counts(np.array([5.0, 3.0, -1.0]), 6.0).tolist()
    [4.0, 2.0, 0.0]

    Source: T. Wang et al., Locally differentially private frequency estimation with consistency, NDSS 2020, Norm-Sub.
    """
    falling = np.sort(counts)[::-1]
    loss = (np.cumsum(falling) - total) / np.arange(1, 1 + len(counts))
    kept = np.flatnonzero(falling > loss)
    return np.maximum(counts - loss[kept[-1]], 0.0) if len(kept) else np.zeros(len(counts))
