"""Checks that a model takes the samples, and that loss and metrics take its outputs. Each raises SettingError."""

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from fedgen.basics.debugging import skipped_when_debugging
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.outputs import COMPUTE_LOSS_ADVICE
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.origin import names_custom_code
from fedgen.custom.tracebacks import format_exception
from fedgen.data.hub_models import is_planning
from fedgen.errors import SettingError
from fedgen.evaluation.measure import finish_metric, is_mean
from fedgen.lazy_samples import token_range
from fedgen.machine.random_generator import isolated_rng
from fedgen.models.activation_checkpointing import blocks_of
from fedgen.models.base.flat_model import PerSample
from fedgen.models.hub.task_modules import LanguageModel, Outputs
from fedgen.models.model import Model
from fedgen.models.tensor_kinds import tensor_of
from fedgen.models.weights_on_demand import SavedModel
from fedgen.parameters import Tensors
from fedgen.settings.experiment import Experiment
from fedgen.settings.sections import ModelSection
from fedgen.training.engines.obstacles import TRIAL_SAMPLES


def first_samples(dataset: Dataset, model: Model, count: int = TRIAL_SAMPLES) -> tuple[Tensor, Tensor]:
    """Return x[count, ...] and y[count, ...] for a trial, on the model's device."""
    return dataset.x[:count].to(model.device), dataset.y[:count].to(model.device)


def try_forward(section: ModelSection, model: Model, x: Tensor) -> Tensor:
    """Return the outputs for x in evaluation mode, or else in training mode. Only a failure in both is refused."""
    try:
        outputs = _forward_in_either_mode(section, model, x)
    finally:
        model.module.train()
    return check_outputs(section, outputs, x)


def _forward_in_either_mode(section: ModelSection, model: Model, x: Tensor) -> object:
    for training in (False, True):
        model.module.train(training)
        tensors = _tensors_for_trial(model, training)
        try:
            with isolated_rng(), torch.no_grad():
                return model.forward(tensors, x)
        except Exception as error:
            raise_if_bug()
            failure = format_exception(error).partition("\n")[0]
    raise SettingError(
        f"model.name {section.name!r} cannot take the samples of the data, which are "
        f"{str(x.dtype).removeprefix('torch.')}{list(x.shape[1:])} each; given a batch x{list(x.shape)} it "
        f"raised {failure}{_suggest_remedy(section, x, failure)}"
    )


def _tensors_for_trial(model: Model, training: bool) -> Tensors:
    """Return the weights for `model.forward`, such that the trial cannot change the module's own."""
    is_custom_module = model.policy.is_checked  # only these are checked for unexpected changes
    if training or not is_custom_module:
        return _copy_weights(model)
    # To evaluate a custom module, `forward` copies the weights itself, and adds the buffers that change in training.
    changing_buffers = model.changed
    names = [name for name in model.layout.shapes if name not in changing_buffers]
    return {name: tensor_of(model.module, name).detach() for name in names}


def _copy_weights(model: Model) -> Tensors:
    flat_copy = model.row_of(model.module)
    return model.layout.view(flat_copy)


def _suggest_remedy(section: ModelSection, x: Tensor, error: str) -> str:
    """Return the end of the message for a model that has failed on the samples x."""
    is_custom = names_custom_code(section.name)
    if not x.is_floating_point() and not is_custom:
        return "; samples of integers are tokens, and need a custom module, 'module:Class', that embeds them"
    # The error of a linear layer reads "shapes cannot be multiplied (2x64 and 784x10)", here for 2 flat samples.
    is_already_flattened = f"({len(x)}x" in error
    if x.dim() > 2 and "shapes cannot be multiplied" in error and not is_already_flattened:
        return "; to flatten each sample, write nn.Sequential(nn.Flatten(), YOUR_MODULE)"
    return f"; for a model with other inputs, {COMPUTE_LOSS_ADVICE}" if is_custom else ""


def check_tokens(section: ModelSection, module: object, dataset: Dataset) -> None:
    """A pretrained model must have an embedding for every token of the data. Its tokenizer may have further ones."""
    if not isinstance(module, LanguageModel | Outputs):  # the wrappers of pretrained models that read text
        return
    token_tensors = [dataset.x, dataset.test_x]
    if dataset.kind == "tokens":  # the targets are tokens too
        token_tensors += [dataset.y, dataset.test_y]
    _, largest = token_range(*token_tensors)
    embeddings = len(module.model.get_input_embeddings().weight)
    if largest >= embeddings:
        raise SettingError(
            f"model.name {section.name!r} has {embeddings:,} embeddings, and the data have the token {largest:,}; save "
            "the model after model.resize_token_embeddings(len(tokenizer)), or take the tokenizer that it learned with"
        )


def check_outputs(section: ModelSection, outputs: object, x: Tensor) -> Tensor:
    if not isinstance(outputs, Tensor) or outputs.dim() == 0 or len(outputs) != len(x):
        got = f"{list(outputs.shape)}" if isinstance(outputs, Tensor) else type(outputs).__name__
        raise SettingError(
            f"model.name {section.name!r} must give one tensor of outputs, [b, ...], for a batch x{list(x.shape)}; it "
            f"gave {got}; for other outputs, {COMPUTE_LOSS_ADVICE}"
        )
    return outputs


@skipped_when_debugging(None)
def check_objectives(section: ModelSection, model: Model, dataset: Dataset) -> None:
    """Check that a module with its own losses, such as a GAN, gives one per sample for each objective."""
    check_samples = getattr(model.module, "check_samples", None)
    if check_samples:
        check_samples(dataset.x)
    x, y = first_samples(dataset, model, 2)
    for objective in model.objectives:
        forward = partial(model.forward, _copy_weights(model))
        random_numbers_per_sample = objective.normals + objective.uniforms
        noise = torch.zeros(len(x), random_numbers_per_sample, device=x.device)
        with isolated_rng(), torch.no_grad():
            shape_or_error = _result_shape_or_error(objective.losses, forward, x, y, noise)
        if shape_or_error != (len(x),):
            raise SettingError(
                f"model.name {section.name!r} must give one loss per sample, shape {(len(x),)}, in its objective "
                f"{objective.name!r} for a batch x{list(x.shape)}, y{list(y.shape)} of the data; it gave "
                f"{shape_or_error}"
            )


@skipped_when_debugging(None)
def check_measures(section: ModelSection, model: Model, outputs: Tensor, y: Tensor, loss_advice: str = "") -> None:
    """Check that the loss and the metrics give one number per sample, or values that their `finish` can reduce."""
    _check_per_sample(f"model.loss {section.loss_name!r}", model.loss, outputs, y, loss_advice)
    for name, metric in model.metrics.items():
        if is_mean(metric):
            advice = "; compute a metric of the whole set in training.evaluate"
            _check_per_sample(f"model.metrics {name!r}", metric, outputs, y, advice)
    for name, metric in model.metrics.items():
        if is_mean(metric):
            continue
        problem = _finish_problem(metric, outputs, y)
        if problem:
            raise SettingError(
                f"model.metrics {name!r} must give something for each of {len(y)} samples, [{len(y)}, ...], of which "
                f"its finish makes one number; {problem}"
            )


def _check_per_sample(setting: str, measure: PerSample, outputs: Tensor, y: Tensor, further_advice: str = "") -> None:
    shape_or_error = _result_shape_or_error(measure, outputs.clone(), y.clone())
    if shape_or_error == (len(y),):
        return
    remedy = ""
    if isinstance(shape_or_error, str):  # the call has failed
        remedy = f"; for other outputs, {COMPUTE_LOSS_ADVICE}"
    elif shape_or_error == ():  # one number for the whole batch
        remedy = (
            f'; pass reduction="none" to the torch loss in it, or for a loss of the whole batch {COMPUTE_LOSS_ADVICE}'
        )
    raise SettingError(
        f"{setting} must give one number per sample, shape {(len(y),)}, for outputs {tuple(outputs.shape)} and "
        f"targets {tuple(y.shape)}; it gave {shape_or_error}{remedy}{further_advice}"
    )


def _finish_problem(measure: PerSample, outputs: Tensor, y: Tensor) -> str:
    """Try a metric of a whole set, such as the AUC, whose `finish` reduces its values. Describe a failure, if any."""
    try:
        values = measure(outputs.clone(), y.clone())
        if len(values) != len(y):
            return f"it gave {tuple(values.shape)}"
        finish_metric(measure, values.double())
    except Exception as error:
        raise_if_bug()
        return format_exception(error)
    return ""


def _result_shape_or_error(function: Callable[..., Tensor], *arguments: object) -> tuple[int, ...] | str:
    """Call the function, and return the shape of its result, or the text of its exception."""
    try:
        return tuple(function(*arguments).shape)
    except Exception as error:
        raise_if_bug()
        return format_exception(error)


def _build_module(experiment: Experiment, model: Model) -> nn.Module:
    section = experiment.model
    try:
        trains_on_this_cpu = experiment.training.device == "cpu" and not is_planning()
        if isinstance(model, SavedModel) and trains_on_this_cpu:
            module: object = model.load()
        else:
            module = model.skeleton  # for a pretrained model, it has no weights
    except Exception as error:
        if isinstance(error, SettingError) or not names_custom_code(section.name):
            raise
        raise SettingError(f"model.name {section.name!r} cannot be made ({format_exception(error)})") from error
    if not isinstance(module, nn.Module):
        raise SettingError(f"model.name {section.name!r} must make a torch.nn.Module; it made {type(module).__name__}")
    return module


def check_module(experiment: Experiment, model: Model) -> None:
    """Check that the module can be built, and has the layers that the settings refer to."""
    section = experiment.model
    module = _build_module(experiment, model)
    tensors = (*module.named_parameters(), *module.named_buffers())
    lazy = [name for name, tensor in tensors if is_lazy(tensor)]
    if lazy:
        raise SettingError(
            f"model.name {section.name!r} has a lazy layer whose {lazy[0]!r} has no shape yet; call the module once, "
            "as in model(inputs), before you pass or return it"
        )
    if model.parameters.size == 0:
        raise SettingError(f"model.name {section.name!r} has no parameters to train")
    has_frozen_matrix = any(weight.dim() >= 2 and not weight.requires_grad for weight in module.parameters())
    if section.frozen_dtype != "float32" and not has_frozen_matrix:
        raise SettingError(
            f'model.frozen_dtype = "{section.frozen_dtype}": no weight matrix is frozen, and trained weights are '
            'always float32; set model.trained, such as "lora", or leave frozen_dtype out'
        )
    if experiment.training.checkpoint_activations and not any(blocks_of(module)):
        raise SettingError(
            f"training.checkpoint_activations: model.name {section.name!r} has no blocks to recompute; put blocks of "
            "several layers into a torch.nn.ModuleList or Sequential, or leave checkpoint_activations out"
        )
