"""Rearranges sampled rows to match the mixture's pairwise marginals, so small samples have no spurious relations."""

from collections.abc import Sequence
from itertools import pairwise
from math import sqrt

import numpy as np

from fedgen.plugins.tables.synthetic.grid import Numbers, Whole

MAX_MARKS, MAX_TOTAL_MARKS = 12, 200
"""The maximum number of features (marks) per column, and in total if possible; the time is quadratic in it."""

REACH = 0.25
"""The kernel width for numbers, as a fraction of the rows."""

UNIT = 32
"""The scale of the integer marks, whose sums are exact, so that a seed gives the same rows everywhere."""

SWEEPS = 12
"""The number of times that the rows are paired."""

PAIRED, SWAPPED = 24, 2
"""The maximum numbers of pairs per sweep and of swaps per column, in units of sqrt(rows)."""


def marks_of(shares: Numbers, named: bool, limit: int = MAX_MARKS) -> Numbers:
    """Return centred kernel features [bins, marks] of a column whose bins have these fractions of the rows.

    They are cosines of the rank for numbers, and indicators of the most frequent categories otherwise.

    >>> marks_of(np.array([0.25, 0.75]), named=True).tolist()
    [[-24.0, 24.0], [8.0, -8.0]]
    """
    if named:
        marks = np.eye(len(shares))[:, np.argsort(-shares, kind="stable")[:limit]]
    else:
        waves = np.pi * np.arange(1, 1 + limit)
        marks = np.cos(np.outer(np.cumsum(shares) - shares / 2, waves)) / np.hypot(1, REACH * waves)
    return np.asarray(np.rint(UNIT * (marks - shares @ marks)))


def balance_bins(
    numbers: Whole,
    kinds: Whole,
    weights: Numbers,
    distributions: Sequence[Numbers],
    named: Sequence[bool],
    random: np.random.Generator,
) -> Whole:
    """Return the bins numbers[n, columns] after swaps between rows of the same mixture component, kinds[n].

    The swaps lower the squared error of the pairwise sums of products of marks against their expectation under the
    mixture, weights[K] and distributions[column][K, bins]. `named` marks the unordered columns.

    Source: the aim is that of Y. Chen, M. Welling, A. Smola, Super-samples from kernel herding, UAI 2010.
    """
    # 1. Each bin gets its marks. `blocks` says where those of each column lie among the marks of all.
    shares = weights / weights.sum()
    limit = min(max(MAX_TOTAL_MARKS // len(distributions), 1), MAX_MARKS)
    marks = [
        marks_of(shares @ distribution, is_named, limit)
        for distribution, is_named in zip(distributions, named, strict=True)
    ]
    blocks = [slice(*ends) for ends in pairwise(np.cumsum([0, *(of_bins.shape[1] for of_bins in marks)]))]

    # 2. Compare the sums of products of marks with their expectation. Within a component the columns are
    # independent, so it follows from their mean marks. No swap changes the products within one column.
    of_kinds = np.hstack([distribution @ of_bins for distribution, of_bins in zip(distributions, marks, strict=True)])
    of_rows = np.hstack([of_bins[column] for of_bins, column in zip(marks, numbers.T, strict=True)])
    observed = of_rows.T @ of_rows
    expected = np.rint(len(kinds) * (of_kinds.T * shares) @ of_kinds)
    errors = observed - expected
    for block in blocks:
        errors[block, block] = 0

    # 3. Each sweep pairs rows at random. Column by column, the pairs that lower the error most swap their bins.
    numbers = numbers.copy()
    for _ in range(SWEEPS):
        pairs = _pairs(kinds, random)
        if not len(pairs):
            break
        differences = of_rows[pairs[:, 0]] - of_rows[pairs[:, 1]]
        squared_norms = np.square(differences).sum(1)
        for column, block in enumerate(blocks):
            swapped, change = _swaps(differences, squared_norms, errors[block], block, int(SWAPPED * sqrt(len(kinds))))
            # Update the errors and the marks in place. A swap negates its differences, so their norms stay.
            errors[block] += change
            errors[:, block] += change.T
            differences[swapped, block] *= -1
            rows = pairs[swapped]
            numbers[rows, column] = numbers[rows[:, ::-1], column]
            of_rows[rows, block] = of_rows[rows[:, ::-1], block]
    return numbers


def _pairs(kinds: Whole, random: np.random.Generator) -> Whole:
    """Return disjoint random pairs [m, 2] of rows of the same component."""
    some = random.permutation(len(kinds))[: int(2 * PAIRED * sqrt(len(kinds)))]
    pairs = some[np.argsort(kinds[some], kind="stable")][: len(some) // 2 * 2].reshape(-1, 2)
    return np.asarray(pairs[kinds[pairs[:, 0]] == kinds[pairs[:, 1]]])


def _swaps(
    differences: Numbers, squared_norms: Numbers, errors: Numbers, block: slice, limit: int
) -> tuple[Whole, Numbers]:
    """Return the pairs whose swap of a column jointly lowers errors[its marks, marks], and the change of these.

    differences[m, marks] are those of the pairs, with the column's in `block`, and squared_norms[m] their squared
    norms.
    """
    in_column = np.square(differences[:, block]).sum(1)
    gains = 2 * (differences @ errors.T * differences[:, block]).sum(1) - in_column * (squared_norms - in_column)
    best = np.argsort(-gains, kind="stable")[: min(limit, int((gains > 0).sum()))]
    while True:
        change = -differences[best, block].T @ differences[best]
        change[:, block] = 0
        if (change * (3 * errors + 2 * change)).sum() <= 0:  # else they overshoot, as each was evaluated separately
            return best, change
        best = best[: len(best) // 2]
