"""Comparative gradient elimination (CGE): drops the updates with the largest norms."""

from dataclasses import dataclass

import numpy as np

from fedgen.aggregation.base import GramRule, Weighing, equal_shares
from fedgen.basics.classification import Classification
from fedgen.contracts import Context
from fedgen.parameters import Array
from fedgen.registry import register


@register("rule", "cge")
@dataclass(frozen=True, kw_only=True)
class ComparativeElimination(GramRule):
    """Comparative gradient elimination: mean of the n - f updates of smallest norm. Weights are ignored.

    aggregate = mean of the n - f rows with the least |g_i|;  n >= 2 f + 1

    >>> ComparativeElimination()([[1.0], [-2.0], [3.0], [1e9]], f=1).aggregate.round(decimals=3).tolist()
    [0.667]

    Source: N. Gupta, S. Liu, N. Vaidya, Byzantine fault-tolerant distributed machine learning using stochastic gradient
    descent (SGD) and norm-based comparative gradient elimination (CGE), arXiv 2008.04699 (2021), section 3; the mean,
    where they have the sum.
    """

    display_name = "CGE"
    without_f = "mean"
    classification = Classification("robust")

    def weigh(self, gram: Array, weights: Array, context: Context) -> Weighing:
        order = np.argsort(np.diagonal(gram), kind="stable")
        return Weighing(equal_shares(order[: len(gram) - context.f], len(gram)))
