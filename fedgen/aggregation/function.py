"""A rule from a user's function of the updates."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from fedgen.aggregation.base import BaseRule
from fedgen.aggregation.own_callable import OwnCallable, adapt_class
from fedgen.contracts import Aggregation, Columns, Context, Rows
from fedgen.errors import FedgenError


class FunctionRule(BaseRule):
    """A rule from a function (updates[n, d], f) -> [d], which gets all rows in memory. Weights are ignored.

    >>> from fedgen import aggregate
    >>> aggregate([[0.0, 1.0], [2.0, 9.0], [4.0, 5.0]], lambda updates, f: updates.median(0).values, f=1).aggregate
    tensor([2., 5.], dtype=torch.float64)
    """

    def __init__(self, function: Any) -> None:
        optional = "f", "round", "shapes", "memory"
        self._function = OwnCallable("aggregation.rule", function, optional, "rule(updates, f)")

    def gathered_columns(self, slices: Sequence[Columns]) -> int:
        return int(slices[-1].stop)

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        matrix = updates.collect().clone()  # which the function may write to
        shapes = {name: torch.Size(shape) for name, shape in context.layout.shapes.items()}
        arguments = {"f": context.f, "round": context.round, "shapes": shapes}
        seed = context.streams.seed_for("rule.function", 0, context.round)
        aggregate, memory = self._function(matrix, arguments, context.memory, context.f, seed)
        if aggregate.shape != matrix.shape[1:] or aggregate.is_complex():
            raise FedgenError(
                f"{self._function.name} must return [{matrix.shape[1]}] numbers for updates "
                f"{list(matrix.shape)}; it returned {list(aggregate.shape)} of {aggregate.dtype}"
            )
        return Aggregation(aggregate.to(matrix.dtype), memory=memory)


def rule_of(member: Any) -> Any:
    """Adapt a class whose objects are only callable, such as one of ByzFL. Return anything else unchanged."""
    return adapt_class(FunctionRule, member, "aggregate")
