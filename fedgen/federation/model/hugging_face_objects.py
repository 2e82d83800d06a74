"""Checks and prepares a model of transformers or peft that the user's own code has made.

fedgen has not loaded such a model, so two things may not suit it:

- Its interface and its quantised layers, which `prepare_module` handles. It adds the wrapper of a model by name.
- Its dtype. fedgen trains in float32, and the user may have loaded 16 bits. If a part of the model is frozen,
  `frozen_dtype_of` keeps that part in 16 bits. `check_dtypes` refuses any other 16-bit model that cannot train.
"""

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import nn

from fedgen.basics.published_names import is_pretrained
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.targets import Targets
from fedgen.custom.origin import is_pretrained_model
from fedgen.custom.weight_copies import has_custom_forward, is_from_package
from fedgen.data.hub_models import HubSnapshot, origin_of
from fedgen.data.loaded_revision import loaded_snapshot
from fedgen.errors import SettingError
from fedgen.federation.data.standardising import check_pixels
from fedgen.machine.transformers_version import warn_if_too_old
from fedgen.models.hub.images import PREPROCESSOR, ImageFormat
from fedgen.models.hub.model import ImageOutputs
from fedgen.models.hub.pretrained import class_order, filler, from_folder
from fedgen.models.hub.task_modules import LanguageModel, Outputs, Pretrained
from fedgen.models.model import Model
from fedgen.models.shared_weights import SharedWeights
from fedgen.settings.choice import Choice
from fedgen.settings.experiment import Experiment
from fedgen.settings.sections import ModelSection


@dataclass(frozen=True)
class ModelUse:
    """What an experiment does with its model. It holds neither samples nor the user's objects."""

    section: ModelSection
    dataset: Choice
    targets: Targets
    input_shape: tuple[int, ...]
    has_token_inputs: bool
    has_custom_loss: bool
    has_custom_loop: bool

    @classmethod
    def of(cls, experiment: Experiment, dataset: Dataset) -> ModelUse:
        return cls(
            experiment.model,
            experiment.data.dataset,
            dataset.targets,
            dataset.input_shape,
            has_token_inputs=not dataset.x.is_floating_point(),
            has_custom_loss=bool(experiment.training.compute_loss),
            has_custom_loop=bool(experiment.training.fit),
        )


def prepare_module(use: ModelUse, module: Any) -> nn.Module:
    """Check a module, and wrap a model of transformers or peft if fedgen calls it on samples that it knows."""
    warn_if_too_old()
    _prepare_quantised_layers(use.section, module)
    wrapper = _wrap(use, module) if is_pretrained_model(module) else None
    if wrapper is None:
        return module  # type: ignore[no-any-return]
    wrapper.is_custom = True
    return wrapper


def _wrap(use: ModelUse, model: Any) -> Pretrained | None:
    config = model.config
    if use.targets.kind == "tokens" and model.can_generate():
        return _wrap_language_model(use, model)
    if use.has_custom_loss or has_custom_forward(model):
        return None
    order = class_order(config.id2label, use.targets.names)
    if len(use.input_shape) == 3:
        return ImageOutputs(model, config.name_or_path, _image_format(model, use.input_shape), (), order)
    if not use.has_token_inputs:
        return None
    tokenizer = _load_tokenizer(use, model)
    padding = filler(config.get_text_config() if tokenizer is None else tokenizer)
    token_types = tokenizer is not None and "token_type_ids" in tokenizer.model_input_names
    return Outputs(model, config.name_or_path, padding, (), order, token_types, use.targets.text_form.padding)


def _wrap_language_model(use: ModelUse, model: Any) -> LanguageModel | None:
    learns_prompt = is_from_package("peft", model) and model.active_peft_config.is_prompt_learning
    if use.has_custom_loss and (learns_prompt or use.dataset.name not in ("chat", "corpus")):
        return None
    if use.has_custom_loop and has_custom_forward(model):
        return None
    if learns_prompt:
        raise SettingError(
            f"model.name {use.section.name!r} learns a prompt, whose virtual tokens shift its outputs; use an adapter "
            "such as LoRA, or compute the loss in training.compute_loss"
        )
    padding = use.targets.text_form.padding
    padding = filler(model.config.get_text_config()) if padding is None else padding
    return LanguageModel(model, model.config.name_or_path, padding=padding)


def _load_tokenizer(use: ModelUse, model: Any) -> Any:
    """Return the data set's pretrained tokenizer, or else the one beside the model's files, or None."""
    name, revision = (use.dataset.params.get(key) for key in ("tokenizer", "revision"))
    source = origin_of(model.config) if name is None else name
    if not is_pretrained(source):
        return None
    with suppress(SettingError):
        if Path(source).is_dir():
            return from_folder("AutoTokenizer", source)
        snapshot = loaded_snapshot(model) if name is None else HubSnapshot.of_small_files(name, revision)
        return from_folder("AutoTokenizer", str(snapshot.folder))
    return None


def _image_format(model: Any, shape: tuple[int, ...]) -> ImageFormat:
    """Return the preprocessing that the model's files describe. Without such files, images stay as they are."""
    if origin := origin_of(model.config):
        remedy = "load the model from the folder that huggingface_hub.snapshot_download returns for its revision"
        folder = origin if Path(origin).is_dir() else str(loaded_snapshot(model, [PREPROCESSOR], remedy).folder)
        with suppress(SettingError):
            return ImageFormat.of(folder)
    channels = getattr(model.config, "num_channels", shape[0])
    return ImageFormat((shape[1], shape[2]), mean=(0.0,) * channels, deviation=(1.0,) * channels)


def check_images(experiment: Experiment, model: Model, dataset: Dataset) -> None:
    """Raise SettingError if the wrapper of an image classifier would normalise images a second time."""
    module = model.skeleton
    if not isinstance(module, ImageOutputs) or not any(module.form.mean):
        return
    if dataset.is_standardised:
        raise SettingError(
            f"model.name {experiment.model.name!r} gets the normalisation of its image processor; leave "
            "data.standardise out"
        )
    check_pixels(experiment, dataset)


def _prepare_quantised_layers(section: ModelSection, module: Any) -> None:
    for layer in module.modules():
        if not is_from_package("bitsandbytes", layer):
            continue
        if section.trained.name in ("lora", "subspace"):
            raise SettingError(
                f"model.trained = {section.trained.name!r} cannot adapt the layers that bitsandbytes has quantised in "
                f"model.name {section.name!r}; add the adapters with peft.get_peft_model and leave model.trained out, "
                'or name the model\'s folder in model.name and set model.quantisation = "nf4"'
            )
        if hasattr(layer, "support_avx512bf16_for_cpu"):  # this CPU kernel would permanently rearrange the weights
            layer.support_avx512bf16_for_cpu = False


def frozen_dtype_of(experiment: Experiment, shared_weights: SharedWeights | None, has_gradients: bool) -> torch.dtype:
    """Return the dtype of the frozen weights. That is `model.frozen_dtype`, with one exception.

    Trained weights always become float32. If the user has loaded a partly frozen model in bfloat16, its trained head
    would then no longer fit its frozen layers. So bfloat16 is returned, with which the model runs under autocast.
    """
    requested: torch.dtype = getattr(torch, experiment.model.frozen_dtype)
    if shared_weights is None:  # only a model of transformers that the user has loaded has them
        return requested
    users_module = shared_weights.original
    if requested == torch.float32 and _has_frozen_matrix(users_module):
        return _find_autocast_dtype(experiment, users_module, has_gradients)
    return requested


def _find_autocast_dtype(experiment: Experiment, module: nn.Module, has_gradients: bool) -> torch.dtype:
    """Return the 16-bit dtype in which the user has loaded the module, if the method can use it; otherwise float32."""
    for weight in _trained_or_adapted_weights(experiment, module).values():
        if weight.dtype == torch.bfloat16:
            return torch.bfloat16
        if weight.dtype == torch.float16 and not has_gradients:  # gradients would underflow in float16
            return torch.float16
    return torch.float32


def check_dtypes(experiment: Experiment, model: Model) -> None:
    """Raise SettingError unless trained weights are float32, and fedgen's adapters can run beside the frozen ones."""
    runs_under_autocast = model.frozen_dtype != torch.float32
    if runs_under_autocast:
        return
    for name, weight in _trained_or_adapted_weights(experiment, model.skeleton).items():
        if weight.dtype == torch.float32:
            continue
        lora_advice = "" if _has_frozen_matrix(model.skeleton) else 'model.trained = "lora" and '
        raise SettingError(
            f"model.name {experiment.model.name!r} trains {name!r} in {weight.dtype}, and trained weights are always "
            f'float32; call .float() on the model and its inputs, or set {lora_advice}model.frozen_dtype = "bfloat16"'
        )


def _has_frozen_matrix(module: nn.Module) -> bool:
    return any(weight.dim() > 1 and not weight.requires_grad for weight in module.parameters())


def _trained_or_adapted_weights(experiment: Experiment, module: nn.Module) -> dict[str, nn.Parameter]:
    """Return the trained weights, and those whose outputs are added to an adapter's without autocast."""
    has_adapters = experiment.model.trained.name in ("lora", "subspace", "shifts")
    uses_float32 = experiment.training.precision == "float32"
    weights = {}
    for name, weight in module.named_parameters():
        is_adapted = has_adapters and name.endswith(".original")  # torch's name for a weight under a parametrisation
        if weight.requires_grad or (is_adapted and uses_float32):
            weights[name] = weight
    return weights
