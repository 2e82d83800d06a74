"""The coordinate-wise median."""

from dataclasses import dataclass

from torch import Tensor

from fedgen.aggregation.base import BaseRule
from fedgen.aggregation.sorting import halfway, middle, reduce_sorted
from fedgen.basics.classification import Classification
from fedgen.contracts import Aggregation, Columns, Context, Rows
from fedgen.registry import register


@register("rule", "median")
@dataclass(frozen=True, kw_only=True)
class Median(BaseRule):
    """Coordinate-wise median; for an even count, the mean of the two middle values. Weights are ignored.

    aggregate_j = median_i g_ij, with g = rows[n, d]; f < n / 2

    >>> Median()([[1.0], [2.0], [4.0], [1e9]], f=1).aggregate.tolist()
    [3.0]

    Source: D. Yin et al., Byzantine-robust distributed learning: Towards optimal statistical rates, arXiv 1803.01498
    (2018), definition 1. The middle pair is averaged, where torch.median takes the lower one.
    """

    classification = Classification("robust")
    without_f = "same"
    impaired_by = ("sparse_updates",)

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        return Aggregation(updates.map(median).collect()[0])


def median(chunk: Tensor, columns: Columns) -> Tensor:
    return reduce_sorted(chunk, middle(len(chunk)), halfway)
