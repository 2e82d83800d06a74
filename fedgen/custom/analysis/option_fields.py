"""Finds in the bytecode of a function which fields of a variable it reads, as in `args.lr` or `config["lr"]`."""

from __future__ import annotations

import dis
from argparse import Namespace
from collections.abc import Iterator, Mapping
from dataclasses import is_dataclass
from functools import partial
from types import CellType, CodeType, FunctionType, SimpleNamespace
from typing import Any

from fedgen.custom.analysis.bytecode import walk_code

READS_ANY_LOCAL = {"locals", "eval", "exec", "vars"}


def fields_read(code: CodeType, name: str, options: Any, is_global: bool = True) -> dict[str, object]:
    """Return the fields of a variable that some code reads, or {} if it uses the variable in any other way too.

    >>> fields_read((lambda: args.lr).__code__, "args", Namespace(lr=0.1, resume=True))
    {'.lr': 0.1}
    """
    has_keys = type(options) is dict
    if not (has_keys or type(options) in (Namespace, SimpleNamespace) or is_dataclass(type(options))):
        return {}
    if not is_global and any(READS_ANY_LOCAL.intersection(nested.co_names) for nested in walk_code(code)):
        return {}
    values = options if has_keys else getattr(options, "__dict__", {})
    fields = {}
    for access, following in _uses_of(code, name, is_global):
        if has_keys:
            is_subscript = following.opname == "BINARY_SUBSCR" or following.argrepr == "[]"  # the latter in Python 3.14
            reads_field = access.opname == "LOAD_CONST" and is_subscript
        else:
            reads_field = access.opname == "LOAD_ATTR"
        if not reads_field or access.argval not in values:
            return {}
        suffix = f"[{access.argval!r}]" if has_keys else f".{access.argval}"
        fields[suffix] = values[access.argval]
    return fields


def narrow_options(code: CodeType, variables: Mapping[str, object], is_global: bool = False) -> dict[str, object]:
    """Replace each variable of which some code reads only certain fields by these fields."""
    return {name: fields_read(code, name, value, is_global) or value for name, value in variables.items()}


def closure_and_defaults(function: FunctionType) -> dict[str, object]:
    """Return the values that a function holds, by the names under which its code reads them."""
    code = function.__code__
    cells = zip(code.co_freevars, function.__closure__ or (), strict=True)
    closure = {name: cell.cell_contents for name, cell in cells if cell != CellType()}  # some may not be assigned yet
    defaults = zip(reversed(code.co_varnames[: code.co_argcount]), reversed(function.__defaults__ or ()), strict=False)
    return closure | dict(defaults) | (function.__kwdefaults__ or {})


def bound_arguments(bound: partial[object]) -> tuple[CodeType, dict[str, object]] | None:
    """Return the code that a partial calls, with its arguments by name; None unless each has its own parameter."""
    is_class = type(bound.func) is type and bound.func.__new__ is object.__new__  # type: ignore[comparison-overlap]
    function = bound.func.__init__ if is_class else bound.func
    if not isinstance(function, FunctionType):
        return None
    code = function.__code__
    positional = code.co_varnames[is_class : code.co_argcount]
    by_keyword = code.co_varnames[code.co_posonlyargcount : code.co_argcount + code.co_kwonlyargcount]
    if len(bound.args) > len(positional) or not bound.keywords.keys() <= set(by_keyword):
        return None
    return code, dict(zip(positional, bound.args, strict=False)) | bound.keywords


def _uses_of(code: CodeType, name: str, is_global: bool) -> Iterator[tuple[dis.Instruction, dis.Instruction]]:
    """Yield the two instructions after each load of a variable. At the end of the code, both are the last one."""
    for nested in walk_code(code):
        instructions = list(dis.get_instructions(nested))
        last = len(instructions) - 1
        for index, instruction in enumerate(instructions[:last]):
            loaded = _loaded_globals(instruction) if is_global else _loaded_locals(instruction, nested)
            if name in loaded[:-1]:  # no field is read of it, as another variable follows
                yield instruction, instruction
            elif name in loaded:
                yield instructions[index + 1], instructions[min(index + 2, last)]


def _loaded_globals(instruction: dis.Instruction) -> tuple[str, ...]:
    return (instruction.argval,) if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME") else ()


def _loaded_locals(instruction: dis.Instruction, code: CodeType) -> tuple[str, ...]:
    """Return the local and enclosed variables that an instruction loads. From Python 3.13 on, these may be two."""
    if "LOAD" in instruction.opname and "DEREF" in instruction.opname:
        return (instruction.argval,)
    if "LOAD_FAST" not in instruction.opname:
        return ()
    names = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
    cells = *code.co_cellvars, *code.co_freevars  # loading the cell itself only passes it to a nested function
    return tuple("" if name in cells else name for name in names)
