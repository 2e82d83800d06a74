"""Adapts the *measures* of a model, which are its loss and its metrics, to its outputs and to the user's targets.

Two conversions may be needed:

- Built-in measures of classes take logits. Outputs of another *form*, such as probabilities, are converted for them.
- fedgen may have converted the targets when it read them. Custom code gets them back as the user has *given* them.

`as_given` restores the targets from a *template*, an empty tensor of their dtype and shape, and from their labels:

    the user's targets       fedgen's targets    template (`dataset.given_y`)   `dataset.given_labels`
    int32[b, 1] of -1, 1     int64[b] of 0, 1    int32[0, 1]                    values = (-1, 1)
    int32[b] of 0, 1, 2      int64[b], the same  int32[0]                       None

If the labels have kept their values, but the loss ignores one of them, `given_labels` has that one and no `values`.
"""

from dataclasses import replace
from functools import partial

from torch import Tensor

from fedgen.contracts.dataset import Dataset
from fedgen.contracts.outputs import OutputForm
from fedgen.custom.origin import names_custom_code
from fedgen.data.targets import as_given
from fedgen.evaluation.adapting import adapted, with_call, with_targets, without_padding
from fedgen.evaluation.measure import declared_traits
from fedgen.federation.measures import find_ignored_token
from fedgen.federation.trials.output_trial import find_form
from fedgen.models.base.flat_model import PerSample
from fedgen.models.model import Model
from fedgen.settings.sections import ModelSection


def adapt_measures(section: ModelSection, model: Model, form: OutputForm | None, dataset: Dataset) -> Model:
    """Return the model with a loss and metrics that take outputs of this form, and the targets of this data set."""
    padding = find_ignored_token(section, model.loss) if dataset.kind == "tokens" else None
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
    if form is None or not names_custom_code(section.loss_name):
        return form
    return replace(form, scale="logits")  # only other scales are converted, so this switches the conversion off


def _wrap_measure(measure: PerSample, form: OutputForm | None, dataset: Dataset, padding: int | None) -> PerSample:
    """Give a measure either logits, if it declares that it takes them, or else the given targets."""
    if not declared_traits(measure).takes_logits:
        return _with_given_targets(measure, dataset)
    if form is not None:
        measure = adapted(measure, form)  # converts outputs of this form to logits before each call
    return without_padding(measure, padding)


def _with_given_targets(measure: PerSample, dataset: Dataset) -> PerSample:
    """Wrap a measure so that it gets the user's targets, unless fedgen's serve as well."""
    template = dataset.given_y
    if template is None or not dataset.is_converted:
        return measure
    # The targets of a regression have kept their values, so built-in measures take them as they are. Classes may have
    # been renumbered, so even the built-in squared error needs the given -1 and 1.
    is_built_in = getattr(measure, "__module__", "").startswith("fedgen.evaluation.")
    if is_built_in and dataset.kind == "numbers":
        return measure
    restore_targets = partial(as_given, template, labels=dataset.given_labels)
    return with_targets(measure, restore_targets)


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


def adapt_measures_later(section: ModelSection, model: Model, dataset: Dataset) -> Model:
    """Adapt the measures in debug mode, which makes no trials and so learns the form only from the first outputs."""
    # Assume logits for now. That completes the measures that do not depend on the form.
    assumed_form = OutputForm(dataset.targets)
    measures = dict(adapt_measures(section, model, assumed_form, dataset).measures)

    # The others keep what they declare, such as the weights of samples, but `deferred` computes their values.
    deferred = _DeferredMeasures(section, model, dataset)
    for name, original in model.measures.items():
        if declared_traits(original).takes_logits:
            measures[name] = with_call(measures[name], call=partial(deferred.compute, name))
    loss = measures.pop("loss")
    return model.replace(loss=loss, metrics=measures)


class _DeferredMeasures:
    """The measures of a model, which are all adapted when the first of them gets outputs."""

    def __init__(self, section: ModelSection, model: Model, dataset: Dataset) -> None:
        self._section = section
        self._model = model
        self._dataset = dataset
        self._adapted_model: Model | None = None

    def compute(self, name: str, outputs: Tensor, y: Tensor) -> Tensor:
        if self._adapted_model is None:
            form = find_form(self._section, self._model, self._dataset, outputs)
            self._adapted_model = adapt_measures(self._section, self._model, form, self._dataset)
        measure = self._adapted_model.measures[name]
        return measure(outputs, y)
