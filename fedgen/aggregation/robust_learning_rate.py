"""The robust learning rate, a defence against backdoors by a vote on the sign of every coordinate."""

from dataclasses import dataclass
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from fedgen.aggregation.base import BaseRule
from fedgen.basics.classification import Classification
from fedgen.contracts import Aggregation, Columns, Context, Rows
from fedgen.registry import register


@register("rule", "robust_lr")
@dataclass(frozen=True, kw_only=True)
class RobustLearningRate(BaseRule):
    """Robust learning rate (RLR): the mean, reversed in coordinates where too few signs agree. Weights are ignored.

    aggregate_j = mean_i g_ij if |sum_i sign(g_ij)| >= threshold, else -mean_i g_ij

    It does not bound the size of an update, so one attacker can move it arbitrarily far; combine it with the wrapper
    `clip` or `arc`. The paper weights the mean by sample counts, which attackers could inflate, and tunes the threshold
    above the number of attackers. The default is the smallest such value.

    >>> RobustLearningRate()([[1.0, 2.0], [2.0, 2.0], [3.0, -1.0]], f=1).aggregate.tolist()
    [2.0, -1.0]

    Source: M. S. Ozdayi, M. Kantarcioglu, Y. R. Gel, Defending against backdoors in federated learning with robust
    learning rate, arXiv 2007.03767 (2021).
    """

    threshold: Annotated[
        int | None, Field(ge=1, description="smallest margin of votes that keeps the sign (theta); default: f + 1")
    ] = None

    display_name = "RLR"
    classification = Classification("robust", free=("threshold",))
    impaired_by = ("sparse_updates",)

    def minimum(self, f: int) -> int:
        return max(2 * f + 1, self.threshold or 0)

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        return Aggregation(updates.map(Voted(self.threshold or context.f + 1)).collect()[0])


@dataclass(frozen=True)
class Voted:
    """Maps chunk[n, c] to its mean [1, c], negated where the signs add up to less than the threshold."""

    threshold: int

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        mean = chunk.mean(0, keepdim=True)
        return torch.where(chunk.sign().sum(0, dtype=torch.float32).abs() >= self.threshold, mean, -mean)
