"""Admission for `fedgen.aggregate`. Its limit is relative, as the scale of the updates is unknown outside a run."""

from dataclasses import dataclass, replace
from typing import ClassVar

import torch
from torch import Tensor

from fedgen.aggregation.admission import quorum
from fedgen.aggregation.base import RuleWrapper
from fedgen.aggregation.filtering import EXCLUDED
from fedgen.aggregation.running_statistics import apply_rule
from fedgen.contracts import Aggregation, Context, Rows, Rule
from fedgen.machine.device import on_host
from fedgen.parameters import Layout, Tensors
from fedgen.rows import Select

RELATIVE_LIMIT = 1e6
"""The factor by which a row may exceed the (f + 1)-th largest one. Beyond it, float64 loses the honest distances."""


def find_invalid(rule: Rule, rows: Tensor, layout: Layout | None, f: int) -> tuple[int, ...]:
    """Return the positions of the rows[n, d] that are not finite, or huge under a robust rule; none if more than f are.

    Parameters and statistics are measured separately, each by their largest magnitude, which cannot overflow.
    """
    if rows.dim() != 2 or not rows.is_floating_point() or f not in range(1, len(rows)):
        return ()  # the rule itself refuses malformed arguments
    parts = [rows] if layout is None else [rows[:, layout.parameters], rows[:, layout.statistics_slice]]
    is_invalid = torch.zeros(len(rows), dtype=torch.bool)
    for part in filter(torch.numel, parts):
        magnitudes = on_host(torch.maximum(part.amax(1), -part.amin(1)).detach()).double()
        is_invalid |= ~magnitudes.isfinite()
        if not rule.linear:
            honest_magnitude = float(magnitudes.sort(descending=True).values[int(f)])  # NaN sorts first
            is_invalid |= magnitudes > RELATIVE_LIMIT * (honest_magnitude or 1.0)
    positions = tuple(is_invalid.nonzero().flatten().tolist())
    return positions if len(positions) <= f else ()


@dataclass(frozen=True)
class WithoutRejected(RuleWrapper):
    """Applies a rule to all but the `rejected` rows. The others keep their numbers in its memory and its result.

    The `huge_count` finite ones count towards f. A row that is not finite may be an honest overflow, so it counts only
    if too few rows remain otherwise.
    """

    inner: Rule
    rejected: tuple[int, ...]
    huge_count: int
    merges_statistics: ClassVar[bool] = True

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        is_admitted = torch.ones(len(weights), dtype=torch.bool)
        is_admitted[list(self.rejected)] = False
        not_finite_count = len(self.rejected) - self.huge_count
        f = quorum(self.inner, context.f - self.huge_count, int(is_admitted.sum()), not_finite_count).f
        context = replace(context, clients=context.clients[is_admitted], f=f)
        result = apply_rule(self.inner, updates.map(Select(is_admitted)), weights[is_admitted], context)

        def expand(values: Tensor, fill: int = 0) -> Tensor:
            expanded = values.new_full((len(weights), *values.shape[1:]), fill)
            expanded[is_admitted.to(values.device)] = values
            return expanded

        def expand_diagnostics(by_row: Tensors) -> Tensors:
            return {name: expand(values, fill=int(name == EXCLUDED)) for name, values in by_row.items()}

        return result.for_rows(expand, expand_diagnostics)
