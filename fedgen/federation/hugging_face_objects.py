"""Checks and prepares a model of transformers or peft that the user's own code has made."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from fedgen.contracts.dataset import Dataset
from fedgen.custom.weight_copies import is_hugging_face, is_of
from fedgen.errors import SettingError
from fedgen.models.pretrained import filler
from fedgen.models.task_modules import CustomLanguageModel
from fedgen.settings.experiment import Experiment
from fedgen.settings.sections import ModelSection


def prepared(section: ModelSection, dataset_kind: str, module: Any) -> nn.Module:
    """Check a module. If the targets are tokens, a model that generates text becomes a `LanguageModel`."""
    for layer in module.modules():
        if not is_of("bitsandbytes", layer):
            continue
        if section.trained.name in ("lora", "subspace"):
            raise SettingError(
                f"model.trained = {section.trained.name!r} cannot adapt the layers that bitsandbytes has quantised in "
                f"model.name {section.name!r}; add the adapters with peft.get_peft_model and leave model.trained out, "
                'or name the model\'s folder in model.name and set model.quantisation = "nf4"'
            )
        if hasattr(layer, "support_avx512bf16_for_cpu"):  # evaluation would rearrange the weights for good
            layer.support_avx512bf16_for_cpu = False
    if dataset_kind != "tokens" or not is_hugging_face(module) or not hasattr(module, "generate"):
        return module  # type: ignore[no-any-return]
    if is_of("peft", module) and module.active_peft_config.is_prompt_learning:
        raise SettingError(
            f"model.name {section.name!r} learns a prompt, whose virtual tokens shift its outputs; use an adapter "
            "such as LoRA, or give your own samples and training.compute_loss"
        )
    return CustomLanguageModel(module, module.config.name_or_path, padding=filler(module.config.get_text_config()))


def dataset_kind(experiment: Experiment, dataset: Dataset) -> str:
    """Return the kind of the data set, or "custom" if the user's own code calls the module."""
    return "custom" if experiment.training.compute_loss or experiment.training.fit else dataset.kind


def check_dtypes(experiment: Experiment, module: nn.Module) -> None:
    """Raise SettingError unless trained weights are float32, and fedgen's adapters can run beside the frozen ones."""
    section = experiment.model
    for name, parameter in module.named_parameters():
        if parameter.requires_grad and parameter.dtype != torch.float32:
            raise SettingError(
                f"model.name {section.name!r} trains {name!r} in {parameter.dtype}, and trained weights are always "
                "float32; call .float() on the model and its inputs, or train a part of it, as with model.trained = "
                '"lora" and model.frozen_dtype = "bfloat16"'
            )
    if section.frozen_dtype != "float32" or experiment.training.precision != "float32":
        return
    for name, parameter in module.named_parameters():
        is_adapted = section.trained.name in ("lora", "subspace") and name.endswith(".original")
        if is_adapted and parameter.dtype in (torch.float16, torch.bfloat16):
            raise SettingError(
                f"model.name {section.name!r} has weights in {parameter.dtype}, and the adapters of model.trained are "
                'float32; set model.frozen_dtype = "bfloat16", or call .float() on the model'
            )
