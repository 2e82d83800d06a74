"""The geometric median, which minimises the sum of distances to the updates."""

from dataclasses import dataclass
from typing import Annotated

import numpy as np
from pydantic import Field

from fedgen.aggregation.base import BatchedGramRule, Weighing, squared_distances
from fedgen.basics.classification import Classification
from fedgen.contracts import Context
from fedgen.parameters import Array
from fedgen.registry import register

ITERATIONS, TRIAL_ITERATIONS = 1_000, 60
"""The limits of Weiszfeld's iteration. It takes about ten steps, unless it stalls among copies of one row."""


@register("rule", "geometric_median")
@dataclass(frozen=True, kw_only=True)
class GeometricMedian(BatchedGramRule):
    """Geometric median (RFA): the point with the smallest sum of distances to the updates. Weights are ignored.

    aggregate = argmin_z sum_i sqrt(|g_i - z|^2 + s^2), s = `smoothing` * a low decile of |g_i - g_j|, by Weiszfeld's
    iteration on coefficients: z = sum_i c_i g_i, c_i <- 1 / sqrt(|g_i - z|^2 + s^2), scaled to sum 1;  n >= 2 f + 1

    >>> GeometricMedian()([[0.0, 0.0], [0.0, 2.0], [2.0, 0.0], [2.0, 2.0]]).aggregate.tolist()
    [1.0, 1.0]

    Source: K. Pillutla et al., Robust aggregation for federated learning, arXiv 1912.13445 (2022), algorithm 2.
    Smoothing follows the rows' own scale, where theirs is an absolute number, under which small updates have their mean
    instead; iterated until nothing changes, with the extrapolation of R. Varadhan, C. Roland, Scand. J. Statist. 35
    (2008), scheme S3.
    """

    smoothing: Annotated[
        float, Field(gt=0, le=1, description="Weiszfeld smoothing, relative to the distance between close updates")
    ] = 1e-6
    iterations: Annotated[int, Field(ge=1, description="maximum number of iterations")] = ITERATIONS

    without_f = "same"
    classification = Classification("robust", free=("smoothing", "iterations"))

    def weigh_batch(self, grams: Array, context: Context) -> Weighing:
        return Weighing(weiszfeld(squared_distances(grams), self.smoothing, iteration_limit(context, self.iterations)))


def iteration_limit(context: Context, iterations: int = ITERATIONS) -> int:
    return min(iterations, TRIAL_ITERATIONS) if context.is_trial else iterations


def weiszfeld(
    distances: Array,
    smoothing: float = 1e-6,
    iterations: int = ITERATIONS,
    weights: Array | None = None,
    start: Array | None = None,
    radius: Array | float = 0.0,
) -> Array:
    """Return the coefficients float64[..., n] of the weighted geometric medians, from squared distances[..., n, n].

    It starts at the coefficients `start`, or at the weights. A `radius`[...] replaces the smoothing: rows within it act
    as in a mean. Each median stops when it has converged, so it does not depend on the others of its batch.
    """
    shape = distances.shape[:-1]
    n = shape[-1]
    distances = distances.reshape(-1, n, n)
    weights = np.ones(distances.shape[:2]) if weights is None else weights.reshape(-1, n)
    medians: Array = weights / weights.sum(1, keepdims=True) if start is None else start.reshape(-1, n).copy()
    spread = np.flatnonzero(distances.any((1, 2)))
    if len(spread):
        radii = np.broadcast_to(radius, shape[:-1]).reshape(-1)[spread]
        distances = distances[spread]
        problems = MedianProblems(distances, weights[spread], _floors(distances, smoothing, radii))
        medians[spread] = _iterate(problems, medians[spread], iterations)
    return medians.reshape(shape)


def _floors(distances: Array, smoothing: float, radii: Array) -> Array:
    """Return float64[k, 1], the terms that smooth the squared distances[k, n, n]."""
    floors: Array = np.maximum(_square(radii), 1e-32 * distances.max((1, 2)))
    if not radii.all():
        # A tenth: with almost half of the rows Byzantine, more than a quarter of the pairs are still honest.
        pairs = distances[:, *np.triu_indices(distances.shape[1], 1)]
        typical = np.quantile(pairs, 0.1, axis=1, method="lower")
        floors = np.where(radii == 0, np.maximum(smoothing**2 * typical, floors), floors)
    return floors[:, None]


def _square(values: Array) -> Array:
    """Square with libm's pow, whose last bit can differ from that of a product. Stored runs were computed with it."""
    squares: Array = np.float_power(values, 2)
    return squares


@dataclass(frozen=True)
class MedianProblems:
    """The squared distances[k, n, n], weights[k, n] and smoothing terms floors[k, 1] of k geometric medians."""

    distances: Array
    weights: Array
    floors: Array

    def of(self, chosen: Array) -> MedianProblems:
        return MedianProblems(self.distances[chosen], self.weights[chosen], self.floors[chosen])

    def step(self, coefficients: Array) -> tuple[Array, Array]:
        """Return Weiszfeld's next coefficients [k, n], and the sums [k] of smoothed distances at the current ones."""
        mixed = np.matvec(self.distances, coefficients)
        lengths = np.sqrt(np.maximum(mixed - 0.5 * np.vecdot(coefficients, mixed)[:, None], 0) + self.floors)
        closeness = self.weights / lengths
        return closeness / closeness.sum(1, keepdims=True), np.vecdot(self.weights, lengths)


def _iterate(problems: MedianProblems, coefficients: Array, iterations: int) -> Array:
    """Iterate from coefficients[k, n]. A problem leaves the batch when it has converged."""
    medians = np.empty_like(coefficients)
    places = np.arange(len(coefficients))
    once, lowest = problems.step(coefficients)
    for _ in range(iterations):
        converged = np.abs(once - coefficients).max(1) < 1e-14
        if converged.all():
            break
        if converged.any():
            medians[places[converged]] = coefficients[converged]
            problems = problems.of(~converged)
            places, coefficients, once, lowest = (each[~converged] for each in (places, coefficients, once, lowest))
        twice, _ = problems.step(once)
        # Near a row the steps shrink slowly and in one direction: follow it (SQUAREM), unless the sum then rises.
        first = once - coefficients
        bend = twice - once - first
        leap = np.sqrt(np.vecdot(first, first)) / np.maximum(np.sqrt(np.vecdot(bend, bend)), 1e-300)
        leap = np.minimum(leap, 1e6)[:, None]
        coefficients = coefficients + 2 * leap * first + _square(leap) * bend
        once, sums = problems.step(coefficients)
        improved = np.isfinite(coefficients).all(1) & (sums <= lowest)
        if not improved.all():
            coefficients = np.where(improved[:, None], coefficients, twice)
            once, sums = problems.step(coefficients)
        lowest = np.minimum(lowest, sums)
    medians[places] = coefficients
    return medians
