"""Adapts a loss or metric to the form of a model's outputs."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from torch import Tensor

from fedgen.contracts.outputs import OutputForm
from fedgen.contracts.targets import IGNORED
from fedgen.errors import SettingError
from fedgen.evaluation.losses import binary_cross_entropy, cross_entropy, one_logit_cross_entropy, tokens_of
from fedgen.evaluation.measure import Adapted, Measure, declared_traits, is_mean

PerSample = Callable[[Tensor, Tensor], Tensor]


def adapted(measure: PerSample, form: OutputForm, always: bool = False) -> PerSample:
    """Return a loss or metric for outputs of this form. One that does not declare `takes_logits` stays as it is.

    So does one whose outputs need no conversion, as engines recognise it, unless `always` asks to convert the targets.
    """
    if not declared_traits(measure).takes_logits:
        return measure
    kind = form.targets.kind
    if measure is binary_cross_entropy and kind != "labels":
        if form.targets.classes != 2:
            raise SettingError(
                f"model.loss 'binary_cross_entropy' is made for labels or two classes, and the targets of the data are "
                f"{form.targets.classes} classes; choose cross_entropy"
            )
        measure = cross_entropy  # which is the same for two classes
    if form.is_plain and not always:
        return measure
    if measure is cross_entropy and (kind, form.binary, form.scale) == ("classes", True, "logits"):
        return one_logit_cross_entropy
    if kind != "masks" or not is_mean(measure):
        return with_call(measure, lambda outputs, y: measure(form.logits(outputs), form.flat_targets(y)))
    per_pixel = partial(_mean_over_pixels, measure, form)
    vars(per_pixel).update(vars(declared_traits(measure)), weigh=lambda y: tokens_of(form.flat_targets(y)))
    return per_pixel


def with_targets(measure: PerSample, convert: Callable[[Tensor], Tensor]) -> PerSample:
    """Return a loss or metric that converts its targets first."""
    converted = with_call(measure, lambda outputs, y: measure(outputs, convert(y)))
    for name in ("weigh", "weigh_batch"):
        if weigh := getattr(measure, name, None):
            vars(converted)[name] = lambda y, weigh=weigh: weigh(convert(y))
    return converted


def with_call(measure: object, call: PerSample) -> PerSample:
    """Give a new function the traits of a loss or metric."""
    if isinstance(measure, Measure):
        return Adapted(measure, call)
    vars(call).update(vars(declared_traits(measure)))
    return call


def _mean_over_pixels(measure: PerSample, form: OutputForm, outputs: Tensor, y: Tensor) -> Tensor:
    y = form.flat_targets(y)
    counted = y != IGNORED
    return (measure(form.logits(outputs), y.where(counted, 0)) * counted).sum(-1) / counted.sum(-1).clamp_min(1)
