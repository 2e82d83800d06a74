"""Finds out before a run what the model's outputs are, and adapts its loss and metrics to them.

The *form* of the outputs is how their shape relates to the targets, and their *scale*, such as logits or probabilities.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from fedgen.basics.debugging import is_debugging
from fedgen.basics.notes import Note, Topic
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.outputs import OWN_LOSS, OutputForm, Scale, expected_outputs, form_of
from fedgen.custom.bugs import raise_if_bug
from fedgen.data.targets import as_given
from fedgen.errors import SettingError
from fedgen.evaluation.adapting import adapted, with_call, with_targets, without_padding
from fedgen.evaluation.losses import absolute_error, mean_squared_error
from fedgen.evaluation.measure import declared_traits
from fedgen.evaluation.outputs import scale_by_values, seems_bounded
from fedgen.evaluation.torch_losses import OF_CLASSES, TorchLoss
from fedgen.machine.generator import isolated_rng
from fedgen.models.model import Model, PerSample
from fedgen.settings.experiment import Experiment
from fedgen.settings.sections import ModelSection

AMPLIFICATION = 1000.0
"""The factor on the last layer's parameters that drives any unbounded output out of [0, 1]."""


def find_form(section: ModelSection, model: Model, dataset: Dataset, outputs: Tensor) -> OutputForm | None:
    """Interpret the outputs for the first samples. Return None if no loss or metric needs that and it is impossible."""
    if section.output_kind == "legacy":
        return None
    targets, target_shape = dataset.targets, dataset.y.shape[1:]
    form = form_of(targets, outputs.shape[1:], target_shape)
    if form is None:
        metrics = {f"model.metrics {name!r}": metric for name, metric in model.metrics.items()}
        for name, measure in {f"model.loss {section.loss_name!r}": model.loss, **metrics}.items():
            if declared_traits(measure).takes_logits:
                shape = ", ".join(map(str, ["b", *outputs.shape[1:]]))
                raise SettingError(
                    f"model.name {section.name!r} gives outputs [{shape}], and {name} needs "
                    f"{expected_outputs(targets, target_shape)}; change the last layer, or {OWN_LOSS}"
                )
        return None
    scale = _find_scale(model, form, dataset, outputs) if section.output_kind == "auto" else section.output_kind
    return form_of(targets, outputs.shape[1:], target_shape, scale)


def _find_scale(model: Model, form: OutputForm, dataset: Dataset, outputs: Tensor) -> Scale:
    if model.loss is mean_squared_error or model.loss is absolute_error:  # which pull an output towards 0 or 1
        is_imported = dataset.kind == "labels" and dataset.given_y is not None
        has_class_metric = any(declared_traits(metric).takes_logits for metric in model.metrics.values())
        has_signs = dataset.given_labels is not None and dataset.given_labels.values == (-1, 1)
        if has_class_metric and (form.binary or is_imported) and not has_signs:
            return "probabilities"
    scale = scale_by_values(form, outputs)
    if scale in ("logits", "log_probabilities"):
        return scale
    is_bounded = (
        seems_bounded(outputs) if is_debugging() else _stays_in_unit_interval(model, dataset.x[:2].to(model.device))
    )
    return "probabilities" if is_bounded else "logits"


def _stays_in_unit_interval(model: Model, x: Tensor) -> bool:
    """Test whether the outputs lie in [0, 1] for huge weights of either sign, in training and in evaluation."""
    values = []
    for sign, training in ((1, False), (-1, False), (1, True), (-1, True)):
        with model.trial_module() as module, isolated_rng(), torch.no_grad():
            last_layer = [parameter for name, parameter in module.named_parameters() if name in model.last_layer]
            for parameter in last_layer or module.parameters():  # model.trained may have replaced them
                parameter.data = sign * AMPLIFICATION * (parameter + 0.1)  # copies may share the old memory
            try:
                values.append(module.train(training)(x.clone()).flatten())
            except Exception:  # a module may work in one mode only
                raise_if_bug()
                continue
    outputs = torch.cat([torch.zeros(1, device=x.device), *values]).nan_to_num(0)
    return bool(outputs.min() >= 0 and 0 < outputs.max() <= 1 + 1e-6)


def with_form(section: ModelSection, model: Model, form: OutputForm | None, dataset: Dataset) -> Model:
    """Adapt the built-in loss and metrics to the outputs. Others get the targets as the user's data set gave them."""
    raw_y = dataset.given_y if dataset.is_converted else None
    padding = _padding(section, model.loss) if dataset.kind == "tokens" else None

    def adapt(measure: PerSample, form: OutputForm | None) -> PerSample:
        if declared_traits(measure).takes_logits:
            return without_padding(measure if form is None else adapted(measure, form), padding)
        if raw_y is None or (dataset.kind == "numbers" and is_built_in(measure)):
            return measure
        return with_targets(measure, partial(as_given, raw_y, labels=dataset.given_labels))

    def is_built_in(measure: PerSample) -> bool:
        return getattr(measure, "__module__", "").startswith("fedgen.evaluation.")

    # A built-in loss that stands in for one of torch gets the raw values, as that would.
    loss_form = replace(form, scale="logits") if form and ":" in section.loss_name else form
    loss = adapt(model.loss, loss_form)
    metrics = {name: adapt(metric, form) for name, metric in model.metrics.items()}
    labels = dataset.given_labels
    if raw_y is not None and form is not None and form.binary and dataset.raw_test is not None:
        model = model.replace(given_targets=partial(as_given, raw_y, labels=labels))
    elif raw_y is not None and labels is not None:
        # With one output per class, a loop gets class indices as [b], even if the data set has them as [b, 1].
        like = dataset.y[:0].clone() if dataset.kind == "classes" and not labels.values else raw_y
        model = model.replace(given_targets=partial(as_given, like, labels=labels))
    if loss is model.loss and metrics == model.metrics:
        return model
    return model.replace(loss=loss, metrics=metrics)


def _padding(section: ModelSection, loss: PerSample) -> int | None:
    if section.ignored_target == "auto" and isinstance(loss, TorchLoss) and loss.function in OF_CLASSES:
        return loss.ignore_index
    return section.ignored_target if isinstance(section.ignored_target, int) else None


def with_deferred_form(section: ModelSection, model: Model, dataset: Dataset) -> Model:
    """Adapt the loss and metrics like `with_form`, but to the first outputs that they get instead of a trial's."""
    adapted_measures: dict[str, PerSample] = {}

    def defer(name: str, measure: PerSample) -> PerSample:
        def call(outputs: Tensor, y: Tensor) -> Tensor:
            if not adapted_measures:
                adapted_measures.update(
                    with_form(section, model, find_form(section, model, dataset, outputs), dataset).measures
                )
            return adapted_measures[name](outputs, y)

        return with_call(measure, call) if declared_traits(model.measures[name]).takes_logits else measure

    assumed = with_form(section, model, OutputForm(dataset.targets), dataset)  # for the traits
    measures = {name: defer(name, measure) for name, measure in assumed.measures.items()}
    return model.replace(loss=measures.pop("loss"), metrics=measures)


def with_output_kind(experiment: Experiment, form: OutputForm | None) -> Experiment:
    """Resolve `model.output_kind`, so that the finding is stored with the run."""
    if form is None or form.targets.kind == "numbers" or experiment.model.output_kind != "auto":
        return experiment
    model = experiment.model.model_copy(update={"output_kind": form.scale})
    return experiment.model_copy(update={"model": model})


def output_notes(section: ModelSection, form: OutputForm | None) -> list[str]:
    """Return a note on outputs other than one logit per class or label."""
    if form is None or (form.scale == "logits" and (form.is_plain or form.targets.kind == "labels")):
        return []
    has_custom_loss = ":" in section.loss_name
    readers = "built-in metrics and predictions" if has_custom_loss else "the loss, metrics and predictions"
    text = f"model.name {section.name!r} gives {form.describe()} (model.output_kind); {readers} take that into account"
    if form.scale != "logits":
        text += ", without a second softmax or sigmoid"
    if has_custom_loss:
        text += f"; model.loss {section.loss_name!r} gets the outputs unchanged"
    return [Note(text, Topic.COMMON)]
