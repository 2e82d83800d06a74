"""Coordinate-wise majority vote on signs, as in signSGD."""

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field
from torch import Tensor

from fedgen.aggregation.base import BaseRule
from fedgen.basics.classification import Classification
from fedgen.contracts import Aggregation, Columns, Context, Rows
from fedgen.registry import register


@register("rule", "sign_majority")
@dataclass(frozen=True, kw_only=True)
class SignMajority(BaseRule):
    """Majority vote (signSGD): moves every coordinate by one step in the majority's sign. Weights are ignored.

    aggregate_j = s * sign(sum_i sign(g_ij)), s = `step`, or median_i |g_i| / sqrt(d), with which the aggregate is as
    long as the median row;  f < n / 2

    >>> SignMajority(step=0.5)([[1.0, -3.0], [2.0, 9.0], [-1e9, -1.0]], f=1).aggregate.tolist()
    [0.5, -0.5]

    Source: J. Bernstein et al., signSGD with majority vote is communication efficient and fault tolerant,
    arXiv 1810.05291 (2019), algorithm 1, whose step is a number.
    """

    step: Annotated[
        float | None, Field(gt=0, description="step size per coordinate; default: derived from the median update")
    ] = None

    classification = Classification("robust", free=("step",))

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        step = (
            self.step if self.step is not None else float(updates.norms().quantile(0.5)) / max(updates.size, 1) ** 0.5
        )
        return Aggregation(updates.map(Majority(step)).collect()[0])


@dataclass(frozen=True)
class Majority:
    step: float

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return chunk.sign().sum(0, keepdim=True).sign() * self.step
