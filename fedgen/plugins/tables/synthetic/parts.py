"""Subdivides bins for sampling, and sets the target number of rows of each subdivision and group."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from fedgen.plugins.tables.synthetic.bins import Bins
from fedgen.plugins.tables.synthetic.grid import Numbers, Whole
from fedgen.plugins.tables.synthetic.shrinking import Margins
from fedgen.plugins.tables.synthetic.sketch import Intervals

UNSEEN = 0.002
"""The fraction of a group's rows that is spread over all bins, so that no bin is empty."""


@dataclass(frozen=True)
class ColumnParts:
    """A column's subdivision: part d is in bin[d], with shares[d] of the rows. Bins have intervals[bins] counts."""

    bin: Whole
    shares: Numbers
    intervals: Numbers

    @classmethod
    def of(cls, parts: Bins, bins: Bins, intervals: Intervals, total: float) -> ColumnParts:
        rows = intervals.likely(total)
        shares = np.bincount(parts.number, rows, parts.size) + 1e-6
        return cls(parts.within(bins), shares / shares.sum(), np.bincount(bins.number, rows > 0, bins.size).clip(1))

    def beside(self, rows: Numbers, noisier: float) -> ColumnParts:
        """Average with another estimate rows[bins], whose variance is `noisier` times that of an interval."""
        if not (rows > 0).any():
            return self
        estimate = np.bincount(self.bin, self.shares)
        other = rows.clip(0) / rows.clip(0).sum()
        shares = (
            self.shares
            * ((estimate * noisier + other * self.intervals) / (noisier + self.intervals) / estimate)[self.bin]
        )
        return replace(self, shares=shares / shares.sum())

    def of_groups(self, rows: Numbers) -> Numbers:
        """Return the fractions [groups, parts] of all rows from rows[groups, bins], with linear trends within bins.

        >>> halves = ColumnParts(np.array([0, 0, 1, 1]), np.full(4, 0.25), np.ones(2))
        >>> (4 * halves.of_groups(np.array([[30.0, 70], [70, 30]]))).round(2).tolist()
        [[0.2, 0.4, 0.6, 0.8], [0.8, 0.6, 0.4, 0.2]]
        """
        rows = rows + UNSEEN * (rows.sum(1, keepdims=True) + 1e-9) / rows.shape[1]
        of_bins = rows / rows.sum(0)
        of_parts = of_bins[:, self.bin]
        if rows.shape[1] > 1:
            ranks = np.cumsum(self.shares) - self.shares / 2
            middles = np.bincount(self.bin, ranks * self.shares) / np.bincount(self.bin, self.shares)
            derivatives = np.diff(of_bins) / np.diff(middles).clip(1e-9)
            sides = np.pad(derivatives, ((0, 0), (1, 1)), "edge")
            rise = (sides[:, 1:] + sides[:, :-1])[:, self.bin] / 2 * (ranks - middles[self.bin])
            of_parts = of_parts + rise.clip(-of_parts / 2, of_parts / 2)
        return np.asarray(self.shares * of_parts / of_parts.sum(0))


def refine_parts(columns: Sequence[ColumnParts], margins: Margins, noisier: float) -> list[ColumnParts]:
    """Refine the parts with the marginals of the pairwise counts, whose relative variance is `noisier`."""
    return [
        parts.beside(rows.sum(0), noisier * len(rows) * variance)
        for parts, rows, variance in zip(columns, margins.of_bins, margins.variances, strict=True)
    ]
