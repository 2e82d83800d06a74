"""The coordinate-wise trimmed mean."""

from dataclasses import dataclass

from torch import Tensor

from fedgen.aggregation.base import BaseRule
from fedgen.aggregation.sorting import mean_of, reduce_sorted
from fedgen.basics.classification import Classification
from fedgen.contracts import Aggregation, Columns, Context, Rows
from fedgen.registry import register


@register("rule", "trimmed_mean")
@dataclass(frozen=True, kw_only=True)
class TrimmedMean(BaseRule):
    """Coordinate-wise mean without the f smallest and f largest values. Weights are ignored.

    aggregate_j = mean of g_(f+1)j .. g_(n-f)j, with g_(i)j the sorted rows[n, d] of column j; 2 f < n

    >>> TrimmedMean()([[1.0], [2.0], [4.0], [1e9]], f=1).aggregate.tolist()
    [3.0]

    Source: D. Yin et al., Byzantine-robust distributed learning: Towards optimal statistical rates, arXiv 1803.01498
    (2018), definition 2, with beta = f / n.
    """

    without_f = "mean"
    classification = Classification("robust")
    impaired_by = ("trimming_sparse_updates",)

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        return Aggregation(updates.map(Trim(context.f)).collect()[0])


@dataclass(frozen=True)
class Trim:
    """chunk[n, c] -> [1, c], the mean of what is left between the f smallest and the f largest."""

    f: int

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return reduce_sorted(chunk, range(self.f, len(chunk) - self.f), mean_of)
