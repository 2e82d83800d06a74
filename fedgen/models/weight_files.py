"""Fits the tensors of `model.weights` to a module that names them differently, or has a head for other classes."""

from collections.abc import Callable
from copy import deepcopy

import torch
from torch import nn

from fedgen.data.hub_models import quiet
from fedgen.models.base.target_units import TARGET_UNITS
from fedgen.models.hub.task_modules import Pretrained
from fedgen.parameters import Tensors


def fit_weights(module: nn.Module, find_head: Callable[[nn.Module], set[str]], tensors: Tensors) -> Tensors:
    """Return the tensors under the module's names, and without a last layer that has another number of outputs."""
    tensors = {name: value for name, value in tensors.items() if not name.startswith(f"{TARGET_UNITS}.")}
    if isinstance(module, Pretrained) and not tensors.keys() <= module.state_dict().keys():
        tensors = _convert_names(module, tensors)
    head = find_mismatched_head(module, find_head, tensors)
    if isinstance(module, Pretrained):
        module.new |= {f"model.{name}" for name in head}
    return {name: value for name, value in tensors.items() if name not in head}


def find_mismatched_head(module: nn.Module, find_head: Callable[[nn.Module], set[str]], tensors: Tensors) -> set[str]:
    """Return the names of the tensors of the last layer that differ from the module's in their number of outputs."""
    state = module.state_dict(keep_vars=True)
    shapes = {name: (value.shape, state[name].shape) for name, value in tensors.items() if name in state}
    resized = {name for name, (given, needed) in shapes.items() if given != needed}
    is_usable = all(shapes[name][0][1:] == shapes[name][1][1:] for name in resized) and len(resized) < len(tensors)
    head = {id(module.get_parameter(name)) for name in find_head(module)} if resized and is_usable else set()
    embeddings = {id(part.weight) for part in module.modules() if isinstance(part, nn.Embedding)}
    return {name for name in resized if id(state[name]) in head - embeddings}


def _convert_names(module: Pretrained, tensors: Tensors) -> Tensors:
    """Let transformers rename and fuse the tensors of a checkpoint. They stay as they are unless it uses them all."""
    options = {"config": deepcopy(module.model.config), "ignore_mismatched_sizes": True, "output_loading_info": True}
    with quiet():
        model, report = type(module.model).from_pretrained(None, state_dict=dict(tensors), **options)
    if report["unexpected_keys"]:
        return tensors
    loaded = {name: value for name, value in model.state_dict().items() if name not in report["missing_keys"]}
    return loaded | {name: torch.empty(shape) for name, shape, _ in report["mismatched_keys"]}
