"""Adapts the *measures* of a model, which are its loss and its metrics, to its outputs and to the user's targets.

Two conversions may be needed:

- Built-in measures of classes take logits. Outputs of another *form*, such as probabilities, are converted for them.
- fedgen may have converted the targets when it read them, as from float32[b, 1] of -1 and 1 to int64[b] of 0 and 1.
  Custom code gets the *given* targets back. `dataset.given_y` is an empty tensor with their dtype and shape, and
  `dataset.given_labels` has their values.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from torch import Tensor

from fedgen.contracts.dataset import Dataset
from fedgen.contracts.outputs import OutputForm
from fedgen.custom.origin import names_custom_code
from fedgen.data.targets import as_given
from fedgen.evaluation.adapting import adapted, with_call, with_targets, without_padding
from fedgen.evaluation.measure import declared_traits
from fedgen.evaluation.torch_losses import CROSS_ENTROPY_LOSSES, TorchLoss
from fedgen.federation.output_trial import (
    find_form,
)
from fedgen.models.model import Model, PerSample
from fedgen.settings.sections import ModelSection


def adapt_measures(section: ModelSection, model: Model, form: OutputForm | None, dataset: Dataset) -> Model:
    """Return the model with a loss and metrics that take outputs of this form, and the targets of this data set."""
    padding = _find_padding(section, model.loss) if dataset.kind == "tokens" else None
    loss = _adapt_measure(model.loss, _form_for_loss(section, form), dataset, padding)
    metrics = {name: _adapt_measure(metric, form, dataset, padding) for name, metric in model.metrics.items()}

    model = _with_given_targets(model, form, dataset)
    if loss is model.loss and metrics == model.metrics:
        return model
    return model.replace(loss=loss, metrics=metrics)


def _form_for_loss(section: ModelSection, form: OutputForm | None) -> OutputForm | None:
    """Let a loss that the user has named, such as torch's cross-entropy, get the values of the outputs unchanged."""
    if form and names_custom_code(section.loss_name):
        return replace(form, scale="logits")  # logits are never converted
    return form


def _adapt_measure(measure: PerSample, form: OutputForm | None, dataset: Dataset, padding: int | None) -> PerSample:
    """Convert the outputs for a measure that takes logits, and the targets for a custom one."""
    if declared_traits(measure).takes_logits:
        if form is not None:
            measure = adapted(measure, form)
        return without_padding(measure, padding)
    if dataset.given_y is None or not dataset.is_converted:
        return measure
    is_built_in = getattr(measure, "__module__", "").startswith("fedgen.evaluation.")
    if is_built_in and dataset.kind == "numbers":
        return measure
    return with_targets(measure, partial(as_given, dataset.given_y, labels=dataset.given_labels))


def _with_given_targets(model: Model, form: OutputForm | None, dataset: Dataset) -> Model:
    """Let the user's training loop get the given targets, if it has a binary classifier or labels of its own."""
    if dataset.given_y is None or not dataset.is_converted:
        return model
    labels = dataset.given_labels
    is_custom_module = dataset.raw_test is not None  # raw samples are kept only for such a module
    if is_custom_module and form is not None and form.binary:
        template = dataset.given_y
    elif labels is None:
        return model
    elif dataset.kind == "classes" and not labels.values:
        # The labels are class indices. A loop gets them as [b], even if the data set has them as [b, 1].
        template = dataset.y[:0].clone()
    else:
        template = dataset.given_y
    return model.replace(given_targets=partial(as_given, template, labels=labels))


def _find_padding(section: ModelSection, loss: PerSample) -> int | None:
    """Return the target token that the measures leave out, if there is one."""
    if section.ignored_target == "auto" and isinstance(loss, TorchLoss) and loss.function in CROSS_ENTROPY_LOSSES:
        return loss.ignore_index
    return section.ignored_target if isinstance(section.ignored_target, int) else None


def adapt_measures_later(section: ModelSection, model: Model, dataset: Dataset) -> Model:
    """Adapt the measures when they get their first outputs. This is for debug mode, which makes no trials."""
    adapted_measures: dict[str, PerSample] = {}

    def defer(name: str) -> PerSample:
        def call(outputs: Tensor, y: Tensor) -> Tensor:
            if not adapted_measures:
                form = find_form(section, model, dataset, outputs)
                adapted_measures.update(adapt_measures(section, model, form, dataset).measures)
            return adapted_measures[name](outputs, y)

        return call

    # Adapt all measures as if the outputs were logits, and then replace the calls of those that depend on the form.
    measures = dict(adapt_measures(section, model, OutputForm(dataset.targets), dataset).measures)
    for name, original in model.measures.items():
        if declared_traits(original).takes_logits:
            measures[name] = with_call(measures[name], defer(name))
    return model.replace(loss=measures.pop("loss"), metrics=measures)
