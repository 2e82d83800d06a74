"""Finds and describes the pairwise relations that a synthetic table has lost."""

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import combinations

import numpy as np

from fedgen.parameters import Array
from fedgen.plugins.tables.synthetic.similarity import in_numbers, is_numeric, mean_square

WEAKEST = 0.2
"""The minimum strength, at most 1, of a relation that is reported."""

LOST = 1 / 3
"""The fraction of its strength that a relation must lose to be reported."""

PARTS = 4
"""The number of quantile bins of a numeric column that is paired with a categorical one."""


@dataclass(frozen=True)
class LostRelation:
    """A relation of two columns, with its strength in the `real` and in the `drawn` rows."""

    columns: tuple[str, str]
    real: float
    drawn: float

    def __str__(self) -> str:
        """Describe the loss.

        >>> str(LostRelation(("age", "pressure"), 0.36, 0.09))
        'age and pressure: .36 in your rows, .09 in these'
        """
        real, drawn = (f"{strength:.2f}".replace("0.", ".", 1) for strength in (self.real, self.drawn))
        return f"{' and '.join(self.columns)}: {real} in your rows, {drawn} in these"


def lost_relations(real: Mapping[str, Array], drawn: Mapping[str, Array]) -> list[LostRelation]:
    """Compare two tables {column: cells}, and return the lost relations, the largest loss first.

    Spearman's correlation of numbers and days; Cramer's V of others, minus its expectation under independence.

    Source: W. Bergsma, A bias-correction for Cramer's V and Tschuprow's T, J. Korean Statistical Society 42 (2013).
    """
    real, drawn = in_numbers(real, drawn)
    numeric = [name for name, cells in real.items() if is_numeric(cells)]
    relations = []
    if len(numeric) > 1:
        matrices = [_rank_correlations(np.stack([table[name] for name in numeric])) for table in (real, drawn)]
        for first, second in combinations(range(len(numeric)), 2):
            strengths = [float(matrix[first, second]) for matrix in matrices]
            relations.append(LostRelation((numeric[first], numeric[second]), *strengths))
    codes = {name: _codes(real[name], drawn[name], name in numeric) for name in real}
    for pair in combinations(real, 2):
        if not {*pair} <= {*numeric}:
            strengths = [_association(codes[pair[0]][table], codes[pair[1]][table]) for table in (0, 1)]
            relations.append(LostRelation(pair, *strengths))
    rows = len(next(iter(real.values())))
    least = weakest_tested(rows)
    lost = [each for each in relations if abs(each.real) >= least and each.drawn / each.real < 1 - LOST]
    return sorted(lost, key=lambda each: -abs(each.real - each.drawn))


def weakest_tested(rows: int) -> float:
    """Return the weakest relation whose loss is reported: three standard errors, so that it is no coincidence."""
    return max(WEAKEST, 3 / float(np.sqrt(rows)))


def _rank_correlations(values: Array) -> Array:
    """Return Spearman's correlations [c, c] of values[c, n]. Missing values get the middle rank."""
    ranks = np.zeros(values.shape)
    for column, row in zip(values.astype(np.float64), ranks, strict=True):
        known = np.isfinite(column)
        _, inverse, counts = np.unique(column[known], return_inverse=True, return_counts=True)
        middles = (np.cumsum(counts) - counts / 2)[inverse] if len(inverse) else np.zeros(0)
        row[known] = middles - (middles.mean() if len(middles) else 0)
    norms = np.linalg.norm(ranks, axis=1, keepdims=True)
    ranks /= np.where(norms > 0, norms, 1)
    correlations: Array = ranks @ ranks.T
    return correlations


def _codes(real: Array, drawn: Array, numeric: bool) -> tuple[Array, Array]:
    """Encode a column of both tables by category, or by the quantile bins of the real rows."""
    if not numeric:
        _, codes = np.unique(np.concatenate([real, drawn]).astype(np.str_), return_inverse=True)
        return codes[: len(real)], codes[len(real) :]
    known = real[np.isfinite(real)]
    edges = np.unique(np.quantile(known, np.arange(1, PARTS) / PARTS)) if len(known) else np.zeros(0)
    parts = [np.where(np.isfinite(own), np.searchsorted(edges, own, "left"), PARTS) for own in (real, drawn)]
    return parts[0], parts[1]


def _association(first: Array, second: Array) -> float:
    """Cramer's V of codes[n]."""
    rows = len(first)
    counts = np.zeros((first.max() + 1, second.max() + 1))
    np.add.at(counts, (first, second), 1 / rows)
    counts = counts[counts.any(1)][:, counts.any(0)]
    if min(counts.shape) < 2:
        return 0.0
    height, width = counts.shape
    square = max(mean_square(counts) - (height - 1) * (width - 1) / (rows - 1), 0)
    sizes = [size - (size - 1) ** 2 / (rows - 1) for size in (height, width)]
    return float(np.sqrt(square / max(min(sizes) - 1, 1e-9))) if min(sizes) > 1 else 0.0
