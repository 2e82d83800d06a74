"""Finds in the bytecode of a function which fields of a global it reads, as in `args.lr` or `config["lr"]`."""

from __future__ import annotations

import dis
from argparse import Namespace
from collections.abc import Iterator
from dataclasses import is_dataclass
from types import CodeType, SimpleNamespace
from typing import Any

from fedgen.custom.analysis.bytecode import walk_code


def fields_read(code: CodeType, name: str, options: Any) -> dict[str, object]:
    """Return the fields of a global that some code reads, or {} if it uses the global in any other way too.

    >>> fields_read((lambda: args.lr).__code__, "args", Namespace(lr=0.1, resume=True))
    {'.lr': 0.1}
    """
    has_keys = type(options) is dict
    if not (has_keys or type(options) in (Namespace, SimpleNamespace) or is_dataclass(type(options))):
        return {}
    values = options if has_keys else getattr(options, "__dict__", {})
    fields = {}
    for access, following in _uses_of_global(code, name):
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


def _uses_of_global(code: CodeType, name: str) -> Iterator[tuple[dis.Instruction, dis.Instruction]]:
    """Yield the two instructions after each load of a global. At the end of the code, both are the last one."""
    for nested in walk_code(code):
        instructions = list(dis.get_instructions(nested))
        last = len(instructions) - 1
        for index, instruction in enumerate(instructions[:last]):
            if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME") and instruction.argval == name:
                yield instructions[index + 1], instructions[min(index + 2, last)]
