"""Variance correction, which undoes the shrinking of weights by averaging in gossip."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from math import log1p, prod
from typing import Annotated, ClassVar, Literal

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.aggregation.base import RuleWrapper
from fedgen.aggregation.running_statistics import apply_rule, statistics_to_merge, total_variances
from fedgen.basics.classification import Classification
from fedgen.basics.idle import NoEffect
from fedgen.contracts import Aggregation, BatchedMerge, Columns, Context, Diagnostics, Inboxes, MergeResult, Rows, Rule
from fedgen.machine.device import HOST, beside, on_host
from fedgen.parameters import Array, Layout, Tensors
from fedgen.registry import register
from fedgen.rows import inside
from fedgen.settings.idle import ONLY_MERGES, unless
from fedgen.topology.graph import Matrix, weighted_sums


def variances(models: Tensor, layout: Layout) -> Array:
    """Return float64[k, t], the population variance of the t weight tensors of models[k, d]; inf on overflow."""
    if models.device != HOST and layout.weights:  # on a GPU, copy to the host only once
        parts = [models[:, layout.columns[name][0]] for name in layout.weights]
        means = torch.stack([part.mean(1) for part in parts], dim=1).double()
        squares = torch.stack([part.square().mean(1) for part in parts], dim=1).double()
        return np.asarray(on_host((squares - means.square()).clamp_min(0)).numpy())
    rows = on_host(models).numpy()
    measured = np.empty((len(models), len(layout.weights)))
    with np.errstate(all="ignore"):
        for place, name in enumerate(layout.weights):
            part = rows[:, layout.columns[name][0]]
            mean = (part @ np.ones(part.shape[1], part.dtype)).astype(np.float64) / part.shape[1]
            measured[:, place] = np.vecdot(part, part).astype(np.float64) / part.shape[1] - mean**2
    return np.maximum(measured, 0)


def rescale(models: Tensor, factors: Array, layout: Layout) -> None:
    """v <- (v - mean(v)) * factor + mean(v) for every weight of models[k, d], in place; factors[k, t]."""
    for place, name in enumerate(layout.weights):
        factor = factors[:, place]
        if (factor == 1).all():
            continue
        part = models[:, layout.columns[name][0]]
        scale = beside(factor, part).to(part.dtype)[:, None]
        part.mul_(scale).add_(part.mean(1, keepdim=True).div(scale).mul_(1 - scale))


@dataclass(frozen=True)
class RowMoments:
    """Maps chunk[n, c] to float64[n, 2 t], the sums and squares of the weight tensors of reference[d] + rows."""

    reference: Tensor
    layout: Layout

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        values = chunk.double() + self.reference[columns].double()
        parts = [inside(self.layout.columns[name][0], columns) for name in self.layout.weights]
        sums = [values[:, part].sum(1) for part in parts]
        squares = [values[:, part].square().sum(1) for part in parts]
        return torch.stack([*sums, *squares], dim=1) if parts else values[:, :0]

    def variances(self, updates: Rows) -> Array:
        """Return the variances float64[n, t] of reference + rows, without gathering the rows."""
        sizes = np.array([prod(self.layout.shapes[name]) for name in self.layout.weights])
        parts = on_host(updates.map(self).collect()).numpy()
        moments = parts.reshape(len(parts), parts.shape[1] // max(1, 2 * len(sizes)), 2, len(sizes)).sum(1) / sizes
        measured: Array = np.maximum(moments[:, 1] - moments[:, 0] ** 2, 0)
        return measured


def mix_running_variances(
    mixed: Tensor, own_models: Tensor, sent: Tensor, weights: Matrix, share: Array, layout: Layout
) -> None:
    """Correct the running variances of mixed[k, d] in place: var = E[var_j] + E[mean_j^2] - E[mean_j]^2.

    E gives own_models[k, d] the weight 1 - share[k], and sent[N, d] the weights share * weights.
    """
    own_share, sent_share = (beside(part[:, None], mixed) for part in (1 - share, share))
    for variance, mean in layout.running.items():
        place, about = layout.columns[variance][0], layout.columns[mean][0]
        squares = [rows[:, about].double().square() for rows in (own_models, sent)]
        seconds = own_share * squares[0] + sent_share * weighted_sums(weights, squares[1])
        between = seconds - mixed[:, about].double().square()
        mixed[:, place].add_(between.clamp_min(0).to(mixed.dtype))


DRIFT, VARIANCE, FACTOR = "drift", "variance", "factor"


@register("rule_wrapper", "variance_correction")
@dataclass(frozen=True, kw_only=True)
class VarianceCorrection(RuleWrapper):
    """Rescales every weight tensor of a merged model to restore the variance that averaging removed.

    M = own + share * aggregate of the inner rule;  per tensor: v <- (v - mean(v)) * factor + mean(v),
    factor = sqrt(target / Var(M)), variances over the whole tensor;  biases stay as they are

    policy "paper": target = mean of the received models' variances, at every merge; under a robust rule, their median.

    policy "auto": target = median of the variances of received and own models, at most `limit` times away from the own
    one, so that no minority of Byzantine peers sets it.  Tensors that a normalisation follows are left alone.  A factor
    is skipped while the product of those skipped stays within 1 +- `tolerance`; then all of them are applied at once.
    Running variances follow the law of total variance.

    Source: Y. Tian et al., Vanishing variance problem in fully decentralized neural-network systems, arXiv 2404.04616
    (2024), algorithm 3. The policy "auto" is fedgen's own.
    """

    ignored_settings: ClassVar[tuple[NoEffect, ...]] = (
        unless("policy", "auto", "tolerance", "limit", "norms_by_name"),
        ONLY_MERGES,
    )
    inner: Rule
    policy: Annotated[
        Literal["auto", "paper"], Field(description="auto: correct only where it helps; otherwise as in the paper")
    ] = "auto"
    tolerance: Annotated[
        float, Field(ge=0, lt=1, description="auto: relative change of scale that is left uncorrected")
    ] = 0.02
    limit: Annotated[
        float, Field(gt=1, description="auto: maximum ratio of the target variance to the merged variance")
    ] = 4.0
    norms_by_name: Annotated[
        bool, Field(description="auto: also find normalised layers by their names, such as conv1 before bn1")
    ] = True
    merges_statistics: ClassVar[bool] = True

    classification = Classification("robust", free=("policy", "tolerance", "limit", "norms_by_name"))

    @property
    def uses_model(self) -> bool:
        return self.policy == "auto" or self.inner.uses_model

    def batched(self) -> BatchedMerge | None:
        inner = self.inner.batched()
        if inner is None:
            return None

        def observe(models: Tensor, layout: Layout) -> Tensors:
            return {**inner.observe(models, layout), VARIANCE: torch.from_numpy(variances(models, layout))}

        return BatchedMerge(observe, partial(self._merge, inner))

    def _merge(self, inner: BatchedMerge, inboxes: Inboxes) -> MergeResult:
        mixed = inner.merge(inboxes)
        layout, weights = inboxes.layout, inboxes.weights
        own_variances = inboxes.own_seen[VARIANCE].numpy()
        sent = inboxes.seen[VARIANCE].numpy()
        drift = _drift(inboxes.memory, own_variances)
        targets = np.empty_like(own_variances)
        for places, senders in _inboxes_by_size(weights):
            targets[places] = self._target(sent[senders], own_variances[places])
        correction = self._correct(mixed.models, own_variances, targets, drift, layout)
        if self.policy == "auto" and layout.running:
            mix_running_variances(mixed.models, inboxes.own, inboxes.sent, weights, inboxes.share, layout)
        memory = {**mixed.memory, DRIFT: correction.pop(DRIFT)}
        return MergeResult(mixed.models, memory, mixed.diagnostics | Diagnostics(by_weight=correction))

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        inner = apply_rule(self.inner, updates, weights, context)
        if context.share == 0:
            return inner
        reference = context.reference[None]
        layout = context.layout
        model = reference.add(inner.aggregate, alpha=context.share)
        received = RowMoments(context.reference, layout).variances(updates)
        if self.policy == "paper" and context.robust and not self.inner.linear:
            received = np.median(received, axis=0, keepdims=True)
        own = variances(reference, layout)
        memory = {name: value[None] for name, value in context.memory.items() if name == DRIFT}
        correction = self._correct(model, own, self._target(received[None], own), _drift(memory, own), layout)
        if self.policy == "auto" and layout.running:
            own_statistics = context.reference[layout.statistics_slice]
            changes, shares = statistics_to_merge(self.inner, updates, inner, context)
            sent = changes + own_statistics
            total_variances(
                model[0, layout.statistics_slice], own_statistics, sent, shares, context.share, layout.of_statistics
            )
        first = {name: value[0] for name, value in correction.items()}
        return replace(
            inner.with_aggregate((model - reference)[0] / context.share),
            memory={**inner.memory, DRIFT: first.pop(DRIFT)},
            diagnostics=inner.diagnostics | Diagnostics(by_weight=first),
        )

    def _target(self, received: Array, own_variances: Array) -> Array:
        """Return the target variances [k, t], given received[k, n, t] and own_variances[k, t]."""
        if received.shape[1] == 0:
            return own_variances
        if self.policy == "paper":
            mean: Array = received.mean(1)
            return mean
        middle: Array = np.median(np.concatenate([received, own_variances[:, None]], axis=1), axis=1)
        return middle.clip(own_variances / self.limit, own_variances * self.limit)

    def _correct(self, models: Tensor, own: Array, target: Array, drift: Array, layout: Layout) -> Tensors:
        """Rescale models[k, d] in place; returns the factors and the drift that is left, both [k, t]."""
        before = variances(models, layout)
        # A constant tensor is left alone.
        alive = np.isfinite(before) & np.isfinite(target) & (before > 1e-12 * target) & (target > 0)
        ratio = np.divide(target, before, out=np.ones_like(before), where=alive)
        pending = 0.5 * np.log(ratio)
        if self.policy == "auto":
            pending += drift
            scale_free = layout.scale_free if self.norms_by_name else layout.scale_free - layout.scale_free_by_name
            pending[:, [name in scale_free for name in layout.weights]] = 0
        skipped = np.abs(pending) <= (log1p(self.tolerance) if self.policy == "auto" else 0)
        factor = np.where(skipped, 1.0, np.exp(pending))
        rescale(models, factor, layout)
        return {FACTOR: torch.from_numpy(factor), DRIFT: torch.from_numpy(np.where(skipped, pending, 0.0))}


def _drift(memory: Tensors, like: Array) -> Array:
    return on_host(memory[DRIFT]).numpy() if DRIFT in memory else np.zeros_like(like)


def _inboxes_by_size(weights: Matrix) -> list[tuple[Array, Array]]:
    """Group the inboxes of csr weights[k, N] by size n, as (indices int64[j], senders int64[j, n])."""
    sizes = np.diff(weights.indptr)
    groups = []
    for size in np.unique(sizes):
        places = np.flatnonzero(sizes == size)
        groups.append((places, weights.indices[weights.indptr[places][:, None] + np.arange(size)]))
    return groups
