"""The counting procedures of earlier versions, kept so that their runs can be opened and resumed."""

from dataclasses import dataclass, replace
from functools import cached_property
from math import ceil, inf, log, nan

import numpy as np
import torch

from fedgen.parameters import Array, Tensors
from fedgen.plugins.tables.schema import Schema
from fedgen.plugins.tables.synthetic.bins import Bins
from fedgen.plugins.tables.synthetic.counts import (
    MIN_BIN_ROWS,
    MIN_RANKS_SHARE,
    OVER_NOISE,
    PART,
    SKETCHES,
    Counting,
    SumRelease,
)
from fedgen.plugins.tables.synthetic.fit import Mixture
from fedgen.plugins.tables.synthetic.grid import PARTS, ColumnGrid
from fedgen.plugins.tables.synthetic.parts import ColumnParts
from fedgen.plugins.tables.synthetic.sketch import TOTAL, ColumnSketch

OF_COLUMNS, OF_PAIRS = 0.15, 0.85
"""The fractions of the privacy budget."""

LOW_NOISE = 2.0
"""The noise multiplier up to which numeric columns had 32 bins instead of 16."""


@dataclass(frozen=True)
class ThirdCounting(Counting):
    """The procedure up to commit 37bd3909, in which all groups counted equally for the bin size."""

    @property
    def sharing(self) -> float:
        return self.groups


@dataclass(frozen=True)
class SecondCounting(ThirdCounting):
    """The procedure up to commit 0ffbfb4d, with a fixed budget for ranks and a fixed minimum bin size."""

    @property
    def ranks_share(self) -> float:
        return MIN_RANKS_SHARE

    def fewest(self, total: float, grid: ColumnGrid, bins: int) -> float:
        return max(min(MIN_BIN_ROWS, total / 100), OVER_NOISE * self.pair_noise)


@dataclass(frozen=True)
class FirstCounting(Counting):
    """The procedure of commit 305ab44, which recounted only split intervals, and never the number of rows."""

    @classmethod
    def of(cls, counting: Counting, schema: Schema) -> FirstCounting:
        """Convert a procedure, given a schema without private statistics."""
        grids = tuple(ColumnGrid.of(column) for column in schema.columns if column.role == "feature")
        return cls(grids, counting.groups, counting.budget, counting.sparse, ranked=False)

    @cached_property
    def of_columns(self) -> SumRelease:
        times = [_times(grid) for grid in self.grids]
        return self.budget.sums("counts of values", OF_COLUMNS, len(times), sum(times) / len(times))

    @cached_property
    def of_pairs(self) -> SumRelease:
        columns = len(self.grids)
        return self.budget.sums("counts of pairs of values", OF_PAIRS, columns * (columns - 1) // 2)

    def after(self, sketch: ColumnSketch, counts: Array, left: int) -> ColumnSketch:
        noise = self.sketch_noise
        columns = []
        for grid, intervals, found in zip(self.grids, sketch.columns, sketch.subdivide(counts)[1], strict=True):
            within = grid.within and (grid.open or not self.sparse) and bool(intervals.wanted.all())
            fresh = replace(intervals, rows=np.where(intervals.wanted, nan, intervals.rows))
            columns.append(fresh.counted(found, noise, within, apart=grid.open))
        total = float(np.median([own.rows[own.rows > -inf].sum() for own in columns]))
        columns = [own if left else replace(own, rows=own.likely(total)) for own in columns]
        least = max(PART * total, OVER_NOISE * noise)
        return ColumnSketch(tuple(own.refine(least / 2, again=False) if left else own for own in columns), total)

    def bins(self, sketch: ColumnSketch) -> list[Bins]:
        floor = max(MIN_BIN_ROWS, OVER_NOISE * self.pair_noise)
        unseen = self.sketch_noise / 2
        return [
            Bins.of(intervals, np.maximum(intervals.rows, 0), grid.named, self._max_bins, floor, unseen)
            for grid, intervals in zip(self.grids, sketch.columns, strict=True)
        ]

    def parts(self, sketch: ColumnSketch) -> list[Bins]:
        return self.bins(sketch)

    def cut(self, sketch: ColumnSketch) -> list[ColumnParts]:
        return []

    @property
    def _max_bins(self) -> int:
        """The number of bins of a numeric column."""
        return 32 if self.budget.multiplier <= LOW_NOISE else 16

    def stored(self, model: torch.Tensor) -> Mixture:
        """Unpack the mixture from model[d], which had the weights and the distributions, padded for further bins."""
        most = sum(grid.end if grid.named else min(grid.end, 3 * self._max_bins + 2) for grid in self.grids)
        kinds = len(model) // (self.groups * (1 + most))
        weights, distributions = model.split([self.groups * kinds, self.groups * kinds * most])
        return Mixture(weights.view(self.groups, kinds), distributions.view(self.groups, kinds, most))


EARLIER = {2: SecondCounting, 3: ThirdCounting}
"""The procedure of each earlier edition. States of the second edition store no number."""


def _times(grid: ColumnGrid) -> int:
    """Return the maximum number of exchanges in which a column was counted."""
    if grid.named or grid.open:
        return 1 if grid.named else SKETCHES
    return max(1, min(SKETCHES, ceil(log(max(grid.size, 2), PARTS))))


def first_sketch(tensors: Tensors) -> ColumnSketch:
    """Convert the tensors of the first edition, which had NaN for pending counts and 0 beyond the ends."""
    rows = torch.where(tensors["rows"] == 0, -inf, tensors["rows"])
    wanted = torch.where(rows.isnan(), tensors["start"], -1)
    return ColumnSketch.of({"whole": wanted, **tensors, "rows": rows, TOTAL: torch.tensor(0.0)})
