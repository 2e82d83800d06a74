"""Means of the values nearest to a centre: MeaMed around the median, Phocas around the trimmed mean."""

from collections.abc import Sequence
from dataclasses import dataclass

from torch import Tensor

from fedgen.aggregation.base import BaseRule
from fedgen.aggregation.sorting import halfway, mean_of, middle, nearest_mean, reduce_sorted
from fedgen.basics.arrays import Array
from fedgen.basics.classification import Classification
from fedgen.contracts import Aggregation, Columns, Context, Rows
from fedgen.registry import register


@register("rule", "meamed")
@dataclass(frozen=True, kw_only=True)
class MeaMed(BaseRule):
    """Mean of the n - f values of every coordinate that are nearest to its median. Weights are ignored.

    aggregate_j = mean of the n - f values g_ij with the least |g_ij - median_i g_ij|;  n >= 2 f + 1

    >>> MeaMed()([[1.0], [2.0], [3.0], [4.0], [1e9]], f=1).aggregate.tolist()
    [2.5]

    Source: C. Xie, O. Koyejo, I. Gupta, Generalized Byzantine-tolerant SGD, arXiv 1802.10116 (2018), definition 7
    ("mean around median").
    """

    display_name = "MeaMed"
    without_f = "mean"
    classification = Classification("robust")
    impaired_by = ("trimming_sparse_updates",)

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        return Aggregation(updates.map(AroundMedian(context.f)).collect()[0])


@register("rule", "phocas")
@dataclass(frozen=True, kw_only=True)
class Phocas(BaseRule):
    """Mean of the n - f values of every coordinate nearest to its trimmed mean. Weights are ignored.

    aggregate_j = mean of the n - f values g_ij with the least |g_ij - trimmed mean_i g_ij|;  n >= 2 f + 1

    >>> Phocas()([[1.0], [2.0], [3.0], [4.0], [1e9]], f=1).aggregate.tolist()
    [2.5]

    Source: C. Xie, O. Koyejo, I. Gupta, Phocas: Dimensional Byzantine-resilient stochastic gradient descent,
    arXiv 1805.09682 (2018), definition 3.
    """

    display_name = "Phocas"
    without_f = "mean"
    classification = Classification("robust")
    impaired_by = ("trimming_sparse_updates",)

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        return Aggregation(updates.map(AroundTrimmedMean(context.f)).collect()[0])


@dataclass(frozen=True)
class AroundMedian:
    """chunk[n, c] -> [1, c]: the mean of all but the `dropped` values farthest from the median."""

    dropped: int

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        def summary[Line: (Array, Tensor)](lines: Sequence[Line]) -> Line:
            inner = middle(len(lines))
            return nearest_mean(lines, halfway(lines[inner.start : inner.stop]), len(lines) - self.dropped)

        return reduce_sorted(chunk, range(len(chunk)), summary)


@dataclass(frozen=True)
class AroundTrimmedMean:
    """chunk[n, c] -> [1, c]: the mean of all but the f values farthest from the mean without f at either end."""

    f: int

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        def summary[Line: (Array, Tensor)](lines: Sequence[Line]) -> Line:
            centre = mean_of(lines[self.f : len(lines) - self.f])
            return nearest_mean(lines, centre, len(lines) - self.f)

        return reduce_sorted(chunk, range(len(chunk)), summary)
