"""Moves the batches, losses and other objects of custom code between the CPU, called the *host*, and a GPU."""

from collections.abc import Callable, Hashable, Mapping, MutableMapping, MutableSequence
from contextlib import suppress
from copy import copy
from functools import partial
from itertools import chain
from types import MemberDescriptorType, ModuleType
from typing import Any

import torch
from torch import Tensor, nn

from fedgen.basics.annotations import signature_of
from fedgen.custom.module_copy import deep_copy
from fedgen.machine.device import HOST, to_without_waiting

TYPES_WITHOUT_TENSORS = (str, bytes, int, float, type, ModuleType, type(None))

MAX_DEPTH = 8
"""The number of nested containers that are searched, which also ends cycles of references."""


def to_device(value: Any, device: torch.device, depth: int = MAX_DEPTH) -> Any:
    """Move every tensor, and all else that has a method `to`, in any container. The original stays unchanged.

    A container keeps its class. It is a mapping, a sequence or any object with attributes, such as a dataclass.

    >>> from collections import UserDict
    >>> to_device(UserDict(x=[torch.ones(1), "text"]), torch.device("meta"))
    {'x': [tensor(..., device='meta', size=(1,)), 'text']}
    """
    if isinstance(value, Tensor):
        return to_without_waiting(value, device)
    if isinstance(value, nn.Module):
        is_on_device = all(each.device == device for each in chain(value.parameters(), value.buffers()))
        return value if is_on_device else deep_copy(value).to(device)
    if isinstance(value, TYPES_WITHOUT_TENSORS) or callable(value) or not depth:
        return value
    if callable(getattr(value, "to", None)):
        options = {"non_blocking": True} if device != HOST and _takes_non_blocking(value.to) else {}
        return copy(value).to(device, **options)  # some, such as a `BatchEncoding`, move in place
    moved_items = _move_members(_items_of(value), device, depth - 1)
    moved_attributes = _move_members(attributes_of(value), device, depth - 1)
    return _with_members(value, moved_items, moved_attributes) if moved_items or moved_attributes else value


def _move_members(members: Mapping[Any, object], device: torch.device, depth: int) -> dict[Any, object]:
    """Move the members of a container, and return only those that had to be replaced."""
    replaced = {}
    for key, member in members.items():
        moved = to_device(member, device, depth)
        if moved is not member:
            replaced[key] = moved
    return replaced


def map_leaves(value: Any, change: Callable[[Hashable, Any], object], path: tuple[Hashable, ...] = ()) -> Any:
    """Replace all that is no container, as `to_device` knows them, by change(path, leaf). Originals stay unchanged.

    >>> map_leaves({"x": [1, 2]}, lambda path, leaf: -leaf)
    {'x': [-1, -2]}
    """
    is_leaf = isinstance(value, (Tensor, *TYPES_WITHOUT_TENSORS)) or callable(value) or len(path) > MAX_DEPTH
    members = ({}, {}) if is_leaf else (_items_of(value), attributes_of(value))
    if not any(members):
        return change(path, value)
    changed: tuple[dict[Any, object], ...] = ({}, {})
    for before, after in zip(members, changed, strict=True):
        for key, member in before.items():
            if (new := map_leaves(member, change, (*path, (type(value), key)))) is not member:
                after[key] = new
    return _with_members(value, *changed) if any(changed) else value


def _takes_non_blocking(method: Callable[..., object]) -> bool:
    with suppress(TypeError, ValueError):  # it has no signature
        return "non_blocking" in signature_of(method).parameters
    return False


def to_host(value: Any) -> Any:
    """Apply `to_device` for the host, which costs nothing in a process that has used no GPU."""
    return to_device(value, HOST) if torch.cuda.is_initialized() else value


def _items_of(value: object) -> Mapping[Any, object]:
    if isinstance(value, Mapping):
        return value
    return dict(enumerate(value)) if isinstance(value, tuple | MutableSequence) else {}


def attributes_of(value: object) -> dict[str, object]:
    """Return the attributes in an object's dictionary and in its slots."""
    names = list(getattr(value, "__dict__", ()))
    for base in type(value).__mro__:
        if "__slots__" in vars(base):  # each slot has a descriptor, under the mangled name if it is private
            names += [name for name, member in vars(base).items() if isinstance(member, MemberDescriptorType)]
    return {name: getattr(value, name, None) for name in names}


def _with_members(container: Any, items: Mapping[Any, object], attributes: Mapping[str, object]) -> Any:
    """Return a copy of a container in which these items and attributes are replaced."""
    container_class: Any = type(container)
    if isinstance(container, tuple):
        values = [items.get(index, each) for index, each in enumerate(container)]
        is_named_tuple = hasattr(container, "_fields")
        return container_class(*values) if is_named_tuple else container_class(values)
    is_read_only_mapping = isinstance(container, Mapping) and not isinstance(container, MutableMapping)
    if is_read_only_mapping and not attributes:
        return container_class({**container, **items})
    result = copy(container)
    for name, value in attributes.items():
        if name in getattr(result, "__dict__", ()):
            vars(result)[name] = value
        else:
            object.__setattr__(result, name, value)  # which a frozen dataclass allows
    if isinstance(result, MutableMapping | MutableSequence):
        for key, value in items.items():
            result[key] = value
    return result


def criterion_on(criterion: Any, device: torch.device) -> Any:
    """Move a loss or metric that is a module, and the modules and tensors that are bound to a function as settings."""
    if device == HOST and not torch.cuda.is_initialized():
        return criterion
    if type(criterion) is partial:
        arguments = to_device(criterion.args, device)
        keywords = to_device(criterion.keywords, device)
        moved = partial(criterion_on(criterion.func, device), *arguments, **keywords)
        vars(moved).update(vars(criterion))  # such as lower_is_better
        return moved
    return to_device(criterion, device)
