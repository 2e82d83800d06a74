"""Copies of a user's module that share nothing with it."""

from __future__ import annotations

from copy import deepcopy
from types import CellType, FunctionType
from typing import Any

from torch import Tensor, nn

from fedgen.basics.own_code import format_exception
from fedgen.errors import SettingError


def independent_copy(module: nn.Module) -> nn.Module:
    """Copy a module like `deepcopy`, but also its computed tensors, and the closures that refer to its layers."""
    attributes = [value for part in module.modules() for value in (*vars(part).values(), *part.buffers(False))]
    computed = (value for value in attributes if isinstance(value, Tensor) and not value.is_leaf)
    copies: dict[int, Any] = {id(value): value.detach().clone() for value in computed}
    copy = deepcopy(module, copies)
    for part in copy.modules():
        for table in (vars(part), *(value for value in vars(part).values() if type(value).__module__ == "collections")):
            for key, value in table.items() if isinstance(table, dict) else ():
                if isinstance(value, FunctionType) and value.__closure__:
                    table[key] = _rebound(value, copies)
    return copy


def _rebound(function: FunctionType, copies: dict[int, Any]) -> FunctionType:
    """Return the function with copies, by id, in place of the variables of its closure."""
    cells = tuple(
        CellType(copies[id(cell.cell_contents)]) if cell != CellType() and id(cell.cell_contents) in copies else cell
        for cell in function.__closure__ or ()
    )
    rebound = FunctionType(function.__code__, function.__globals__, function.__name__, function.__defaults__, cells)
    rebound.__kwdefaults__ = function.__kwdefaults__
    return rebound


def snapshot(module: nn.Module) -> nn.Module:
    """Copy a module to the host, without gradients and in training mode. Raises SettingError."""
    try:
        copy = independent_copy(module).cpu()
    except Exception as error:
        name = type(module).__name__
        raise SettingError(
            f"the {name} in the experiment cannot be copied ({format_exception(error)}); pass a function that creates "
            f"one, such as lambda: {name}(...)"
        ) from error
    copy.zero_grad()
    return copy if copy.training else copy.train()
