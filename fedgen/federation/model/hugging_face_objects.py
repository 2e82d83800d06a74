"""Checks and prepares a model of transformers or peft that the user's own code has made.

fedgen has not loaded such a model, so two things may not suit it:

- Its interface and its quantised layers, which `prepare_module` handles.
- Its dtype. fedgen trains in float32, and the user may have loaded 16 bits. If a part of the model is frozen,
  `frozen_dtype_of` keeps that part in 16 bits. `check_dtypes` refuses any other 16-bit model that cannot train.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from fedgen.contracts.dataset import Dataset
from fedgen.custom.weight_copies import is_from_package, is_hugging_face
from fedgen.errors import SettingError
from fedgen.models.hub.pretrained import filler
from fedgen.models.hub.task_modules import CustomLanguageModel
from fedgen.models.model import Model
from fedgen.models.shared_weights import SharedWeights
from fedgen.settings.experiment import Experiment
from fedgen.settings.sections import ModelSection


def prepare_module(section: ModelSection, target_kind: str, module: Any) -> nn.Module:
    """Check a module. If the targets are tokens, a model that generates text becomes a `LanguageModel`."""
    _prepare_quantised_layers(section, module)
    generates_text = target_kind == "tokens" and is_hugging_face(module) and hasattr(module, "generate")
    if not generates_text:
        return module  # type: ignore[no-any-return]
    if is_from_package("peft", module) and module.active_peft_config.is_prompt_learning:
        raise SettingError(
            f"model.name {section.name!r} learns a prompt, whose virtual tokens shift its outputs; use an adapter "
            "such as LoRA, or give your own samples and training.compute_loss"
        )
    padding_token = filler(module.config.get_text_config())
    return CustomLanguageModel(module, module.config.name_or_path, padding=padding_token)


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


def dataset_kind(experiment: Experiment, dataset: Dataset) -> str:
    """Return the `target_kind` for `prepare_module`. It is "custom" if the user's code calls the module unwrapped."""
    return "custom" if experiment.training.compute_loss or experiment.training.fit else dataset.kind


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
    has_adapters = experiment.model.trained.name in ("lora", "subspace")
    uses_float32 = experiment.training.precision == "float32"
    weights = {}
    for name, weight in module.named_parameters():
        is_adapted = has_adapters and name.endswith(".original")  # torch's name for a weight under a parametrisation
        if weight.requires_grad or (is_adapted and uses_float32):
            weights[name] = weight
    return weights
