"""Copies a user's module, so that training does not change the original.

`deepcopy` alone is not enough. After `self.head = lambda x: self.linear(x)`, for example, the copy would still call the
original's layer. `deep_copy` corrects that. `snapshot` applies it to a module that the user passes as an object, and
`unshared` to one that a function such as `lambda: net` returns again and again.

`copies` is always the memo of `deepcopy`: the id of an original object -> its copy.
"""

import warnings
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from copy import deepcopy
from dataclasses import dataclass
from types import CellType, FunctionType
from typing import Any

import torch
from torch import Tensor, nn

from fedgen.basics.notes import Topic
from fedgen.custom.torchscript import refuse_exported
from fedgen.custom.tracebacks import format_exception
from fedgen.custom.weight_copies import (
    check_supported,
    contains_hugging_face,
    converted_weights,
    is_hugging_face,
    remember_gpu_weights,
    runs_only_library_code,
)
from fedgen.errors import SettingError
from fedgen.machine.random_generator import own_global_generators

DROPPED_HOOKS = "_fedgen_hook_warning"
"""The attribute in which a copy keeps the warning about the hooks of its original."""


@dataclass
class WeightLoan:
    """Lets `unshared` return a module with the memory of the original's weights. `is_used` says whether it has."""

    is_used: bool = False


_LOAN: ContextVar[WeightLoan | None] = ContextVar("loan", default=None)


@contextmanager
def borrowing_weights(only_reads: bool) -> Iterator[WeightLoan]:
    """If the caller `only_reads` the weights of a model of transformers or peft, do not copy them."""
    loan = WeightLoan()
    with _LOAN.set(loan if only_reads else None):
        yield loan


def deep_copy[ModuleT: nn.Module](module: ModuleT, prepared_copies: Mapping[int, object] | None = None) -> ModuleT:
    """Copy a module like `deepcopy`, but also computed tensors, gradient hooks, and closures over its layers.

    `prepared_copies` are the copies of some tensors, by the ids of the originals.

    Only the closures of attributes and forward hooks are redirected to the copy. Other hooks, default arguments, and
    the helper functions that a closure calls still refer to the original. Of a parameter's hooks, only
    those of `register_hook` are copied.
    """
    copies = _copy_special_attributes(module)
    copies.update(prepared_copies or {})
    copy = deepcopy(module, copies)  # which takes what it finds in `copies`, and adds all that it copies
    _copy_gradient_hooks(module, copies)
    _rebind_closures(copy, copies)
    return copy


def _copy_special_attributes(module: nn.Module) -> dict[int, Any]:
    """Return the `copies` of what `deepcopy` refuses, or would spend most of its time on."""
    copies: dict[int, Any] = {}
    for layer in module.modules():
        for value in [*vars(layer).values(), *layer.buffers(recurse=False)]:
            if isinstance(value, Tensor) and not value.is_leaf:  # a computed tensor
                copies[id(value)] = value.detach().clone()
            elif type(value) in (OrderedDict, set) and not value:  # each layer has a dozen empty tables of hooks
                copies[id(value)] = type(value)()
    return copies


def describe_dropped_hooks(module: nn.Module) -> str:
    """Return a warning if parameters have post-accumulate hooks, or `record_dropped_hooks` found some, or else "".

    No copy gets them, as they often step an optimiser of the original parameter.
    """
    names = [name for name, parameter in module.named_parameters() if parameter._post_accumulate_grad_hooks]
    if not names:
        recorded = [vars(layer)[DROPPED_HOOKS] for layer in module.modules() if DROPPED_HOOKS in vars(layer)]
        return Topic.UNTRAINED.warning(recorded[0]) if recorded else ""
    return Topic.UNTRAINED.warning(
        f"training may skip the hooks from register_post_accumulate_grad_hook, such as that of {names[0]!r}, because "
        "copies of the module lack them; to change a gradient, use register_hook"
    )


def record_dropped_hooks(original: nn.Module, copy: nn.Module) -> nn.Module:
    """Return the copy with that warning attached, for a run that never sees the original."""
    if warning := describe_dropped_hooks(original):
        vars(copy)[DROPPED_HOOKS] = str(warning)
    return copy


def _copy_gradient_hooks(module: nn.Module, copies: dict[int, Any]) -> None:
    for original in module.parameters():
        parameter = copies.get(id(original), original)
        if original._backward_hooks and parameter.requires_grad and not parameter._backward_hooks:
            for hook in original._backward_hooks.values():
                parameter.register_hook(hook)


def _rebind_closures(copy: nn.Module, copies: dict[int, Any]) -> None:
    """Make the functions and hooks of a copy refer to its own layers. `deepcopy` leaves them with the originals."""
    for layer in copy.modules():
        tables: list[dict[Any, Any]] = [vars(layer), layer._forward_pre_hooks, layer._forward_hooks]
        for table in tables:
            for key, value in table.items():
                if isinstance(value, FunctionType) and value.__closure__:
                    table[key] = _rebind_function(value, copies)


def _rebind_function(function: FunctionType, copies: dict[int, Any]) -> FunctionType:
    """Return the function with copies, by id, in place of the variables of its closure."""
    old_cells = function.__closure__ or ()
    cells = tuple(_rebind_cell(cell, copies) for cell in old_cells)
    if all(new is old for new, old in zip(cells, old_cells, strict=True)):
        return function
    rebound = FunctionType(function.__code__, function.__globals__, function.__name__, function.__defaults__, cells)
    rebound.__kwdefaults__ = function.__kwdefaults__
    vars(rebound).update(vars(function))
    return rebound


def _rebind_cell(cell: CellType, copies: dict[int, Any]) -> CellType:
    """Return the cell that holds a closure's variable in the copy. Functions that shared a cell share the new one."""
    is_assigned = cell != CellType()
    if not is_assigned or id(cell.cell_contents) not in copies:
        return cell
    if id(cell) not in copies:
        copies[id(cell)] = CellType(copies[id(cell.cell_contents)])
    new_cell: CellType = copies[id(cell)]
    return new_cell


def unshared(make: Callable[[], object]) -> object:
    """Call `make`. If it returns a module with parameters that already existed, and so are the user's, copy that."""
    new_ids = set[int]()

    def record(layer: nn.Module, name: str, parameter: nn.Parameter) -> None:
        new_ids.add(id(parameter))

    with nn.modules.module.register_module_parameter_registration_hook(record):
        module = make()
    if not isinstance(module, nn.Module) or _parameter_ids(module) <= new_ids:
        return module
    # The hook also misses new parameters from `deepcopy`. Only a second call shows whether parameters are reused.
    with own_global_generators():
        second = make()
    is_shared = isinstance(second, nn.Module) and _parameter_ids(second) & _parameter_ids(module)
    if not is_shared:
        return module
    loan = _LOAN.get() if runs_only_library_code(module) else None
    if loan is not None:
        loan.is_used = True
    return record_dropped_hooks(module, _copy_to_host(module, copies_weights=loan is None))


def _parameter_ids(module: nn.Module) -> set[int]:
    return {id(parameter) for parameter in module.parameters()}


def snapshot(module: nn.Module) -> nn.Module:
    """Copy a module to the host, without gradients. Raises SettingError.

    The copy of a module in evaluation mode is put in training mode. Otherwise, each layer keeps its mode.
    """
    check_supported(module)
    refuse_exported(module)
    if warning := describe_dropped_hooks(module):  # recording it would change the hash of the copy
        warnings.warn(str(warning), stacklevel=2)
    copy = _copy_to_host(module)
    if is_hugging_face(module):
        remember_gpu_weights(module)  # so that training can share their memory, if they are frozen
    return copy if copy.training else copy.train()


def _copy_to_host(module: nn.Module, copies_weights: bool = True) -> nn.Module:
    try:
        # `deepcopy` would duplicate the weights on their GPU, which may lack the room for those of a large model.
        large_weights = [*module.parameters()] if contains_hugging_face(module) else []
        on_host = converted_weights(module, large_weights, lambda weight: weight.to("cpu", copy=copies_weights))
        with torch.no_grad():  # TorchScript would attach the copies of its weights to the originals
            return deep_copy(module, prepared_copies=on_host).cpu()
    except Exception as error:
        name = type(module).__name__
        raise SettingError(
            f"the {name} in the experiment cannot be copied ({format_exception(error)}); pass a function that creates "
            f"one, such as lambda: {name}(...)"
        ) from error
