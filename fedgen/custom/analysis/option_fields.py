"""Finds in the bytecode of a function which fields of a variable it reads, as in `args.lr` or `config["lr"]`."""

import dis
import sys
from argparse import Namespace
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from functools import partial
from types import CellType, CodeType, FunctionType, SimpleNamespace
from typing import Any, NamedTuple

from fedgen.custom.analysis.bytecode import instructions_of, walk_code
from fedgen.custom.analysis.passed_arguments import Load, simple_calls
from fedgen.custom.origin import is_user_code

READS_ANY_LOCAL = {"locals", "eval", "exec", "vars"}

ABSENT_FIELD = b"absent field"
"""Stands for the value of a field that `getattr` or `get` does not find."""


class _Access(NamedTuple):
    """A read of an attribute or a key. If it `is_optional`, the field need not exist."""

    field: Any
    is_key: bool
    is_optional: bool = False


def fields_read(function: FunctionType, name: str, options: Any, is_global: bool = True) -> dict[str, object]:
    """Return the fields of a variable that a function reads, itself or through the user's functions that it calls.

    The result is {} if the variable is used in any other way too.

    >>> fields_read(lambda: args.lr, "args", Namespace(lr=0.1, resume=True))
    {'.lr': 0.1}
    """
    if has_both := is_config(options):  # its fields are keys and attributes
        options = config_values(options)
    has_keys = type(options) is dict
    if not (has_keys or type(options) in (Namespace, SimpleNamespace) or is_dataclass(type(options))):
        return {}
    values = options if has_keys else getattr(options, "__dict__", {})
    fields = {}
    for access in _accesses_of(function, name, is_global, visited=set()):
        if access is None or (access.is_key != has_keys and not has_both):
            return {}
        is_computed = not has_keys and (hasattr(type(options), access.field) or hasattr(type(options), "__getattr__"))
        if access.field not in values and (is_computed or not access.is_optional):
            return {}
        suffix = f"[{access.field!r}]" if has_keys else f".{access.field}"
        fields[suffix] = values.get(access.field, ABSENT_FIELD)
    return fields


def is_config(value: object) -> bool:
    """Return whether a value is a container of OmegaConf, as Hydra passes one, without importing that."""
    return type(value).__module__ in ("omegaconf.dictconfig", "omegaconf.listconfig")


def config_values(config: Any) -> dict[object, object]:
    """Return the values of such a container with interpolations resolved, except those that cannot be read."""
    values = {}
    for key in config if isinstance(config, Mapping) else range(len(config)):
        with suppress(sys.modules["omegaconf.errors"].OmegaConfBaseException):  # such as the missing value "???"
            values[key] = config[key]
    return values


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
) -> Iterator[_Access | None]:
    """Yield what each load of a variable reads, also in the functions that get it as an argument; None if no field."""
    for code in walk_code(function.__code__):
        instructions = instructions_of(code)
        last = len(instructions) - 1
        if not is_global and READS_ANY_LOCAL.intersection(code.co_names):
            yield None
        calls = list(simple_calls(code, {"getattr": getattr} | function.__globals__))
        receivers, lookups = _receivers_of(name, calls, function), _lookups_in(name, calls)
        for index, instruction in enumerate(instructions[:last]):
            loaded = _loaded_globals(instruction) if is_global else _loaded_locals(instruction, code)
            if loaded.count(name) == 1 and (receiver := receivers.get(instruction.offset)):
                if receiver not in visited:
                    visited.add(receiver)
                    yield from _accesses_of(*receiver, is_global=False, visited=visited)
            elif name in loaded[:-1]:  # another variable follows
                yield None
            elif name in loaded:
                access = _direct_access(instructions[index + 1], instructions[min(index + 2, last)])
                yield lookups.get(instruction.offset, access)


def _direct_access(first: dis.Instruction, second: dis.Instruction) -> _Access | None:
    """Return the field that two instructions read of the value before them, as in `args.lr` or `config["lr"]`."""
    if first.opname == "LOAD_ATTR":
        return _Access(first.argval, is_key=False)
    is_subscript = second.opname == "BINARY_OP" and second.argrepr == "[]"
    return _Access(first.argval, is_key=True) if first.opname == "LOAD_CONST" and is_subscript else None


def _lookups_in(name: str, calls: list[partial[object]]) -> dict[int, _Access]:
    """Return {offset of a load of the variable: the field}, for `getattr(args, "lr", 1)` and `config.get("lr")`."""
    lookups = {}
    for call in calls:
        if (call.func is getattr or call.func is dict.get) and len(call.args) >= 2:
            owner, field = call.args[:2]
            if owner.name == name and field.is_constant and isinstance(field.name, str):
                lookups[owner.offset] = _Access(field.name, is_key=call.func is not getattr, is_optional=True)
    return lookups


def _receivers_of(name: str, calls: list[partial[object]], caller: FunctionType) -> dict[int, tuple[FunctionType, str]]:
    """Return {offset of a load of the variable: the user's function to which it is passed, and its parameter}."""
    receivers = {}
    for function, arguments in filter(None, map(bound_arguments, calls)):
        if function.__globals__ is caller.__globals__ or is_user_code(function.__code__.co_filename):
            for parameter, load in arguments.items():
                if isinstance(load, Load) and isinstance(load.name, str) and load.name == name:
                    receivers[load.offset] = function, parameter
    return receivers


def _loaded_globals(instruction: dis.Instruction) -> tuple[str, ...]:
    return (instruction.argval,) if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME") else ()


def _loaded_locals(instruction: dis.Instruction, code: CodeType) -> tuple[str, ...]:
    """Return the local and enclosed variables that an instruction loads, which may be two."""
    if "LOAD" in instruction.opname and "DEREF" in instruction.opname:
        return (instruction.argval,)
    if "LOAD_FAST" not in instruction.opname:
        return ()
    names = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
    cells = *code.co_cellvars, *code.co_freevars  # loading the cell itself only passes it to a nested function
    return tuple("" if name in cells else name for name in names)
