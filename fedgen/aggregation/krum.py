"""Krum and Multi-Krum, which select the updates that are closest to their nearest neighbours."""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.aggregation.base import BatchedGramRule, Weighing, equal_shares, residual_of, squared_distances
from fedgen.aggregation.distance_bounds import DistanceBounds, bound_distances, least_of
from fedgen.basics.classification import Classification
from fedgen.contracts import Aggregation, Context, Diagnostics, Rows
from fedgen.old_names import old_functions, with_old_names
from fedgen.parameters import Array
from fedgen.registry import register
from fedgen.rows import SLICE, Combine, LocalRows, Take


class ByScore(BatchedGramRule):
    """The mean of the rows with the lowest Krum scores."""

    @abstractmethod
    def chosen(self, n: int, f: int) -> int:
        """Return how many of n rows are averaged."""

    def weigh_batch(self, grams: Array, context: Context) -> Weighing:
        best = krum_order(squared_distances(grams), context.f)[:, : self.chosen(grams.shape[1], context.f)]
        shares = np.zeros(grams.shape[:2])
        np.put_along_axis(shares, best, 1 / best.shape[1], axis=1)
        return Weighing(shares)

    def needs_gram(self, size: int) -> bool:
        return size <= SLICE or type(self).weigh is not ByScore.weigh

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        n = len(weights)
        selection = None if self.needs_gram(updates.size) else best_rows(updates, context.f, self.chosen(n, context.f))
        if selection is None:
            return super().aggregate(updates, weights, context)
        shares = equal_shares(selection.rows, n)
        coefficients = torch.from_numpy(shares)
        if len(selection.rows) == 1 and isinstance(updates, LocalRows):
            aggregate = torch.cat(list(updates.each(Take(int(selection.rows[0])))))
        else:
            aggregate = updates.map(Combine(coefficients[None])).collect()[0]
        residual = torch.tensor(residual_of(selection.distances, shares))
        return Aggregation(aggregate, coefficients, diagnostics=Diagnostics(scalars={"residual": residual}))


@register("rule", "krum")
@dataclass(frozen=True, kw_only=True)
class Krum(ByScore):
    """Krum: the update that is closest to its n - f - 2 nearest neighbours. Weights are ignored.

    score_i = sum of the n - f - 2 smallest |g_i - g_j|^2, j != i;  aggregate = g_i with the least score;  n >= 2 f + 3

    >>> Krum()([[0.0], [1.0], [2.0], [3.0], [1e9]], f=1).aggregate.tolist()
    [2.0]

    Source: P. Blanchard et al., Machine learning with adversaries: Byzantine tolerant gradient descent,
    arXiv 1703.02757 (2017), section 4. Ties, as between two mutually nearest rows, are broken by one more neighbour and
    then by all rows, never by the order of the rows.
    """

    display_name = "Krum"
    classification = Classification("robust")
    impaired_by = ("different_coordinates",)

    def minimum(self, f: int) -> int:
        return 2 * f + 3

    def chosen(self, n: int, f: int) -> int:
        return 1


@register("rule", "multi_krum")
@dataclass(frozen=True, kw_only=True)
class MultiKrum(ByScore):
    """Multi-Krum: mean of the `select` updates with the lowest Krum scores. Weights are ignored.

    aggregate = mean of g_i over the `select` least score_i (see Krum);  n >= 2 f + 3

    >>> MultiKrum()([[0.0], [1.0], [2.0], [3.0], [1e9]], f=1).aggregate.tolist()
    [1.5]

    Source: P. Blanchard et al., Machine learning with adversaries: Byzantine tolerant gradient descent,
    arXiv 1703.02757 (2017), section 5.1.
    """

    select: Annotated[
        int | None, Field(ge=1, description="number of updates that are averaged; default: n - f - 2")
    ] = None

    display_name = "Multi-Krum"
    classification = Classification("robust", free=("select",))

    def minimum(self, f: int) -> int:
        return max(2 * f + 3, (self.select or 0) + f + 2)

    def chosen(self, n: int, f: int) -> int:
        return self.select or n - f - 2


def krum_order(distances: Array, f: int) -> Array:
    """Return the row indices by ascending Krum score, given squared distances float64[..., n, n]."""
    n = distances.shape[-1]
    neighbours = nearest(n, f)
    others = np.sort(distances)[..., 1:]
    scores = [others[..., :count].sum(-1) for count in (neighbours, neighbours + 1, n)]
    order: Array = np.lexsort(scores[::-1])
    return order


def nearest(n: int, f: int) -> int:
    """Return the number of neighbours that count in a row's score."""
    return max(1, n - f - 2)


@dataclass(frozen=True)
class BestRows:
    """The indices of the best rows, and squared distances float64[n, n] exact to at least 4 digits."""

    rows: Array
    distances: Array


@with_old_names
def best_rows(updates: Rows, f: int, count: int) -> BestRows | None:
    """Find the first `count` rows of `krum_order` from bounds on the distances. Return None if float64 is needed."""
    bounds = bound_distances(updates, lambda begun: _copies(begun, _split_by_bounds(begun, f, count)[1]))
    if bounds is None:
        return None
    certain_rows, undecided_rows = _split_by_bounds(bounds, f, count)
    if not len(undecided_rows):
        return BestRows(certain_rows, bounds.distances)
    if _copies(bounds, undecided_rows):
        return None
    neighbours = nearest(len(bounds.distances), f)
    least = least_of(updates, bounds, neighbours, undecided_rows, count - len(certain_rows))
    return None if least is None else BestRows(np.concatenate([certain_rows, least]), bounds.distances)


def _split_by_bounds(bounded: DistanceBounds, f: int, count: int) -> tuple[Array, Array]:
    """Return the rows certainly among the best `count`, and the undecided ones; monotonic rounding keeps bounds."""
    near = nearest(len(bounded.distances), f)
    low, high = (np.sort(each, axis=1)[:, 1:][:, :near].sum(1) for each in (bounded.low, bounded.high))
    chosen = np.zeros(len(low), bool)
    chosen[krum_order(bounded.distances, f)[:count]] = True
    undecided = np.where(chosen, high >= low[~chosen].min(initial=np.inf), low <= high[chosen].max())
    return np.flatnonzero(chosen & ~undecided), np.flatnonzero(undecided)


def _copies(bounded: DistanceBounds, rows: Array) -> bool:
    """Return whether two of these rows may be equal, as attacks send them. Only float64 can break such a tie."""
    return int(np.count_nonzero(bounded.low[np.ix_(rows, rows)] == 0)) > len(rows)


if not TYPE_CHECKING:  # a type checker would accept every name
    __getattr__ = old_functions(__name__)
