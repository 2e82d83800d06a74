"""Sums of products of ranks, which measure the monotonic association of ordered columns."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np
import torch
from torch import Tensor

from fedgen.parameters import Array
from fedgen.plugins.tables.synthetic.bins import Bins
from fedgen.plugins.tables.synthetic.grid import Numbers, Whole
from fedgen.plugins.tables.synthetic.shrinking import NoisyRelation, across_groups
from fedgen.plugins.tables.synthetic.sketch import ColumnSketch

LARGEST = 4
"""Ranks are integers from -4 to 4, so that a row changes a sum of products by 16 at most."""

WEIGHT = 32.0
"""The weight of the error of such a sum, relative to that of a pairwise count."""

COARSE = 0.3
"""The error of an estimate from binned counts, as a fraction of the part of the relation that bins hide."""

TINY = 1e-9


@dataclass(frozen=True)
class Products:
    """The symmetric sums[groups, r, r] of rank products of r columns, and the variance[r, r] of their noise.

    scores[D, r] has each bin's mean rank, from -1 to 1.
    """

    scores: Tensor
    sums: Tensor
    variance: Tensor

    def denoise(
        self, counts: Numbers, deviation: float, of_parts: Numbers, cut: Numbers, columns: Numbers, rows: Numbers
    ) -> Products:
        """Average the noisy sums with their estimate from the pair counts, and shrink them towards independence.

        `counts` are the noisy pair counts (`Pairs.matrices`), and `deviation` is the standard deviation of their noise.
        The other arguments are the fields of `MixtureTask` with the same names.
        """
        scores, sums, variance = (each.double().numpy() for each in (self.scores, self.sums, self.variance))
        column_mask = columns @ columns.T @ np.abs(scores) > 0
        means = of_parts @ scores / (of_parts @ column_mask).clip(TINY)
        unrelated = rows[:, None, None] * means[:, :, None] * means[:, None]
        estimated, estimate_variance = _estimate_products(counts, deviation, scores, column_mask, of_parts, cut, rows)
        weight = variance / (variance + estimate_variance)
        related = (weight * estimated + (1 - weight) * (sums - unrelated)) * (1 - np.eye(len(variance)))
        variance = weight * estimate_variance
        denoised = unrelated + _without_noise(related, variance, rows)
        return replace(self, sums=torch.from_numpy(denoised).float(), variance=torch.from_numpy(variance).float())

    def pull(self, distributions: Tensor, weights: Tensor, rows: Tensor) -> Tensor:
        """Return half the gradient [groups, K, D] of the rank loss with respect to distributions[groups, K, D].

        loss = WEIGHT sum (sums - expected)^2 / (variance + 1 + slack) over pairs of columns, with slack = min(rows^2 /
        2000, rows / 2), as components that fit more closely differ between groups through noise alone.
        """
        means = distributions @ self.scores
        residual = (means * weights[..., None]).transpose(1, 2) @ means - self.sums
        slack = (rows * (rows / 2000).clamp_max(0.5))[:, None, None]
        residual *= WEIGHT * (1 - torch.eye(residual.shape[1])) / (self.variance + 1 + slack)
        return (means @ residual) @ self.scores.T


def _estimate_products(
    counts: Numbers, deviation: float, scores: Numbers, parts: Array, of_parts: Numbers, cut: Numbers, rows: Numbers
) -> tuple[Numbers, Numbers]:
    """Estimate from the counts what relations add to the rank products [groups, r, r], and its variance [r, r].

    parts[D, r] maps parts to columns. Bins keep a fraction of the variance of ranks, and of a linear relation the
    product of two such fractions.
    """
    distributions = parts * (of_parts.sum(0) + TINY)[:, None]
    distributions /= distributions.sum(0).clip(TINY)
    centred = scores - (distributions * scores).sum(0)
    shares = cut.T @ distributions
    ranks = cut.T @ (distributions * centred) / np.where(shares > 0, shares, 1)
    kept_variance = (shares * ranks**2).sum(0) / (distributions * centred**2).sum(0).clip(TINY)
    both = np.outer(kept_variance, kept_variance)
    ranks = (ranks - ranks.sum(0) / (shares > 0).sum(0).clip(1)) * (shares > 0)  # noise in margins cancels
    of_bins = of_parts @ cut
    related = counts + counts.transpose(0, 2, 1) - of_bins[:, :, None] * of_bins[:, None] / rows[:, None, None]
    estimated = ranks.T @ related @ ranks / both.clip(TINY)
    squares = (ranks**2).sum(0)
    noise = deviation**2 * np.outer(squares, squares) / both.clip(TINY) ** 2
    return estimated, np.where(both > 1e-3, noise + (COARSE * (1 - both) * estimated.mean(0)) ** 2 + TINY, 1 / TINY**3)


def _without_noise(related: Numbers, variance: Numbers, rows: Numbers) -> Numbers:
    """Denoise related[groups, r, r], which has noise of variance[r, r], by eigenvalue shrinkage.

    A factor of many columns stands out as a large eigenvalue where no single relation does. With little noise, the part
    that groups share stays nearly unchanged.

    Source: M. Gavish, D. Donoho, Optimal shrinkage of singular values, arXiv 1405.7511 (2014), with half the shrinkage,
    as the remainder is tested pair by pair.
    """
    first, second = np.triu_indices(len(variance), 1)
    share = rows / np.linalg.norm(rows)
    shared = np.tensordot(share, related, 1)
    large = np.zeros_like(shared)
    for _ in range(3):  # the diagonal has no sums, and zeros there would weaken all relations
        values, vectors = np.linalg.eigh(shared + np.diag(large.diagonal()))
        values = np.sqrt((values.clip(0) ** 2 - 2 * len(values) * variance[first, second].mean()).clip(0))
        large = vectors * values @ vectors.T
    common = share[:, None, None] * large
    remainder = related - common
    relations = [
        NoisyRelation(remainder[:, i, j], np.ones(()), variance[i, j]) for i, j in zip(first, second, strict=True)
    ]
    common[:, first, second] += np.stack(across_groups(relations, rows), 1)
    common[:, second, first] = common[:, first, second]
    signal_fraction = max(1 - variance[first, second].sum() / (np.square(shared[first, second]).sum() + TINY), 0) ** 4
    return np.asarray(common + signal_fraction * share[:, None, None] * (shared - np.tensordot(share, common, 1)))


@dataclass(frozen=True)
class Ranks:
    """The start, rank and estimated number of rows of each interval of some columns."""

    columns: Sequence[int]
    starts: Sequence[Whole]
    ranks: Sequence[Numbers]
    rows: Sequence[Numbers]

    @classmethod
    def of(cls, sketch: ColumnSketch, columns: Sequence[int], has_missing: Sequence[bool]) -> Ranks:
        """Rank the sketch's intervals. Missing values, in the last interval if `has_missing`, get the middle rank."""
        rows = [sketch.columns[column].likely(sketch.total).clip(1e-9) for column in columns]
        ranks = [_ranks(each, missing) for each, missing in zip(rows, has_missing, strict=True)]
        return cls(columns, [sketch.columns[column].start for column in columns], ranks, rows)

    @cached_property
    def upper(self) -> tuple[Whole, Whole]:
        """The indices of the upper triangle."""
        first, second = np.triu_indices(len(self.columns), 1)
        return first, second

    def sums(self, places: Sequence[Whole], group: Whole, groups: int) -> Numbers:
        """Return the sums of rank products [groups * pairs] of rows with places[column][n] in group[n]."""
        ranks = np.zeros((len(group), len(self.columns)))
        for number, (column, start) in enumerate(zip(self.columns, self.starts, strict=True)):
            ranks[:, number] = self.ranks[number][np.searchsorted(start, places[column], "right") - 1]
        parts = [ranks[group == number] for number in range(groups)]
        return np.concatenate([(part.T @ part)[self.upper] for part in parts])

    def products(self, bins: Sequence[Bins], sums: Numbers, groups: int, deviation: float) -> Products:
        """Prepare noisy sums for a fit, given the bins of all columns."""
        offsets = np.cumsum([0, *(own.size for own in bins)])
        scores = np.zeros((offsets[-1], len(self.columns)))
        for number, column in enumerate(self.columns):
            bin_of, size = bins[column].number, bins[column].size
            rows = np.bincount(bin_of, self.rows[number], size)
            total = np.bincount(bin_of, self.rows[number] * self.ranks[number], size)
            scores[offsets[column] : offsets[column + 1], number] = total / rows
        first, second = self.upper
        matrices = np.zeros((groups, len(self.columns), len(self.columns)))
        matrices[:, first, second] = sums.reshape(groups, -1)
        return Products(
            torch.from_numpy(scores / LARGEST).float(),
            torch.from_numpy((matrices + matrices.transpose(0, 2, 1)) / LARGEST**2).float(),
            torch.full(matrices.shape[1:], (deviation / LARGEST**2) ** 2),
        )


def _ranks(rows: Numbers, missing: bool) -> Numbers:
    """Return each interval's rank, from -4 to 4."""
    known = rows.copy()
    if missing:
        known[-1] = 0
    ranks = np.rint(LARGEST * ((2 * np.cumsum(known) - known) / known.sum() - 1))
    return np.where(known > 0, ranks, 0).clip(-LARGEST, LARGEST)
