"""The statistics from which a table generator is fitted: histograms of single columns, then pairwise counts."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from math import comb, isnan, sqrt

import numpy as np
import torch

from fedgen.parameters import Array
from fedgen.plugins.tables.schema import Column
from fedgen.plugins.tables.synthetic.bins import Bins, Pairs
from fedgen.plugins.tables.synthetic.digits import count_digits, estimate_digits, size_of_digits
from fedgen.plugins.tables.synthetic.fit import FitSettings, Mixture, MixtureTask, fit_mixture
from fedgen.plugins.tables.synthetic.grid import PARTS, SCALE, ColumnGrid, Numbers, Whole
from fedgen.plugins.tables.synthetic.parts import ColumnParts, refine_parts
from fedgen.plugins.tables.synthetic.ranks import LARGEST, Ranks
from fedgen.plugins.tables.synthetic.shrinking import Margins, shrink_counts
from fedgen.plugins.tables.synthetic.sketch import ColumnSketch, Intervals

ROWS_SHARE, COLUMNS_SHARE, PAIRS_SHARE = 0.01, 0.3, 0.69
"""The fractions of the privacy budget for the number of rows, for single columns, and for pairs."""

RANKS_SHARE, MIN_RANKS_SHARE, MAX_RANKS_SHARE = 0.4, 0.105, 0.25
"""The budget moved from pairs to rank products: `RANKS_SHARE` times the fraction of ordered pairs, within bounds."""


@dataclass(frozen=True)
class SumRelease:
    """Noisy sums. One row changes `changed` of them, each by at most `most`.

    `deviation` is the standard deviation of the total noise.
    """

    what: str
    changed: int
    deviation: float
    most: float = 1.0

    @property
    def multiplier(self) -> float:
        """The noise multiplier: the standard deviation divided by the L2 sensitivity."""
        return self.deviation / (self.most * sqrt(self.changed))


@dataclass(frozen=True)
class Budget:
    """Divides the noise `multiplier` of a whole run (0: no noise) among its exchanges.

    `copies` is the number of participants that each add the full noise, or 1 if only their sum has it. With the
    multipliers m_e of all exchanges:  sum_e 1 / m_e^2 <= 1 / (copies multiplier^2)
    """

    multiplier: float
    copies: int = 1

    def sums(self, what: str, share: float, changed: int, times: float = 1.0, most: float = 1.0) -> SumRelease:
        """Calibrate the noise of sums that get a `share` of the budget and are released `times` times."""
        deviation = most * self.multiplier * sqrt(max(changed, 1) * times * self.copies / share)
        return SumRelease(what, changed, deviation, most)


SKETCHES = 3
"""The number of exchanges of single-column histograms."""

ROWS, SKETCH, PAIRS = "marginals.rows", "marginals.sketch", "marginals.pairs"
"""The phases: the number of rows and the columns without a range, then single columns, and last pairs."""

MIN_BIN_ROWS = 20.0
"""The minimum number of rows per bin, whatever the noise."""

OVER_NOISE = 4.0
"""The minimum size of a bin, and the mean size of a first interval, in standard deviations of the noise."""

MIN_BINS, MAX_BINS = 3, 32
"""The limits on the number of bins of a numeric column."""

MAX_PARTS = 12
"""The number of parts of a numeric column for sampling, unless it has more bins."""

RANK_DEVIATIONS, COUNT_DEVIATIONS = 5, 18
"""The size, in noise deviations, at which a relation shows in samples; measured on tables of 200 to 3,000 rows."""

PART = 1 / 500
"""The minimum fraction of all rows for an interval to be split."""

Deviations = list[tuple[slice, float]]
"""The slices of an exchange's sums, each with the standard deviation of the noise in the aggregate."""


@dataclass(frozen=True)
class Counting:
    """The exchanges of counts: `SKETCHES` for single columns, and one for pairs within each group of rows.

    With `sparse`, the counts omit rows that few participants have, so the ends of a declared range may only seem empty.
    `ranked` adds sums of rank products, and the decimal places of the `undeclared` columns are counted too.
    """

    grids: tuple[ColumnGrid, ...]
    groups: int
    budget: Budget
    sparse: bool = False
    ranked: bool = True
    undeclared: tuple[Column, ...] = ()

    # Noise calibration.

    @cached_property
    def of_rows(self) -> SumRelease:
        return self.budget.sums("number of rows", ROWS_SHARE, 1)

    @cached_property
    def of_columns(self) -> SumRelease:
        """The noise of one exchange of all columns. Columns without a range or decimals are counted once more."""
        times = SKETCHES - 1 + (sum(grid.open for grid in self.grids) + len(self.undeclared)) / len(self.grids)
        return self.budget.sums("counts of values", COLUMNS_SHARE, len(self.grids), times)

    @cached_property
    def of_pairs(self) -> SumRelease:
        columns = len(self.grids)
        share = PAIRS_SHARE - (self.ranks_share if self.ranked_columns else 0)
        return self.budget.sums("counts of pairs of values", share, max(columns * (columns - 1) // 2, 1))

    @cached_property
    def of_ranks(self) -> SumRelease:
        """The noise of the rank products, which need at least two ordered columns."""
        columns = len(self.ranked_columns)
        changed = columns * (columns - 1) // 2
        return self.budget.sums("sums of products of ranks", self.ranks_share, changed, most=LARGEST**2)

    @property
    def ranks_share(self) -> float:
        ranked = comb(len(self.ranked_columns), 2) / max(comb(len(self.grids), 2), 1)
        return min(max(RANKS_SHARE * ranked, MIN_RANKS_SHARE), MAX_RANKS_SHARE)

    @cached_property
    def ranked_columns(self) -> list[int]:
        ordered = [number for number, grid in enumerate(self.grids) if self.ranked and not grid.named]
        return ordered if len(ordered) > 1 else []

    @property
    def sketch_noise(self) -> float:
        """The standard deviation of the noise in the aggregated single-column counts."""
        return self.of_columns.deviation

    @property
    def pair_noise(self) -> float:
        return self.of_pairs.deviation

    def sums(self, phase: str, sketch: ColumnSketch | None = None) -> tuple[SumRelease, ...]:
        """Return the consecutive sums of a phase. `sketch` decides their sensitivity (None: as planned)."""
        if phase == PAIRS:
            return (self.of_pairs, self.of_ranks) if self.ranked_columns else (self.of_pairs,)
        sketch = sketch or (self.begin() if phase == ROWS else None)
        if sketch is None:
            return (self.of_columns,)
        changed = sum(bool(part_of_exchange.wanted.any()) for part_of_exchange in sketch.columns)
        if not isnan(sketch.total):
            return (replace(self.of_columns, changed=changed),)
        return self.of_rows, replace(self.of_columns, changed=changed + len(self.undeclared))

    @property
    def released(self) -> Iterator[tuple[str, SumRelease]]:
        """The (phase, sums) of all exchanges."""
        for phase, times in ((ROWS, 1), (SKETCH, SKETCHES - 1), (PAIRS, 1)):
            yield from ((phase, sums) for _ in range(times) for sums in self.sums(phase) if sums.changed)

    def deviations(self, phase: str, size: int, sketch: ColumnSketch | None = None) -> Deviations:
        """Return the noise of each slice of an exchange with `size` sums."""
        sums = self.sums(phase, sketch)
        first = size - self.products_size if phase == PAIRS else 1 if len(sums) > 1 else size
        slices = (slice(0, first), slice(first, size))
        return [
            (part, release.deviation) for part, release in zip(slices, sums, strict=False) if part.start < part.stop
        ]

    def dtype(self, sketch: ColumnSketch) -> torch.dtype:
        """Return a dtype in which the sums are exact, since rounding could exceed the sensitivity."""
        # float32 holds integers exactly up to 2^24.
        return torch.float32 if LARGEST**2 * sketch.total < 2**24 / 2 else torch.float64

    # Single columns.

    def begin(self) -> ColumnSketch:
        """Return the initial sketch. Without noise, all columns are counted at once."""
        at_once = not self.budget.multiplier
        columns = [
            Intervals.begin(grid.begin())
            if grid.open or at_once
            else Intervals.begin(np.array([0, grid.end]), counted=False)
            for grid in self.grids
        ]
        return ColumnSketch(tuple(columns))

    def asked(self, sketch: ColumnSketch) -> int:
        """Return the number of counts in the next single-column exchange."""
        return sketch.size + (size_of_digits(self.undeclared) if isnan(sketch.total) else 0)

    def column_counts(self, sketch: ColumnSketch, x: Array) -> Numbers:
        """Return the counts [asked] of rows x[n, features]."""
        counts = sketch.counts(self.places(x))
        return np.concatenate([counts, count_digits(self.undeclared, x)]) if isnan(sketch.total) else counts

    def after(self, sketch: ColumnSketch, counts: Array, left: int) -> ColumnSketch:
        """Update the sketch with an exchange's counts. `left` is the number of remaining exchanges."""
        noise = self.sketch_noise

        # Only the first exchange, before which the total is unknown, also counts the decimal places.
        digits = sketch.digits
        if isnan(sketch.total):
            digits = estimate_digits(self.undeclared, counts[sketch.size :], noise)
        total, of_columns = sketch.subdivide(counts[: sketch.size])

        # The noise limits the resolution: `parts` is the number of a column's first intervals, and `least` the number
        # of rows in a part of an interval that is split.
        parts = int(np.clip(sqrt(2) * total / max(OVER_NOISE * noise, 1e-9), 8, PARTS))
        least = max(PART * total, 3 * noise)

        columns = []
        for grid, intervals, new_counts in zip(self.grids, sketch.columns, of_columns, strict=True):
            # A column that has waited for the total gets its first intervals, to be counted next.
            if not len(new_counts) and np.isnan(intervals.rows).all():
                columns.append(Intervals.begin(grid.begin(parts)))
                continue

            # The empty ends of a wide grid are cut off. An unknown range loses them at once. A declared one loses them
            # after the last exchange, unless the counts are sparse and may have omitted their rows.
            within = grid.within and (grid.open or not (left or self.sparse))
            has_missing = grid.column.gaps and not grid.named
            counted = intervals.counted(new_counts, noise, within, apart=grid.open, has_missing=has_missing)

            # Split the full intervals for the next exchange, or after the last one reduce the effects of the noise.
            if left:
                counted = counted.refine(least, again=noise > 0)
            elif within and noise and total > 0 and not grid.open:  # the tail of an unknown range might end anywhere
                counted = (
                    counted.without_peaks(noise, has_missing)
                    .smooth(noise, has_missing)
                    .with_tails(total, noise, has_missing)
                )
            columns.append(counted)
        return ColumnSketch(tuple(columns), total, digits)

    # Pairs of bins.

    def bins(self, sketch: ColumnSketch) -> list[Bins]:
        noise = self.pair_noise
        # With more bins, pair counts would not stand out from the noise: they average 4 standard deviations.
        stand_out = sqrt(max(1.0, sketch.total) / (self.sharing * 4 * max(noise, 1.0)))
        max_bins = int(np.clip(stand_out, MIN_BINS, MAX_BINS))
        unseen = self.sketch_noise / 2
        return [
            Bins.of(
                intervals,
                intervals.likely(sketch.total),
                grid.named,
                MAX_BINS if grid.size <= SCALE else max_bins,
                self.fewest(sketch.total, grid, max_bins),
                unseen,
            )
            for grid, intervals in zip(self.grids, sketch.columns, strict=True)
        ]

    @property
    def sharing(self) -> float:
        """The effective number of groups. With many groups, most are small or narrow, and coarse bins blur them."""
        return min(self.groups, sqrt(2 * self.groups))

    def fewest(self, total: float, grid: ColumnGrid, bins: int) -> float:
        """Return the minimum rows per bin, which falls with the number of columns, as more counts inform a bin."""
        noise = self.pair_noise * sqrt(MIN_BINS / max(len(self.grids) - 1, MIN_BINS))
        fewest = max(min(MIN_BIN_ROWS, total / 100), OVER_NOISE * noise)
        return fewest if grid.named else min(fewest, max(total / bins, 1.0))

    def parts(self, sketch: ColumnSketch) -> list[Bins]:
        """Return the finer bins for sampling, as ranks say more about numbers than pairwise counts do."""
        bins = self.bins(sketch)
        return [
            own if grid.named else own.subdivide(max(MAX_PARTS // own.size, 1))
            for grid, own in zip(self.grids, bins, strict=True)
        ]

    def hidden(self, rows: float) -> float:
        """Return the strength (at most 1) up to which noise removes a third or more of a relation of two features."""
        spread = LARGEST * (LARGEST + 1) / 3  # the variance of equally frequent ranks
        errors = [RANK_DEVIATIONS * self.of_ranks.deviation / spread if self.ranked_columns else 0.0]
        if len(self.ranked_columns) < len(self.grids):
            errors.append(COUNT_DEVIATIONS * self.pair_noise)
        return sqrt(self.groups) * max(errors) / max(rows, 1.0)

    def pairs(self, sketch: ColumnSketch) -> Pairs:
        """Return the layout of the pairwise counts. A single column is paired with a one-bin dummy."""
        sizes = tuple(own.size for own in self.bins(sketch))
        return Pairs(self.groups, sizes if len(sizes) > 1 else (*sizes, 1))

    @property
    def products_size(self) -> int:
        """The number of sums of rank products, which follow the pairwise counts."""
        columns = len(self.ranked_columns)
        return self.groups * columns * (columns - 1) // 2

    def ranks(self, sketch: ColumnSketch) -> Ranks:
        has_missing = [self.grids[column].column.gaps for column in self.ranked_columns]
        return Ranks.of(sketch, self.ranked_columns, has_missing)

    def mixture(self, sketch: ColumnSketch, sums: Array, fit: FitSettings, seed: int) -> Mixture:
        """Fit a mixture to the noisy aggregate of `pair_sums`."""
        pairs = self.pairs(sketch)
        counts = denoised = pairs.matrices(sums[: pairs.size])
        parts = self.cut(sketch)
        if noise := self.pair_noise:
            ordered = [not grid.named for grid in self.grids] + [False] * (len(self.grids) == 1)
            denoised = shrink_counts(counts, pairs, ordered, noise)
            if parts:  # their intervals were counted twice
                parts = refine_parts(parts, Margins.of(counts, pairs), 2 * (noise / self.sketch_noise) ** 2)
        task = MixtureTask.of(denoised, noise, pairs, parts)
        if self.ranked_columns:
            ranks = self.ranks(sketch)
            products = ranks.products(self.parts(sketch), sums[pairs.size :], self.groups, self.of_ranks.deviation)
            task = task.beside(products, counts) if noise else replace(task, products=products)
        return fit_mixture(task, fit, seed)

    def cut(self, sketch: ColumnSketch) -> list[ColumnParts]:
        """Return the subdivision of each column of `pairs`."""
        columns = zip(self.parts(sketch), self.bins(sketch), sketch.columns, strict=True)
        parts = [ColumnParts.of(*each, sketch.total) for each in columns]
        return parts if len(parts) > 1 else [*parts, ColumnParts(np.zeros(1, np.int64), np.ones(1), np.ones(1))]

    # Statistics of a set of rows.

    def places(self, x: Array) -> list[Whole]:
        """Return each column's grid positions for unscaled rows x[n, features]."""
        return [grid.places(x) for grid in self.grids]

    def pair_sums(self, sketch: ColumnSketch, x: Array, groups: Whole) -> Numbers:
        """Return the pairwise counts, followed by the rank products, of rows x[n, features] in groups[n]."""
        places = self.places(x)
        codes = [own.bin_of(each) for own, each in zip(self.bins(sketch), places, strict=True)]
        codes += [np.zeros(len(x), np.int64)] if len(codes) == 1 else []
        products = self.ranks(sketch).sums(places, groups, self.groups)
        return np.concatenate([self.pairs(sketch).counts(codes, groups), products])

    def sketch_of(self, x: Array) -> ColumnSketch:
        """Compute the sketch of centrally held rows x[n, features], without noise."""
        sketch = self.begin()
        for left in reversed(range(SKETCHES)):
            sketch = self.after(sketch, self.column_counts(sketch, x), left)
        return sketch
