"""Adapts a loss or metric to the form of a model's outputs."""

from collections.abc import Callable
from functools import partial
from typing import cast

import torch
from torch import Tensor

from fedgen.contracts.outputs import OutputForm
from fedgen.contracts.targets import IGNORED
from fedgen.errors import SettingError
from fedgen.evaluation.losses import binary_cross_entropy, cross_entropy, one_logit_cross_entropy, tokens_of
from fedgen.evaluation.measure import Adapted, Measure, declared_traits, is_mean
from fedgen.evaluation.metrics import accuracy, token_accuracy
from fedgen.evaluation.torch_losses import LEAST_WEIGHT

PerSample = Callable[[Tensor, Tensor], Tensor]


def adapted(measure: PerSample, form: OutputForm, always: bool = False) -> PerSample:
    """Return a loss or metric for outputs of this form. One that does not declare `takes_logits` stays as it is.

    So does one whose outputs need no conversion, as engines recognise it, unless `always` asks to convert the targets.
    """
    if not declared_traits(measure).takes_logits:
        return measure
    converted = _converted(measure, form, always)
    return _without_unlabelled(converted) if form.targets.has_unlabelled else converted


def _converted(measure: PerSample, form: OutputForm, always: bool) -> PerSample:
    kind = form.targets.kind
    if measure is binary_cross_entropy and kind != "labels":
        if form.targets.classes != 2:
            raise SettingError(
                f"model.loss 'binary_cross_entropy' is made for labels or two classes, and the model has outputs for "
                f"{form.targets.classes} classes; choose cross_entropy"
            )
        measure = cross_entropy  # which is the same for two classes
    if measure is accuracy and kind == "tokens":
        measure = token_accuracy
    if form.is_plain and not always:
        return measure
    if measure is cross_entropy and (kind, form.binary, form.scale) == ("classes", True, "logits"):
        return one_logit_cross_entropy
    if kind != "masks" or not is_mean(measure):
        return with_call(measure, lambda outputs, y: measure(form.logits(outputs), form.flat_targets(y)))
    per_pixel = partial(_mean_over_pixels, measure, form)
    vars(per_pixel).update(vars(declared_traits(measure)), weigh=lambda y: tokens_of(form.flat_targets(y)))
    return per_pixel


def _without_unlabelled(measure: PerSample) -> PerSample:
    """Return a loss or metric of classes that leaves out the samples whose target is IGNORED."""
    if not is_mean(measure):
        return _OfLabelled(cast(Measure, measure))

    def call(outputs: Tensor, y: Tensor) -> Tensor:
        return measure(outputs, y.clamp_min(0)) * (y != IGNORED)

    def weigh(y: Tensor) -> Tensor:
        return (y != IGNORED).float().clamp_min(LEAST_WEIGHT)

    vars(call).update(vars(declared_traits(measure)), weigh=weigh, weigh_batch=weigh)
    return call


class _OfLabelled(Adapted):
    """A `Measure` of the samples that have a class. The values of the others are -inf until they are reduced."""

    def __init__(self, inner: Measure) -> None:
        super().__init__(inner, cast(PerSample, inner))

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        values = super().__call__(outputs, targets.clamp_min(0)).double()
        return values.masked_fill((targets == IGNORED).view(-1, *[1] * (values.dim() - 1)), -torch.inf)

    def finish(self, values: Tensor) -> Tensor | float:
        labelled = self._labelled(values)
        return super().finish(labelled) if len(labelled) else torch.nan

    def tally(self, values: Tensor) -> Tensor | None:
        return super().tally(self._labelled(values))

    @staticmethod
    def _labelled(values: Tensor) -> Tensor:
        return values[~values.isneginf().reshape(len(values), -1).all(1)]


def with_targets(measure: PerSample, convert: Callable[[Tensor], Tensor]) -> PerSample:
    """Return a loss or metric that converts its targets first."""
    converted = with_call(measure, lambda outputs, y: measure(outputs, convert(y)))
    for name in ("weigh", "weigh_batch"):
        if weigh := getattr(measure, name, None):
            vars(converted)[name] = lambda y, weigh=weigh: weigh(convert(y))
    return converted


def without_padding(measure: PerSample, padding: int | None) -> PerSample:
    """Return a loss or metric that also leaves out this target. Only the built-in ones know IGNORED."""
    if padding in (None, IGNORED) or not declared_traits(measure).takes_logits:
        return measure
    return with_targets(measure, lambda y: y.masked_fill(y == padding, IGNORED))


def with_call(measure: object, call: PerSample) -> PerSample:
    """Give a new function the traits of a loss or metric."""
    if isinstance(measure, Measure):
        return Adapted(measure, call)
    vars(call).update(vars(declared_traits(measure)), weigh_batch=getattr(measure, "weigh_batch", None))
    return call


def _mean_over_pixels(measure: PerSample, form: OutputForm, outputs: Tensor, y: Tensor) -> Tensor:
    y = form.flat_targets(y)
    counted = y != IGNORED
    return (measure(form.logits(outputs), y.where(counted, 0)) * counted).sum(-1) / counted.sum(-1).clamp_min(1)
