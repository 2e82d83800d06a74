"""Finds out before a run what the model's outputs are.

The *form* of the outputs is how their shape relates to the targets, and their *scale*, such as logits or probabilities.
Small logits can look like probabilities, so a trial tests whether the outputs stay in [0, 1] under huge weights.
"""

import torch
from torch import Tensor, nn

from fedgen.basics.debugging import is_debugging
from fedgen.basics.notes import Note, Topic
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.outputs import COMPUTE_LOSS_ADVICE, OutputForm, Scale, expected_outputs, form_of
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.origin import names_custom_code
from fedgen.errors import SettingError
from fedgen.evaluation.losses import absolute_error, mean_squared_error
from fedgen.evaluation.measure import declared_traits
from fedgen.evaluation.outputs import scale_by_values, seems_bounded
from fedgen.evaluation.torch_losses import EXPECTED_SCALES, TorchLoss
from fedgen.federation.measures import find_measure
from fedgen.files.table import are_numbers
from fedgen.machine.random_generator import isolated_rng
from fedgen.models.model import Model
from fedgen.settings.experiment import Experiment
from fedgen.settings.label_kinds import NUMBERS_ADVICE
from fedgen.settings.sections import ModelSection

AMPLIFICATION = 1000.0
"""The factor on the last layer's parameters that drives any unbounded output out of [0, 1]."""


def find_form(section: ModelSection, model: Model, dataset: Dataset, outputs: Tensor) -> OutputForm | None:
    """Return the form of the outputs for the first samples, or None if their shape does not fit the targets.

    In the latter case, raises SettingError if the loss or a metric needs logits.
    """
    if section.output_kind == "legacy":  # early versions did not interpret the outputs
        return None
    targets = dataset.targets
    target_shape = dataset.y.shape[1:]
    form = form_of(targets, outputs.shape[1:], target_shape)
    if form is None:
        _refuse_measures_of_logits(section, model, dataset, outputs)
        return None
    scale = _find_scale(model, form, dataset, outputs) if section.output_kind == "auto" else section.output_kind
    return form_of(targets, outputs.shape[1:], target_shape, scale)


def advise_on_numbers(dataset: Dataset) -> str:
    """Return the end of a message that names `data.dataset.kind`, if a column of numbers was read as classes."""
    has_label_column = dataset.intake is not None and dataset.intake.target
    return NUMBERS_ADVICE if has_label_column and dataset.kind == "classes" and are_numbers(dataset.classes) else ""


def _refuse_measures_of_logits(section: ModelSection, model: Model, dataset: Dataset, outputs: Tensor) -> None:
    measures = {f"model.loss {section.loss_name!r}": model.loss}
    measures |= {f"model.metrics {name!r}": metric for name, metric in model.metrics.items()}
    for name, measure in measures.items():
        if declared_traits(measure).takes_logits:
            shape = ", ".join(map(str, ["b", *outputs.shape[1:]]))
            raise SettingError(
                f"model.name {section.name!r} gives outputs [{shape}], and {name} needs "
                f"{expected_outputs(dataset.targets, dataset.y.shape[1:])}; change the last layer, or "
                f"{COMPUTE_LOSS_ADVICE}{advise_on_numbers(dataset) if outputs[0].numel() == 1 else ''}"
            )


def _find_scale(model: Model, form: OutputForm, dataset: Dataset, outputs: Tensor) -> Scale:
    if _regresses_on_zero_and_one(model, form, dataset):
        return "probabilities"
    scale = scale_by_values(form, outputs)
    if scale in ("logits", "log_probabilities"):
        return scale
    # The outputs lie in [0, 1], and `scale` is "probabilities" if they sum to 1, or else None. Logits can do both by
    # accident, such as 0.5 and 0.5 from the initial biases, so the values alone do not decide.
    if is_debugging():  # debug mode makes no trials
        is_bounded = seems_bounded(outputs)
    else:
        is_bounded = _stays_in_unit_interval(model, dataset.x[:2].to(model.device))
    return "probabilities" if is_bounded else "logits"


def _regresses_on_zero_and_one(model: Model, form: OutputForm, dataset: Dataset) -> bool:
    """Return whether a classifier has a regression loss, which pulls its outputs towards the labels 0 and 1."""
    if model.loss is not mean_squared_error and model.loss is not absolute_error:
        return False
    has_class_metric = any(declared_traits(metric).takes_logits for metric in model.metrics.values())
    is_multi_label = dataset.kind == "labels"
    is_custom_dataset = dataset.given_y is not None  # only these record the form in which their targets were given
    has_binary_targets = form.binary or (is_multi_label and is_custom_dataset)
    are_labels_signs = dataset.given_labels is not None and dataset.given_labels.values == (-1, 1)
    return has_class_metric and has_binary_targets and not are_labels_signs


def _stays_in_unit_interval(model: Model, x: Tensor) -> bool:
    """Test whether the outputs lie in [0, 1] for huge weights of either sign, in training and in evaluation."""
    values = []
    for sign, training in ((1, False), (-1, False), (1, True), (-1, True)):
        with model.trial_module() as module, isolated_rng(), torch.no_grad():
            _amplify_last_layer(model, module, sign * AMPLIFICATION)
            try:
                values.append(module.train(training)(x.clone()).flatten())
            except Exception:  # a module may work in one mode only
                raise_if_bug()
    if not values:
        return False
    outputs = torch.cat(values).nan_to_num(0)
    if not outputs.any():  # zeros show no upper bound, as they may come from a ReLU
        return False
    return bool(outputs.min() >= 0 and outputs.max() <= 1 + 1e-6)


def _amplify_last_layer(model: Model, module: nn.Module, factor: float) -> None:
    parameters = [parameter for name, parameter in module.named_parameters() if name in model.last_layer]
    if not parameters:  # adapters have renamed them
        parameters = list(module.parameters())
    for parameter in parameters:
        # The offset moves zeros too. This is not done in place, as other modules may share the memory.
        parameter.data = factor * (parameter + 0.1)


def resolve_output_kind(experiment: Experiment, form: OutputForm | None) -> Experiment:
    """Resolve `model.output_kind`, so that the finding is stored with the run."""
    if form is None or form.targets.kind == "numbers" or experiment.model.output_kind != "auto":
        return experiment
    model = experiment.model.model_copy(update={"output_kind": form.scale})
    return experiment.model_copy(update={"model": model})


def _wrong_scale_warning(section: ModelSection, form: OutputForm) -> str:
    """Warn if a loss of torch gets outputs of another scale than it expects, as after a softmax."""
    loss = find_measure("loss", section.loss)
    expected = EXPECTED_SCALES.get(loss.function) if isinstance(loss, TorchLoss) else None
    if expected is None or form.scale in expected:
        return ""
    return Topic.OUTPUT_KIND.warning(
        f"model.name {section.name!r} gives {form.describe()}, but model.loss {section.loss_name!r} expects "
        f"{expected[0].replace('_', '-')}; check the last activation, such as a softmax, or leave model.loss out"
    )


def output_notes(section: ModelSection, form: OutputForm | None) -> list[str]:
    """Return a note on outputs other than one logit per class or label."""
    if form is None:
        return []
    if warning := _wrong_scale_warning(section, form):
        return [warning]
    has_usual_shape = form.is_plain or form.targets.kind == "labels"
    if has_usual_shape and form.scale == "logits":
        return []
    has_custom_loss = names_custom_code(section.loss_name)
    readers = "built-in metrics and predictions" if has_custom_loss else "the loss, metrics and predictions"
    text = f"model.name {section.name!r} gives {form.describe()} (model.output_kind); {readers} take that into account"
    if form.scale != "logits":
        text += ", without a second softmax or sigmoid"
    if has_custom_loss:
        text += f"; model.loss {section.loss_name!r} gets the outputs unchanged"
    return [Note(text, Topic.COMMON)]
