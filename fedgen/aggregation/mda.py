"""Minimum-diameter averaging (MDA): the mean of the subset of updates with the smallest diameter."""

from dataclasses import dataclass

import numpy as np

from fedgen.aggregation.base import GramRule, Weighing, equal_shares, squared_distances
from fedgen.aggregation.vertex_cover import has_cover
from fedgen.basics.classification import Classification
from fedgen.contracts import Context
from fedgen.parameters import Array
from fedgen.registry import register


@register("rule", "mda")
@dataclass(frozen=True, kw_only=True)
class MinimumDiameter(GramRule):
    """Minimum-diameter averaging: mean of the n - f updates with the smallest diameter. Weights are ignored.

    aggregate = mean of g_i, i in argmin_{|S| = n - f} max_{i, j in S} |g_i - g_j|;  n >= 2 f + 1

    Exact for any n: rows farther apart than t are joined by an edge, and S has diameter t if f rows touch every edge;
    the least such t is found by bisection, the f rows by branching.  Of the rows that may stay or go, those farthest
    from the others go.

    >>> MinimumDiameter()([[1.0], [2.0], [3.0], [1e9]], f=1).aggregate.tolist()
    [2.0]

    Source: E. M. El Mhamdi et al., Genuinely distributed Byzantine machine learning, arXiv 1905.03853 (2020), section
    3; P. Rousseeuw, 1985.
    """

    display_name = "MDA"
    without_f = "mean"
    classification = Classification("robust")

    def weigh(self, gram: Array, weights: Array, context: Context) -> Weighing:
        distances = squared_distances(gram)
        return Weighing(equal_shares(closest(distances, context.f), len(gram)))


def closest(distances: Array, f: int) -> Array:
    """Return the indices of the n - f rows with the least diameter, from squared distances float64[n, n]."""
    limits = np.unique(distances)
    low = 0
    high = len(limits) - 1
    while low < high:
        middle = (low + high) // 2
        feasible = has_cover(distances > limits[middle], f)
        low, high = (low, middle) if feasible else (middle + 1, high)
    gone = _cover(distances > limits[low], f, distances)
    left = np.setdiff1d(np.arange(len(distances)), gone)
    while len(left) > len(distances) - f:
        left = np.delete(left, distances[np.ix_(left, left)].sum(1).argmax())
    return left


def _cover(edges: Array, budget: int, distances: Array) -> list[int]:
    """Return a vertex cover of edges bool[n, n] within `budget`, which must exist, preferring distant rows."""
    cover: list[int] = []
    remoteness = distances.sum(1)
    while edges.any():
        busiest = int(np.lexsort((remoteness, edges.sum(1)))[-1])
        is_possible = has_cover(_without(edges, [busiest]), budget - len(cover) - 1)
        taken = [busiest] if is_possible else np.flatnonzero(edges[busiest]).tolist()
        edges = _without(edges, taken)
        cover += taken
    return cover


def _without(edges: Array, rows: list[int]) -> Array:
    rest = edges.copy()
    rest[rows, :] = rest[:, rows] = False
    return rest
