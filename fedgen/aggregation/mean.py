"""The weighted mean, which is the rule of FedAvg."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
from torch import Tensor

from fedgen.aggregation.base import GramRule, Weighing
from fedgen.basics.classification import Classification
from fedgen.contracts import Aggregation, BatchedMerge, Context, Inboxes, MergeResult, Rows
from fedgen.custom.origin import is_custom
from fedgen.machine.device import to_device_of
from fedgen.network.topology.graph import by_row, weighted_sums, with_data
from fedgen.parameters import Array
from fedgen.registry import register
from fedgen.rows import Combine


@register("rule", "mean")
@dataclass(frozen=True, kw_only=True)
class Mean(GramRule):
    """Weighted mean of the updates (FedAvg); tolerates no Byzantine update.

    aggregate = sum_i w_i g_i / sum_i w_i, with w = weights[n], g = rows[n, d]

    >>> Mean()([[0.0, 0.0], [4.0, 8.0]], weights=[3, 1]).aggregate.tolist()
    [1.0, 2.0]

    Source: H. B. McMahan et al., Communication-efficient learning of deep networks from decentralized data,
    arXiv 1602.05629 (2017), algorithm 1.
    """

    linear: ClassVar[bool] = True

    classification = Classification("free")

    def minimum(self, f: int) -> int:
        return 1

    def weigh(self, gram: Array, weights: Array, context: Context) -> Weighing:
        return Weighing(weights / weights.sum())

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        if is_custom(self.weigh):
            return super().aggregate(updates, weights, context)
        coefficients = weights.double() / weights.double().sum()
        return Aggregation(updates.map(Combine(coefficients[None])).collect()[0], coefficients)

    def batched(self) -> BatchedMerge | None:
        return BatchedMerge(lambda models, layout: {}, self._merge)

    def _merge(self, inboxes: Inboxes) -> MergeResult:
        """Compute (1 - share) own + share * weights @ sent as a sparse product."""
        shares = inboxes.weights.data * by_row(inboxes.weights, inboxes.share)
        others = weighted_sums(with_data(inboxes.weights, shares.astype(np.float32)), inboxes.sent)
        kept = to_device_of(1 - inboxes.share, inboxes.own).to(inboxes.own.dtype)
        return MergeResult(others.addcmul_(inboxes.own, kept[:, None]))
