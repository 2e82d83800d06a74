"""Tells which parts of a Hugging Face model are trained, as SPSA's default learning rate depends on that."""

from collections.abc import Iterator
from typing import Any

from torch import nn

from fedgen.models.hub.centred_head import centred_head_names
from fedgen.models.model import Model
from fedgen.models.shifts import Shift
from fedgen.models.trained_subsets import reinitialised_parameters, vocabulary_parameters
from fedgen.spsa.default_eps import find_lora_gain

SHIFT_RADIUS = 2.0
"""The radius of shifts, in their calibrated units."""

LORA_OUTPUT_CHANGE = 0.23
"""The radius of LoRA times its gain (`default_eps.py`). With the default rank and alpha, the radius is 0.1."""


def find_adapter_radius(module: nn.Module) -> float | None:
    """Return the fixed radius if only LoRA or shifts are trained inside a model of transformers; else None."""
    pretrained = _find_base_parameters(module)
    adapters = [(layer, radius) for layer, radius in _list_adapters(module) if pretrained & _find_trained(layer)]
    in_adapters = {identity for layer, _ in adapters for identity in _find_trained(layer)}
    new = {id(module.get_parameter(name)) for name in reinitialised_parameters(module)}
    if not adapters or (_find_trained(module) & pretrained) - in_adapters - new:
        return None
    return min(radius for _, radius in adapters)


def trains_adapters_under_new_head(module: nn.Module) -> bool:
    has_new_head = bool(reinitialised_parameters(module) or centred_head_names(module))
    return has_new_head and find_adapter_radius(module) is not None


def trains_only_lora(module: nn.Module) -> bool:
    adapters = filter(find_lora_gain, module.modules())
    return _find_trained(module) <= {identity for layer in adapters for identity in _find_trained(layer)}


def trains_only_classifier_head(model: Model, target_kind: str) -> bool:
    """Return whether only the last layer, new layers and those on top of a transformer's base model are trained.

    The head of a language model is no classifier's, unless it only scores the label words of a prompt.
    """
    module = model.skeleton
    if target_kind != "classes" and vocabulary_parameters(module):
        return False
    on_top = {id(each) for part in _list_transformers(module) for each in part.parameters()}
    on_top -= _find_base_parameters(module)
    head = {name for name, parameter in module.named_parameters() if id(parameter) in on_top}
    return model.parameters.shapes.keys() <= head | model.last_layer | reinitialised_parameters(module)


def _list_adapters(module: nn.Module) -> Iterator[tuple[nn.Module, float]]:
    for layer in module.modules():
        if isinstance(layer, Shift):
            yield layer, SHIFT_RADIUS
        elif gain := find_lora_gain(layer):
            yield layer, LORA_OUTPUT_CHANGE / gain


def _list_transformers(module: nn.Module) -> list[Any]:
    parts = module.modules()
    return [part for part in parts if type(part).__module__.startswith("transformers.") and hasattr(part, "base_model")]


def _find_base_parameters(module: nn.Module) -> set[int]:
    """Return the ids of the parameters in the base models of transformers, which have no heads."""
    return {id(each) for part in _list_transformers(module) for each in part.base_model.parameters()}


def _find_trained(module: nn.Module) -> set[int]:
    return {id(each) for each in module.parameters() if each.requires_grad}
