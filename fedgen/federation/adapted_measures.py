"""Adapts the *measures* of a model, which are its loss and its metrics, to its outputs and to the user's targets.

Two conversions may be needed:

- Built-in measures of classes take logits. Outputs of another *form* (`output_trial.py`) are converted for them.
- fedgen may have changed the dtype, shape or values of the targets when it read them. Custom code gets the *given*
  targets back, as the user's data set has them.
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
from fedgen.evaluation.torch_losses import OF_CLASSES, TorchLoss
from fedgen.federation.output_trial import (
    find_form,
)
from fedgen.models.model import Model, PerSample
from fedgen.settings.sections import ModelSection


def adapt_measures(section: ModelSection, model: Model, form: OutputForm | None, dataset: Dataset) -> Model:
    """Return the model with a loss and metrics that take outputs of this form, and the targets of this data set."""
    padding = _find_padding(section, model.loss) if dataset.kind == "tokens" else None
    loss_form = form
    if form and names_custom_code(section.loss_name):
        # A built-in loss may stand in for the user's loss of torch. Like that, it gets the values unconverted.
        loss_form = replace(form, scale="logits")
    loss = _adapt_measure(model.loss, loss_form, dataset, padding)
    metrics = {name: _adapt_measure(metric, form, dataset, padding) for name, metric in model.metrics.items()}

    model = _with_given_targets(model, form, dataset)
    if loss is model.loss and metrics == model.metrics:
        return model
    return model.replace(loss=loss, metrics=metrics)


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
    template = dataset.given_y  # an empty tensor with their dtype and shape
    if template is None or not dataset.is_converted:
        return model
    labels = dataset.given_labels
    is_custom_module = dataset.raw_test is not None
    is_custom_binary_classifier = is_custom_module and form is not None and form.binary
    if not is_custom_binary_classifier:
        if labels is None:
            return model
        if dataset.kind == "classes" and not labels.values:
            # With one output per class, a loop gets class indices as [b], even if the data set has them as [b, 1].
            template = dataset.y[:0].clone()
    return model.replace(given_targets=partial(as_given, template, labels=labels))


def _find_padding(section: ModelSection, loss: PerSample) -> int | None:
    """Return the target token that the measures leave out, if there is one."""
    if section.ignored_target == "auto" and isinstance(loss, TorchLoss) and loss.function in OF_CLASSES:
        return loss.ignore_index
    return section.ignored_target if isinstance(section.ignored_target, int) else None


def adapt_measures_later(section: ModelSection, model: Model, dataset: Dataset) -> Model:
    """Adapt the measures when they get their first outputs. This is for debug mode, which makes no trials."""
    adapted_measures: dict[str, PerSample] = {}

    def defer(name: str, measure: PerSample) -> PerSample:
        def call(outputs: Tensor, y: Tensor) -> Tensor:
            if not adapted_measures:
                form = find_form(section, model, dataset, outputs)
                adapted_measures.update(adapt_measures(section, model, form, dataset).measures)
            return adapted_measures[name](outputs, y)

        return with_call(measure, call) if declared_traits(model.measures[name]).takes_logits else measure

    model_for_logits = adapt_measures(section, model, OutputForm(dataset.targets), dataset)  # supplies their traits
    measures = {name: defer(name, measure) for name, measure in model_for_logits.measures.items()}
    return model.replace(loss=measures.pop("loss"), metrics=measures)
