"""Helpers for omniscient attacks, which optimise against a rule using inner products of the updates."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import count
from math import exp, log, sqrt

import numpy as np
import torch
from torch import Tensor

from fedgen.aggregation.base import squared_distances
from fedgen.aggregation.running_statistics import aggregate_by_rule, without_statistics
from fedgen.attacks.base import Replace, wide
from fedgen.attacks.search import Search
from fedgen.contracts import AttackContext, ChunkFunction, Columns, Rows


def honest_mean(chunk: Tensor, honest: Tensor) -> Tensor:
    """Average the honest rows of chunk[n, c] to [1, c], one by one, so that the bits do not depend on the slicing."""
    total = torch.zeros_like(chunk[0])
    for row in _honest_rows(chunk, honest):
        total += row
    return (total / honest.sum())[None]


def _honest_rows(chunk: Tensor, honest: Tensor) -> list[Tensor]:
    return [chunk[place] for place in honest.nonzero().flatten().tolist()]


@dataclass(frozen=True)
class Deviation:
    """Maps chunk[n, c] to the honest rows' population standard deviation [1, c]; ten times as fast as torch.std."""

    honest: Tensor

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return self.around(honest_mean(chunk, self.honest)[0], chunk)

    def around(self, mean: Tensor, chunk: Tensor) -> Tensor:
        """Compute it from the known honest mean[c]."""
        total = torch.zeros_like(chunk[0])
        for row in _honest_rows(chunk, self.honest):
            apart = row - mean
            total.addcmul_(apart, apart)
        return (total / self.honest.sum()).sqrt()[None]


@dataclass(frozen=True)
class MeanSign:
    """chunk[n, c] -> [1, c]: the sign of their mean."""

    honest: Tensor

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return honest_mean(chunk, self.honest).sign()


@dataclass(frozen=True)
class AppendStatistic:
    """chunk[n, c] -> [n + 1, c]: with one more row, statistic(chunk)."""

    statistic: ChunkFunction

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        rows = wide(chunk)
        return torch.cat([rows, self.statistic(rows, columns)])


@dataclass(frozen=True)
class Along:
    """chunk[n, c] -> [1, c]: along * mean + across * statistic of the honest rows."""

    honest: Tensor
    along: float
    across: float
    statistic: ChunkFunction | None = None

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        mean = honest_mean(chunk, self.honest)
        if self.statistic is None:
            return self.along * mean
        if isinstance(self.statistic, Deviation):
            return self.along * mean + self.across * self.statistic.around(mean[0], chunk)
        return self.along * mean + self.across * self.statistic(chunk, columns)


@dataclass(frozen=True)
class RowGeometry:
    """The Gram matrix of n rows, optionally followed by a statistic row. A vector is its coefficients on these."""

    gram: Tensor
    honest: Tensor

    @classmethod
    def of(cls, updates: Rows, honest: Tensor, statistic: ChunkFunction | None = None) -> RowGeometry:
        return cls((updates if statistic is None else updates.map(AppendStatistic(statistic))).gram(), honest)

    @cached_property
    def mean(self) -> Tensor:
        mean = torch.zeros(len(self.gram), dtype=torch.float64)
        mean[: len(self.honest)] = self.honest.double() / self.honest.sum()
        return mean

    @property
    def statistic(self) -> Tensor:
        unit = torch.zeros(len(self.gram), dtype=torch.float64)
        unit[-1] = 1
        return unit

    def inner(self, first: Tensor, second: Tensor) -> float:
        return float(first @ self.gram @ second)

    def squares(self, vector: Tensor) -> Tensor:
        """Return the squared distances float64[h] of a vector from the honest rows."""
        rows = torch.eye(len(self.gram), dtype=torch.float64)[: len(self.honest)][self.honest]
        apart = vector - rows
        return torch.einsum("ij,jk,ik->i", apart, self.gram, apart).clamp_min(0)

    def distances(self) -> Tensor:
        """Return the squared distances float64[h, h] between the honest rows."""
        n = len(self.honest)
        gram = self.gram[:n, :n][self.honest][:, self.honest]
        return torch.from_numpy(squared_distances(gram.numpy()))

    @cached_property
    def _honest_basis(self) -> Tensor:
        """The n rows as vectors, with zeros in place of the Byzantine ones."""
        return torch.eye(len(self.honest), len(self.gram), dtype=torch.float64) * self.honest[:, None]

    @cached_property
    def _attackers(self) -> Tensor:
        return (~self.honest).nonzero().flatten()

    def sent(self, replacement: Tensor) -> Tensor:
        """Return the Gram matrix float64[n, n] with `replacement` in place of every Byzantine row."""
        basis = torch.where(self.honest.unsqueeze(1), self._honest_basis, replacement)
        gram = basis @ self.gram @ basis.T
        return (gram + gram.T) / 2

    def aggregate(self, coefficients: Tensor, replacement: Tensor) -> Tensor:
        """Return the vector sum_i coefficients_i * (row i as it is sent)."""
        return coefficients @ self._honest_basis + coefficients.index_select(0, self._attackers).sum() * replacement

    def displacement(self, coefficients: Tensor, replacement: Tensor) -> float:
        """Return the squared distance of that aggregate from the honest mean."""
        away = self.aggregate(coefficients, replacement) - self.mean
        return self.inner(away, away)


LEAST, MOST, POINTS, CUTS = 0.1, 100.0, 16, 8
"""The grid is POINTS strengths from LEAST to MOST, evenly spaced by ratio; CUTS golden sections refine its best."""

Strengthened = Callable[[float], tuple[float, float]]
"""strength -> (along, across): the Byzantine row is along * mean + across * statistic."""


def search_strength(
    updates: Rows, attack_context: AttackContext, replacement: Strengthened, statistic: ChunkFunction | None = None
) -> Search[float]:
    """Find the strength that moves the rule's aggregate farthest from the honest mean; one pass for a Gram rule."""
    honest = ~attack_context.byzantine
    updates = without_statistics(updates, attack_context.context.layout)
    rule = attack_context.rule
    if len(honest) < rule.minimum(attack_context.context.f):
        return 1.0  # the round will be skipped
    if rule.gram_weights() is None:
        centre = updates.map(Along(honest, 1.0, 0.0)).collect()[0].double()
        aggregate_candidate = candidate_aggregator(attack_context)

        def displacement(strength: float) -> float:
            sent = updates.map(Replace.of(attack_context, Along(honest, *replacement(strength), statistic)))
            return float((aggregate_candidate(sent).double() - centre).square().sum())

        return maximum(displacement)
    geometry = RowGeometry.of(updates, honest, statistic)
    other = torch.zeros_like(geometry.mean) if statistic is None else geometry.statistic
    heights: dict[float, float] = {}
    for strengths in _strengths_to_try(heights):
        rows = [along * geometry.mean + across * other for along, across in map(replacement, strengths)]
        weighed = yield map(geometry.sent, rows)
        heights.update(zip(strengths, map(geometry.displacement, weighed, rows, strict=True), strict=True))
    return max(heights, key=heights.__getitem__)


def candidate_aggregator(attack_context: AttackContext) -> Callable[[Rows], Tensor]:
    """Return a function that tries candidate rows on the rule, and returns its aggregate [d]. No memory changes.

    A rule that uses loss gradients gets those of the first candidate for all others, in the same order. A search would
    otherwise take many times as long as the clients' training.
    """
    context = attack_context.context
    gradients: list[Tensor] = []

    def reuse_gradient(calls: Iterator[int], update: Tensor) -> Tensor:
        assert context.loss_gradient is not None
        call = next(calls)
        if call == len(gradients):
            gradients.append(context.loss_gradient(update))
        return gradients[call]

    def aggregate(rows: Rows) -> Tensor:
        trial = replace(context, loss_gradient=partial(reuse_gradient, count())) if context.loss_gradient else context
        return aggregate_by_rule(attack_context.rule, rows, attack_context.weights, trial).aggregate

    return aggregate


def maximum(function: Callable[[float], float]) -> float:
    """Return the argmax of `function` by a grid search, refined by golden sections.

    >>> round(maximum(lambda strength: -abs(strength - 3)), 1)
    3.0
    """
    heights: dict[float, float] = {}
    for strengths in _strengths_to_try(heights):
        heights.update({strength: function(strength) for strength in strengths})
    return max(heights, key=heights.__getitem__)


def _strengths_to_try(heights: Mapping[float, float]) -> Iterator[list[float]]:
    """Yield the grid, and then the golden sections. The caller adds each batch to `heights` before the next."""
    logs = np.linspace(log(LEAST), log(MOST), POINTS).tolist()
    yield [exp(place) for place in logs]
    best = int(np.argmax([heights[exp(place)] for place in logs]))
    low, high = logs[max(best - 1, 0)], logs[min(best + 1, POINTS - 1)]
    golden = (sqrt(5) - 1) / 2
    left, right = high - golden * (high - low), low + golden * (high - low)
    yield [exp(left), exp(right)]
    for _ in range(CUTS - 2):
        if heights[exp(left)] >= heights[exp(right)]:
            high, right = right, left
            left = high - golden * (high - low)
            yield [exp(left)]
        else:
            low, left = left, right
            right = low + golden * (high - low)
            yield [exp(right)]
