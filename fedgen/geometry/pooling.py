"""Pooling the statistics of participants, some of whom may be Byzantine."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain

import torch
from torch import Tensor

from fedgen.geometry.statistics import Scatter, Statistics, pooled


@dataclass(frozen=True)
class Pooled:
    """The pooled statistics, with each accepted position's means[C, d] (NaN if empty) and each refusal's reason."""

    statistics: Statistics
    means: dict[int, Tensor]
    refused: dict[int, str]


def plain_pooled(parts: Iterable[Statistics]) -> Pooled:
    """Pool all valid statistics, holding one at a time. Raises ValueError if none is valid."""
    means: dict[int, Tensor] = {}
    refused: dict[int, str] = {}

    def possible() -> Iterator[Statistics]:
        for place, part in enumerate(parts):
            if why := why_invalid(part):
                refused[place] = why
            else:
                means[place] = _means(part)
                yield part

    left = possible()
    first = next(left, None)
    if first is None:
        raise _none_left(refused)
    return Pooled(pooled(chain([first], left)), means, refused)


def _means(statistics: Statistics) -> Tensor:
    return torch.where((statistics.counts > 0)[:, None], statistics.means, torch.nan)


def _none_left(refused: Mapping[int, str]) -> ValueError:
    return ValueError(f"no participant's statistics can be those of samples: {next(iter(refused.values()), 'none')}")


def robust_pooled(parts: Sequence[Statistics], bound: float = 3.0, most: float = 3.0, by_class: bool = False) -> Pooled:
    """Pool the statistics with each participant's weight and embedding norms bounded by the medians.

    Invalid statistics (negative counts or variances, infinities) are rejected, and negative eigenvalues, which could
    cancel others, are removed. A class mean above `bound` times the median norm is clipped to the median, and likewise
    a variance above bound^2 times the median. Counts are capped at `most` times the median. Each participant counts
    once in these medians. `by_class` also compares the holders of each class (see `_bounded_by_class`).

    An attacker within these bounds shifts the pool by its bounded share. A median of the means would discard the rare
    classes that are the reason for pooling. Raises ValueError if no participant is left.

    >>> from fedgen.geometry.statistics import statistics_of
    >>> honest = [statistics_of([[1.0, shift], [1.0, -shift]], [0, 0], classes=1) for shift in (0.1, 0.2, 0.3)]
    >>> outlier = statistics_of([[100.0, 100.0]], [0], classes=1)
    >>> robust_pooled([outlier, *honest]).statistics.means.norm() < 1.1
    tensor(True)
    """
    left, refused = _possible(parts)
    left = {place: replace(part, scatters=tuple(map(_semidefinite, part.scatters))) for place, part in left.items()}
    length = _median(torch.tensor([_median(part.means.norm(dim=1)) for part in left.values()], dtype=torch.float64))
    variance = _median(torch.tensor([_median(_variances(part)) for part in left.values()], dtype=torch.float64))
    limit = most * _median(torch.stack([part.counts.sum() for part in left.values()]))
    bounded = {place: _clip_statistics(part, bound, length, variance, limit) for place, part in left.items()}
    if by_class:
        bounded = dict(zip(bounded, _bounded_by_class([*bounded.values()]), strict=True))
    return Pooled(pooled(bounded.values()), {place: _means(part) for place, part in bounded.items()}, refused)


def _possible(parts: Sequence[Statistics]) -> tuple[dict[int, Statistics], dict[int, str]]:
    refused = {place: why for place, each in enumerate(parts) if (why := why_invalid(each))}
    left = {place: each for place, each in enumerate(parts) if place not in refused}
    if not left:
        raise _none_left(refused)
    return left, refused


def _clip_statistics(statistics: Statistics, bound: float, length: float, variance: float, limit: float) -> Statistics:
    lengths = statistics.means.norm(dim=1)
    variances = _variances(statistics)
    shorter = torch.where(lengths > bound * length, length / lengths, 1.0)
    smaller = torch.where(variances > bound**2 * variance, variance / variances, 1.0)
    share = min(1.0, limit / max(float(statistics.counts.sum()), 1.0))
    pairs = zip(statistics.scatters, smaller.tolist(), strict=True)
    scatters = tuple(each.scaled(share * factor) for each, factor in pairs)
    return Statistics(share * statistics.counts, shorter[:, None] * statistics.means, scatters)


def _semidefinite(scatter: Scatter) -> Scatter:
    """Return the scatter without negative eigenvalues. Only then does its trace bound all of its entries."""
    matrix = scatter.matrix
    if matrix is None or not matrix.any():
        return scatter
    rounding = 1e-9 * matrix.trace().abs() * torch.eye(len(matrix), dtype=matrix.dtype)
    if not torch.linalg.cholesky_ex(matrix + rounding).info:
        return scatter
    values, axes = torch.linalg.eigh(matrix.nan_to_num(0, 0, 0))
    return replace(scatter, matrix=axes * values.clamp_min(0) @ axes.mT)


def _bounded_by_class(parts: Sequence[Statistics]) -> list[Statistics]:
    """Limit each class's count, variance and distance from the median mean to twice the median over its holders.

    This bounds the error by the honest spread in every class in which honest holders have most of the votes. A
    participant that claims more classes than the median participant gets a smaller vote in each. Otherwise, under label
    skew, a few attackers would be the majority in all classes at once.
    """
    counts, means = torch.stack([part.counts for part in parts]), torch.stack([part.means for part in parts])
    variances = torch.stack([_variances(part) for part in parts])
    has_class = counts > 0
    claimed = has_class.sum(1, keepdim=True).double()
    votes = (_median(claimed) / claimed.clamp_min(1)).clamp_max(1)

    def factors(values: Tensor, has_class: Tensor) -> Tensor:
        limit = 2 * _weighted_median(values, votes * has_class)
        return torch.where(values > limit, limit / values, 1.0)

    centres = torch.stack(
        [_weighted_median(means[:, c], votes * has_class[:, c, None]) for c in range(has_class.shape[1])]
    )
    nearer = factors((means - centres).norm(dim=2), has_class)
    means = torch.where(has_class[..., None], centres + nearer[..., None] * (means - centres), 0.0)
    fewer = counts * factors(counts, has_class)
    before, after = (each.sum(1, keepdim=True) if parts[0].shared else each for each in (counts, fewer))
    smaller = factors(variances, before > 0) * torch.where(before > 0, after / before, 0.0)
    return [
        Statistics(count, mean, tuple(map(Scatter.scaled, part.scatters, factor.tolist())))
        for part, count, mean, factor in zip(parts, fewer, means, smaller, strict=True)
    ]


def _weighted_median(values: Tensor, votes: Tensor) -> Tensor:
    """Return the median [m] of each column of values[n, m], weighted by votes[n, m] or [n, 1]; 0 without any vote.

    >>> _weighted_median(torch.tensor([[1.0, 1.0], [3.0, 3.0]]), torch.tensor([[1.0, 1.0], [1.0, 0.5]])).tolist()
    [2.0, 1.0]
    """
    ordered, order = values.sort(0)
    reached = votes.expand_as(values).gather(0, order).double().cumsum(0)
    half = reached[-1] / 2
    ends = [ordered.gather(0, (reached < half * tie).sum(0, keepdim=True))[0] for tie in (1 - 1e-9, 1 + 1e-9)]
    return torch.where(half > 0, (ends[0] + ends[1]) / 2, 0.0)


def _variances(statistics: Statistics) -> Tensor:
    """Return the mean squared distance from the mean, float64[C], or [1] for a shared scatter."""
    counts = statistics.counts.sum()[None] if statistics.shared else statistics.counts
    return _traces(statistics) / counts.clamp_min(1)


def _traces(statistics: Statistics) -> Tensor:
    return torch.tensor([scatter.trace for scatter in statistics.scatters], dtype=torch.float64)


def _median(values: Tensor) -> float:
    """Return the median of the positive values; empty and singleton classes carry no information."""
    positive = values[values > 0]
    return float(positive.median()) if len(positive) else 0.0


def possible_classes(statistics: Statistics) -> Statistics:
    """Drop the classes with invalid statistics, which a sum with a Byzantine term may have."""
    traces = _traces(statistics)
    spread = traces.isfinite() & (traces >= 0)
    possible = (statistics.counts >= 0) & statistics.means.isfinite().all(1) & spread
    if statistics.shared and not bool(spread):
        empty = torch.zeros(0, statistics.features, dtype=torch.float64)
        statistics = replace(statistics, scatters=(Scatter(empty),))
    return statistics if bool(possible.all()) else statistics.only(possible)


def why_invalid(statistics: Statistics) -> str:
    traces = _traces(statistics)
    if not bool(torch.isfinite(statistics.means).all() and torch.isfinite(traces).all()):
        return "statistics are not finite"
    if bool((statistics.counts < 0).any()):
        return "a class has fewer than 0 samples"
    scale = (statistics.counts * statistics.means.square().sum(1)).sum() + traces.abs().sum()
    if bool((traces < -1e-6 * scale).any()):
        return "a class has a negative variance"
    return ""
