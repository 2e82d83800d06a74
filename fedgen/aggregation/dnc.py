"""Divide and conquer (DnC): drops the outliers along the top singular vector."""

from dataclasses import dataclass
from math import ceil
from typing import Annotated

import numpy as np
from pydantic import Field

from fedgen.aggregation.base import GramRule, Weighing, centred_by, equal_shares, squared_distances
from fedgen.basics.classification import Classification
from fedgen.contracts import Context
from fedgen.parameters import Array
from fedgen.registry import register

FEW_ROWS = 100
"""The number of rows up to which all eigenvectors are cheap."""


@register("rule", "dnc")
@dataclass(frozen=True, kw_only=True)
class DivideAndConquer(GramRule):
    """Divide and conquer: mean without `share` * f outliers along the top singular vector. Weights are ignored.

    s_i = <u, g_i - mean_j g_j>^2, u the leading right singular vector of the centred rows.  ceil(share * f) rows with
    the largest s_i are left out, in `steps` parts, u and the mean recomputed from the remaining rows;  aggregate = mean
    of the rest;  n >= 2 f + 1

    >>> DivideAndConquer()([[1.0], [2.0], [3.0], [1e9]], f=1).aggregate.tolist()
    [2.0]

    Source: V. Shejwalkar, A. Houmansadr, Manipulating the Byzantine: Optimizing model poisoning attacks and defenses
    for federated learning, NDSS 2021, algorithm 2. They repeat it on random columns, because a singular vector of all
    of them costs too much; from the Gram matrix it costs nothing, so all columns decide. They leave all rows out at
    once (steps = 1), and Byzantine rows that pull in different directions hide behind the farthest of them.
    """

    share: Annotated[
        float, Field(ge=0, lt=2, description="number of updates removed, in multiples of f (the paper's c)")
    ] = 1.0
    steps: Annotated[
        int | None,
        Field(ge=1, description="number of passes over which they are removed; default: one update per pass"),
    ] = None

    display_name = "DnC"
    without_f = "mean"
    classification = Classification("robust", free=("share", "steps"))

    def weigh(self, gram: Array, weights: Array, context: Context) -> Weighing:
        rows = np.arange(len(gram))
        distances = squared_distances(gram)
        excess = ceil(self.share * context.f)
        for part in np.array_split(np.arange(excess), min(self.steps or excess, excess) or 1):
            rows = rows[_nearest(distances.take(rows, 0).take(rows, 1))[: len(rows) - len(part)]]
        return Weighing(equal_shares(rows, len(gram)))


def _nearest(distances: Array) -> Array:
    """Sort the row indices by their distance along the leading direction, given their squared distances[n, n]."""
    inner = centred_by(distances, np.full(len(distances), 1 / len(distances)))
    return np.lexsort((np.diagonal(inner), np.abs(inner @ _leading_eigenvector(inner))))


def _leading_eigenvector(matrix: Array) -> Array:
    """Return that of a symmetric matrix. For a large one, computing no others saves most of the time."""
    vectors = np.empty((len(matrix), 0))
    if len(matrix) > FEW_ROWS:
        from scipy.linalg import eigh  # which is slow to import

        _, vectors = eigh(matrix, subset_by_index=[len(matrix) - 1] * 2, check_finite=False)
    if not vectors.size:  # LAPACK may also find none among equal eigenvalues
        _, vectors = np.linalg.eigh(matrix)
    return vectors[:, -1]
