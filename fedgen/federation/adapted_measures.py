"""Adapts the *measures* of a model, which are its loss and its metrics, to its outputs and to the user's targets.

Two conversions may be needed:

- Built-in measures of classes take logits. Outputs of another *form*, such as probabilities, are converted for them.
- fedgen may have converted the targets when it read them. Custom code gets them back as the user has *given* them.

For example, given targets int32[b, 1] of -1 and 1 become int64[b] of 0 and 1. `as_given` undoes that with:

- A *template*, `dataset.given_y`. It holds no targets, only their dtype and shape: int32[0, 1].
- `dataset.given_labels`, whose `values` are the label of each class: (-1, 1). They are empty if the labels kept their
  values, and `given_labels` is None if nothing else is special either, such as a label that the loss ignores.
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
from fedgen.federation.output_trial import find_form
from fedgen.models.model import Model, PerSample
from fedgen.settings.sections import ModelSection


def adapt_measures(section: ModelSection, model: Model, form: OutputForm | None, dataset: Dataset) -> Model:
    """Return the model with a loss and metrics that take outputs of this form, and the targets of this data set."""
    padding = _find_padding(section, model.loss) if dataset.kind == "tokens" else None
    loss = _wrap_measure(model.loss, _form_for_loss(section, form), dataset, padding)
    metrics = {name: _wrap_measure(metric, form, dataset, padding) for name, metric in model.metrics.items()}

    template = _template_for_custom_loop(form, dataset)
    if template is not None:
        model = model.replace(given_targets=partial(as_given, template, labels=dataset.given_labels))
    if loss is model.loss and metrics == model.metrics:
        return model
    return model.replace(loss=loss, metrics=metrics)


def _form_for_loss(section: ModelSection, form: OutputForm | None) -> OutputForm | None:
    """Let a loss that the user has named, such as torch's cross-entropy, get the values of the outputs unchanged."""
    if form and names_custom_code(section.loss_name):
        without_rescaling = replace(form, scale="logits")  # outputs that count as logits keep their values
        return without_rescaling
    return form


def _wrap_measure(measure: PerSample, form: OutputForm | None, dataset: Dataset, padding: int | None) -> PerSample:
    """Give a measure either logits, if it declares that it takes them, or else the given targets."""
    if declared_traits(measure).takes_logits:
        with_logits = measure if form is None else adapted(measure, form)
        return without_padding(with_logits, padding)
    template = dataset.given_y
    if template is None or not dataset.is_converted:
        return measure
    # The targets of a regression have kept their values, so built-in measures take them as they are. Classes may have
    # been renumbered, so even the built-in squared error needs the given -1 and 1.
    is_built_in = getattr(measure, "__module__", "").startswith("fedgen.evaluation.")
    if is_built_in and dataset.kind == "numbers":
        return measure
    return with_targets(measure, partial(as_given, template, labels=dataset.given_labels))


def _template_for_custom_loop(form: OutputForm | None, dataset: Dataset) -> Tensor | None:
    """Return the template of the targets that the user's training loop gets, or None if it gets fedgen's targets."""
    if dataset.given_y is None or not dataset.is_converted:
        return None
    is_custom_module = dataset.raw_test is not None  # raw samples are kept only for such a module
    if is_custom_module and form is not None and form.binary:
        return dataset.given_y  # such as float32[b, 1] for a binary cross-entropy
    if dataset.given_labels is None:
        return None  # such as the classes 0, 1, 2
    if dataset.kind == "classes" and not dataset.given_labels.values:
        return dataset.y[:0].clone()  # such as 0, 1, 2 and an ignored 255; class indices are always int64[b]
    return dataset.given_y  # such as the classes 3, 7, 9, or the integer ages of a regression


def _find_padding(section: ModelSection, loss: PerSample) -> int | None:
    """Return the target token that the measures leave out, if there is one."""
    if section.ignored_target == "auto" and isinstance(loss, TorchLoss) and loss.function in CROSS_ENTROPY_LOSSES:
        return loss.ignore_index
    return section.ignored_target if isinstance(section.ignored_target, int) else None


def adapt_measures_later(section: ModelSection, model: Model, dataset: Dataset) -> Model:
    """Adapt the measures in debug mode, which makes no trials and so learns the form only from the first outputs."""
    final_measures: dict[str, PerSample] = {}  # the first call of a measure fills this for all of them

    def call_final_measure(name: str, outputs: Tensor, y: Tensor) -> Tensor:
        if not final_measures:
            form = find_form(section, model, dataset, outputs)
            final_measures.update(adapt_measures(section, model, form, dataset).measures)
        return final_measures[name](outputs, y)

    # Assume logits for now. That gives all measures their traits, such as the weights of samples, and completes those
    # that do not depend on the form. The others keep these traits, but pass their calls on.
    assumed_form = OutputForm(dataset.targets)
    measures = dict(adapt_measures(section, model, assumed_form, dataset).measures)
    for name, original in model.measures.items():
        if declared_traits(original).takes_logits:
            measures[name] = with_call(measures[name], partial(call_final_measure, name))
    loss = measures.pop("loss")
    return model.replace(loss=loss, metrics=measures)
