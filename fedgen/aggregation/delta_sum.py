"""Delta-Sum: models before training are averaged, changes by training are summed."""

from dataclasses import dataclass
from functools import partial
from typing import Annotated, ClassVar

import numpy as np
from pydantic import Field
from torch import Tensor

from fedgen.aggregation.base import RuleWrapper
from fedgen.aggregation.running_statistics import apply_rule
from fedgen.basics.classification import Classification
from fedgen.basics.idle import NoEffect
from fedgen.contracts import Aggregation, BatchedMerge, Context, Inboxes, MergeResult, Rows, Rule
from fedgen.machine.device import to_device_of
from fedgen.parameters import Array, Layout
from fedgen.registry import register
from fedgen.settings.idle import ONLY_MERGES

DELTA = "delta"
"""The name of the appended columns that hold the last local update."""


def with_delta(layout: Layout) -> Layout:
    """Extend a layout by the last local update of its parameters.

    >>> with_delta(Layout({"weight": (2, 3)})).shapes
    {'weight': (2, 3), 'delta': (6,)}
    """
    return layout.extended(**{DELTA: (layout.parameters.stop,)})


@register("rule_wrapper", "delta_sum")
@dataclass(frozen=True, kw_only=True)
class DeltaSum(RuleWrapper):
    """Averages the peers' models before training and sums the changes that training made.

    B = M - D;  merged = (1 - share) B_own + share * A(B) + scale * (D_own + k A(D)),  A the inner rule over the k
    messages [M, D] of an inbox, so that k A(D) is their sum, or a robust one

    Averaging divides every step by the number of neighbours; summing does not.  The sum moves a model by
    scale * (k + 1) times what averaging would: many neighbours, many local steps or a high learning rate want a smaller
    scale.  Statistics are merged, not summed.  A message is twice as long.  Rows without
    deltas are left to the inner rule.

    Source: T. Goethals et al., Delta Sum Learning, arXiv 2512.01549 (2025), who raise the scale over time; here it is
    constant.
    """

    inner: Rule
    scale: Annotated[float, Field(gt=0, description="fraction of the summed updates that is applied")] = 0.25
    merges_statistics: ClassVar[bool] = True
    ignored_settings: ClassVar[tuple[NoEffect, ...]] = (ONLY_MERGES,)

    classification = Classification("robust", free=("scale",))

    @property
    def sends_change(self) -> bool:
        return True

    def batched(self) -> BatchedMerge | None:
        inner = self.inner.batched()
        return None if inner is None else BatchedMerge(inner.observe, partial(self._merge, inner))

    def _merge(self, inner: BatchedMerge, inboxes: Inboxes) -> MergeResult:
        mixed = inner.merge(inboxes)
        received = np.diff(inboxes.weights.indptr).astype(np.float64)
        self._sum(mixed.models, inboxes.own, received, inboxes.share, inboxes.layout)
        return mixed

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        inner = apply_rule(self.inner, updates, weights, context)
        if DELTA not in context.layout.shapes or context.share == 0:
            return inner
        own_model = context.reference[None]
        share = np.array([context.share])
        merged = own_model.add(inner.aggregate, alpha=context.share)
        self._sum(merged, own_model, np.array([float(len(weights))]), share, context.layout)
        return inner.with_aggregate((merged - own_model)[0] / context.share)

    def _sum(self, merged: Tensor, own_models: Tensor, received: Array, share: Array, layout: Layout) -> None:
        """Add the summed updates in place to merged[k, d] = own + share * (A - own), for received[k] messages."""
        if DELTA not in layout.shapes:
            return
        behind = layout.columns[DELTA][0]
        mixed, delta = merged[:, behind], own_models[:, behind]
        times = np.divide(received, share, out=np.zeros_like(share), where=share > 0)
        # A(D) = D + (mixed - D) / share, and what is wanted is D + received * A(D).
        of_own, of_mixed = (
            to_device_of(each[:, None], own_models).to(own_models.dtype) for each in (1 + received - times, times)
        )
        step = (self.scale * (of_own * delta + of_mixed * mixed)).sub_(mixed)
        step[to_device_of(received == 0, step)] = 0
        merged[:, : step.shape[1]].add_(step)
