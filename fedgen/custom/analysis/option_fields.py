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
from fedgen.custom.analysis.passed_arguments import Load, simple_calls
from fedgen.custom.origin import is_user_code

READS_ANY_LOCAL = {"locals", "eval", "exec", "vars"}


def fields_read(function: FunctionType, name: str, options: Any, is_global: bool = True) -> dict[str, object]:
    """Return the fields of a variable that a function reads, itself or through the user's functions that it calls.

    The result is {} if the variable is used in any other way too.

    >>> fields_read(lambda: args.lr, "args", Namespace(lr=0.1, resume=True))
    {'.lr': 0.1}
    """
    has_keys = type(options) is dict
    if not (has_keys or type(options) in (Namespace, SimpleNamespace) or is_dataclass(type(options))):
        return {}
    values = options if has_keys else getattr(options, "__dict__", {})
    fields = {}
    for access, following in _accesses_of(function, name, is_global, visited=set()):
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


def narrow_options(
    function: FunctionType, variables: Mapping[str, object], is_global: bool = False
) -> dict[str, object]:
    """Replace each variable of which a function reads only certain fields by these fields."""
    return {name: fields_read(function, name, value, is_global) or value for name, value in variables.items()}


def closure_and_defaults(function: FunctionType) -> dict[str, object]:
    """Return the values that a function holds, by the names under which its code reads them."""
    code = function.__code__
    cells = zip(code.co_freevars, function.__closure__ or (), strict=True)
    closure = {name: cell.cell_contents for name, cell in cells if cell != CellType()}  # some may not be assigned yet
    defaults = zip(reversed(code.co_varnames[: code.co_argcount]), reversed(function.__defaults__ or ()), strict=False)
    return closure | dict(defaults) | (function.__kwdefaults__ or {})


def bound_arguments(bound: partial[object]) -> tuple[FunctionType, dict[str, object]] | None:
    """Return the function that a partial calls, with its arguments by name; None unless each has its own parameter."""
    is_class = type(bound.func) is type and bound.func.__new__ is object.__new__  # type: ignore[comparison-overlap]
    function = bound.func.__init__ if is_class else bound.func
    if not isinstance(function, FunctionType):
        return None
    code = function.__code__
    positional = code.co_varnames[is_class : code.co_argcount]
    by_keyword = code.co_varnames[code.co_posonlyargcount : code.co_argcount + code.co_kwonlyargcount]
    if len(bound.args) > len(positional) or not bound.keywords.keys() <= set(by_keyword):
        return None
    return function, dict(zip(positional, bound.args, strict=False)) | bound.keywords


def _accesses_of(
    function: FunctionType, name: str, is_global: bool, visited: set[tuple[FunctionType, str]]
) -> Iterator[tuple[dis.Instruction, dis.Instruction]]:
    """Yield the two instructions after each load of a variable, also in the functions that get it as an argument.

    Where it is certain that no field is read, both are some other instruction.
    """
    for code in walk_code(function.__code__):
        instructions = list(dis.get_instructions(code))
        last = len(instructions) - 1
        if not is_global and READS_ANY_LOCAL.intersection(code.co_names):
            yield instructions[last], instructions[last]
        receivers = _receivers_of(name, code, function)
        for index, instruction in enumerate(instructions[:last]):
            loaded = _loaded_globals(instruction) if is_global else _loaded_locals(instruction, code)
            if loaded.count(name) == 1 and (receiver := receivers.get(instruction.offset)):
                if receiver not in visited:
                    visited.add(receiver)
                    yield from _accesses_of(*receiver, is_global=False, visited=visited)
            elif name in loaded[:-1]:  # another variable follows
                yield instruction, instruction
            elif name in loaded:
                yield instructions[index + 1], instructions[min(index + 2, last)]


def _receivers_of(name: str, code: CodeType, caller: FunctionType) -> dict[int, tuple[FunctionType, str]]:
    """Return {offset of a load of the variable: the user's function to which it is passed, and its parameter}."""
    receivers = {}
    for function, arguments in filter(None, map(bound_arguments, simple_calls(code, caller.__globals__))):
        if function.__globals__ is caller.__globals__ or is_user_code(function.__code__.co_filename):
            for parameter, load in arguments.items():
                if isinstance(load, Load) and isinstance(load.name, str) and load.name == name:
                    receivers[load.offset] = function, parameter
    return receivers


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
