"""Moves what crosses to and from the user's code between the host and a GPU."""

from __future__ import annotations

from collections.abc import Callable, Mapping, MutableMapping, MutableSequence
from contextlib import AbstractContextManager, nullcontext, suppress
from copy import copy, deepcopy
from functools import partial
from inspect import signature
from itertools import chain
from types import ModuleType
from typing import Any, TypeVar

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_map

from fedgen.errors import SettingError
from fedgen.machine.device import HOST, gpus, to_without_waiting

Made = TypeVar("Made")

ATOMS = (str, bytes, int, float, type, ModuleType, type(None))

DEPTH = 8
"""The number of nested containers that are searched, which also ends cycles of references."""


def to_device(value: Any, device: torch.device, depth: int = DEPTH) -> Any:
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
        return value if is_on_device else deepcopy(value).to(device)
    if isinstance(value, ATOMS) or callable(value) or not depth:
        return value
    if callable(getattr(value, "to", None)):
        options = {"non_blocking": True} if device != HOST and _takes_non_blocking(value.to) else {}
        return copy(value).to(device, **options)  # some, such as a `BatchEncoding`, move in place
    old_items = _items_of(value)
    old_attributes = _attributes_of(value)
    items = _move_members(old_items, device, depth - 1)
    attributes = _move_members(old_attributes, device, depth - 1)
    return _with_members(value, items, attributes) if items or attributes else value


def _move_members(members: Mapping[Any, object], device: torch.device, depth: int) -> dict[Any, object]:
    """Move the members of a container, and return only those that had to be replaced."""
    replaced = {}
    for key, member in members.items():
        moved = to_device(member, device, depth)
        if moved is not member:
            replaced[key] = moved
    return replaced


def _takes_non_blocking(method: Callable[..., object]) -> bool:
    with suppress(TypeError, ValueError):  # it has no signature
        return "non_blocking" in signature(method).parameters
    return False


def to_host(value: Any) -> Any:
    """Apply `to_device` for the host, which costs nothing in a process that has used no GPU."""
    return to_device(value, HOST) if torch.cuda.is_initialized() else value


def _items_of(value: object) -> Mapping[Any, object]:
    if isinstance(value, Mapping):
        return value
    return dict(enumerate(value)) if isinstance(value, tuple | MutableSequence) else {}


def _attributes_of(value: object) -> dict[str, object]:
    slots = (name for kind in type(value).__mro__ for name in vars(kind).get("__slots__", ()))
    names = (*getattr(value, "__dict__", ()), *(name for name in slots if not name.startswith("__")))
    return {name: getattr(value, name, None) for name in names}


def _with_members(container: Any, items: Mapping[Any, object], attributes: Mapping[str, object]) -> Any:
    """Return a copy of a container in which these items and attributes are replaced."""
    kind: Any = type(container)
    if isinstance(container, tuple):
        values = [items.get(index, each) for index, each in enumerate(container)]
        is_named_tuple = hasattr(container, "_fields")
        return kind(*values) if is_named_tuple else kind(values)
    if isinstance(container, Mapping) and not isinstance(container, MutableMapping) and not attributes:
        return kind({**container, **items})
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
        moved = partial(criterion_on(criterion.func, device), *criterion.args, **to_device(criterion.keywords, device))
        vars(moved).update(vars(criterion))  # such as lower_is_better
        return moved
    return to_device(criterion, device)


class _CudaAsHost(TorchFunctionMode):
    """Runs on the host every operation that names a CUDA device, or that gets a CUDA tensor."""

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is Tensor.cuda:
            return args[0].cpu()
        if func is Tensor.type and len(args) > 1 and getattr(args[1], "is_cuda", False):  # as torch.cuda.FloatTensor
            return args[0].to(HOST, args[1].dtype)
        if func is Tensor.to and len(args) > 1 and type(args[1]) is int:  # the number of a GPU
            args = args[0], HOST, *args[2:]
        if kwargs and type(kwargs.get("device")) is int:
            kwargs = kwargs | {"device": HOST}
        if getattr(func, "__name__", "") not in ("device", "__get__", "__set__"):  # which compute nothing
            args, kwargs = tree_map(_without_cuda, (args, kwargs))
        return func(*args, **(kwargs or {}))


def _without_cuda(argument: object) -> object:
    if isinstance(argument, Tensor):
        return argument.cpu() if argument.is_cuda else argument
    names_cuda = isinstance(argument, str | torch.device) and str(argument).partition(":")[0] == "cuda"
    return HOST if names_cuda else argument


def cuda_as_host(is_needed: bool = True) -> AbstractContextManager[object]:
    """Return a context in which code that was written for a GPU, such as `x.cuda()`, computes on the host.

    >>> with cuda_as_host():
    ...     torch.ones(1, device="cuda:1") + nn.Linear(1, 1).cuda().bias.detach().to("cuda") * 0
    tensor([1.])
    """
    return _CudaAsHost() if is_needed else nullcontext()


def made_anywhere(make: Callable[[], Made]) -> Made:
    """Call a function that creates a module, and again with `cuda_as_host` if it fails in a process without a GPU."""
    rng_state = torch.get_rng_state()
    try:
        return make()
    except (RuntimeError, AssertionError, SettingError) as error:  # of a CUDA build, a CPU build, and the registry
        is_about_cuda = "CUDA" in str(error) or "NVIDIA" in str(error)
        if not is_about_cuda or gpus():
            raise
    torch.set_rng_state(rng_state)
    with cuda_as_host():
        return make()
