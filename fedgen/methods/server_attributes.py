"""Fails a round in which `training.server` changes something of the model that no client would receive."""

from collections import ChainMap
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import Enum
from numbers import Number
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedgen.custom.analysis.layer_code import AttributeUse
from fedgen.errors import FedgenError

OF_EVERY_MODULE = frozenset(vars(nn.Module()))
"""The attributes in which torch keeps the mode, the tensors, the layers and the hooks."""

ABSENT = object()

DEEPEST = 3
"""The number of nested containers and objects of settings that are compared."""

AttributePath = tuple[str, ...]
"""The path of a layer, followed by the name of an attribute and of any attributes within that."""


@contextmanager
def guarding_attributes(module: nn.Module, loss_code: object, round: int) -> Iterator[None]:
    """Raise FedgenError if the block changes an attribute that the layers read, or freezes some trained parameters."""
    trained = [name for name, parameter in module.named_parameters() if parameter.requires_grad]
    before = dict(_attributes(module))
    yield
    parameters = dict(module.named_parameters())
    frozen = [name for name in trained if name in parameters and not parameters[name].requires_grad]
    if 0 < len(frozen) < len(trained):
        raise _error(round, f"sets requires_grad = False for `model.{frozen[0]}`", "freeze the parameters")
    after = dict(_attributes(module))
    changed = [path for path in before | after if not _is_same(before.get(path, ABSENT), after.get(path, ABSENT))]
    if not changed:
        return
    # What a forward pass writes itself, such as a cache, changes whenever the server calls the model.
    use = AttributeUse.of(module, lambda name: name in ("forward", "__call__"), [loss_code])
    use.written |= AttributeUse.of(module, lambda name: name in ("train", "eval", "_apply")).written
    for layer, *names in changed:
        if (layer,) in before and _is_used(names, use, is_new=(layer, *names) not in before):
            path = ".".join(filter(None, ("model", layer, *names)))
            raise _error(round, f"changes `{path}`", "set it")


def _is_used(names: Sequence[str], use: AttributeUse, is_new: bool) -> bool:
    """Return whether the layers read an attribute, but never write it. They have run without one that `is_new`."""
    return use.read.issuperset(names) and use.written.isdisjoint(names) and (not is_new or names[-1] in use.looked_up)


def _error(round: int, change: str, action: str) -> FedgenError:
    return FedgenError(
        f"round {round}: training.server {change}, but the clients receive only the model's weights; put the value "
        f"into context.send, and {action} in training.fit from context.received. If it is meant only for the server, "
        "restore it before the function returns"
    )


def _attributes(module: nn.Module) -> Iterator[tuple[AttributePath, object]]:
    """Yield the class of each layer, and a snapshot of each of its plain attributes."""
    for path, layer in module.named_modules():
        yield (path,), type(layer)
        own = {name: value for name, value in vars(layer).items() if name not in OF_EVERY_MODULE}
        if layer._forward_pre_hooks:  # which compute tensors, as under weight_norm
            own = {name: value for name, value in own.items() if not isinstance(value, Tensor)}
        of_classes = ChainMap(*(dict(vars(base)) for base in type(layer).__mro__ if base not in nn.Module.__mro__))
        constants = {
            name: value for name, value in of_classes.items() if isinstance(value, Number | str | tuple | None)
        }
        yield from _members((path,), constants | own, DEEPEST)


def _members(owner: AttributePath, members: Mapping[str, object], depth: int) -> Iterator[tuple[AttributePath, object]]:
    for name, value in members.items():
        if depth and _is_settings(value):
            yield from _members((*owner, name), vars(value), depth - 1)
        else:
            yield (*owner, name), _snapshot(value, depth)


def _is_settings(value: object) -> bool:
    """Return whether a value is an object of attributes, such as the `config` of a model of transformers."""
    is_other = callable(value) or isinstance(value, Tensor | Enum | Mapping | ModuleType)
    return not is_other and hasattr(value, "__dict__")


def _snapshot(value: Any, depth: int) -> object:
    """Return what shows a later change of a value. Other objects count by their class."""
    if isinstance(value, nn.Parameter):  # a second reference to a weight, which the server may change
        return nn.Parameter
    if isinstance(value, Tensor | np.ndarray):
        return value.detach().clone() if isinstance(value, Tensor) else value.copy()
    if depth and isinstance(value, Mapping):
        return [[repr(key), _snapshot(item, depth - 1)] for key, item in value.items()]
    if depth and isinstance(value, list | tuple):
        return [_snapshot(item, depth - 1) for item in value]
    if isinstance(value, Number | str | set | Enum | np.generic | None):
        return frozenset(value) if isinstance(value, set) else value
    return value if isinstance(value, FunctionType | BuiltinFunctionType) else type(value)


def _is_same(before: Any, after: Any) -> bool:
    if isinstance(before, list) and isinstance(after, list):
        return len(before) == len(after) and all(map(_is_same, before, after, strict=True))
    if isinstance(before, Tensor) and isinstance(after, Tensor):
        values = (each.to_dense().to(before.device).nan_to_num() for each in (before, after))
        return torch.equal(*values)
    if isinstance(before, Tensor | np.ndarray) or isinstance(after, Tensor | np.ndarray):
        return type(before) is type(after) and before.shape == after.shape and before.tobytes() == after.tobytes()
    return bool(before == after or (before != before and after != after))  # NaN stays NaN
