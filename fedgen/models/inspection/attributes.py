"""Detects changes to the plain attributes of a module, such as a step counter."""

import random

import numpy as np
import torch
from torch import Tensor, nn

from fedgen.models.frozen_guard import checksum

OF_EVERY_MODULE = frozenset(vars(nn.Module()))

IGNORED = OF_EVERY_MODULE | {"_kernels_mode", "compute_dtype", "compute_type_is_set"}
"""Also the attributes in which transformers and bitsandbytes record how a pass computes, which is no state."""

RECOMPUTED_FROM = ("_orig", "_g")
"""The suffixes of the parameters from which torch's hooks for pruning and norms compute an attribute in every pass."""


def memory_of(module: nn.Module) -> dict[str, object]:
    """Fingerprint the plain attributes of a module and its submodules, and which of their buffers have a value.

    >>> module = nn.Linear(1, 1)
    >>> before = memory_of(module)
    >>> module.calls = [1]
    >>> first_changed_attribute(before, memory_of(module))
    'calls'
    """
    marks: dict[str, object] = {}
    for path, part in module.named_modules():
        prefix = path and f"{path}."
        marks |= {prefix + name: _mark(value, depth=4) for name, value in plain_attributes(part).items()}
        marks |= {prefix + name: buffer is None for name, buffer in part._buffers.items()}
    return marks


def plain_attributes(layer: nn.Module) -> dict[str, object]:
    """Return the attributes in which a layer may keep state, besides its parameters and buffers."""
    return {
        name: value
        for name, value in vars(layer).items()
        if name not in IGNORED and not any(name + end in layer._parameters for end in RECOMPUTED_FROM)
    }


def first_changed_attribute(before: dict[str, object], after: dict[str, object]) -> str:
    return next((name for name, mark in after.items() if name not in before or before[name] != mark), "")


def _mark(value: object, depth: int) -> object:
    if value is None or isinstance(value, bool | int | float | str | bytes | np.generic):
        return repr(value)
    if isinstance(value, Tensor) and not isinstance(value, nn.Parameter):
        return str(value.dtype), tuple(value.shape), checksum(value.detach()).tolist()
    if isinstance(value, np.ndarray):
        return str(value.dtype), value.shape, value.tobytes()
    if isinstance(value, torch.Generator):
        return value.get_state().tolist()
    if isinstance(value, np.random.Generator):
        return repr(value.bit_generator.state)
    if isinstance(value, np.random.RandomState | random.Random):
        return repr(value.get_state() if isinstance(value, np.random.RandomState) else value.getstate())
    if depth and isinstance(value, dict):
        return [(repr(key), _mark(item, depth - 1)) for key, item in value.items()]
    if depth and isinstance(value, list | tuple | set | frozenset):
        return [_mark(item, depth - 1) for item in value]
    return id(value)
