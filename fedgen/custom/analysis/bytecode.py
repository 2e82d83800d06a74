"""Reads from the bytecode of a function which globals it uses, without running it."""

import dis
from collections.abc import Iterator
from functools import lru_cache
from itertools import pairwise
from types import CodeType, FunctionType

FILLING_METHODS = ("append", "add", "setdefault")


def walk_code(code: CodeType) -> Iterator[CodeType]:
    """Yield the code of a function, and that of the functions and classes which it defines."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from walk_code(constant)


@lru_cache(maxsize=1024)
def instructions_of(code: CodeType) -> tuple[dis.Instruction, ...]:
    """Disassemble a code object. It is immutable, so a function that is defined anew or reloaded has another one."""
    return tuple(dis.get_instructions(code))


def global_names_in(code: CodeType) -> Iterator[str]:
    """Yield the global and built-in names that a code object reads."""
    return (each.argval for each in instructions_of(code) if each.opname in ("LOAD_GLOBAL", "LOAD_NAME"))


def written_globals(function: FunctionType) -> Iterator[str]:
    """Yield the globals that a function assigns, or fills as in `NAME[key] = value` and `NAME.append(value)`."""
    for code in walk_code(function.__code__):
        instructions = instructions_of(code)
        # The assignment `NAME[key] = value` begins at the same source position as its load of NAME.
        item_assignments = {_start_of(current) for current in instructions if current.opname == "STORE_SUBSCR"}
        for current, following in pairwise(instructions):
            is_filled = _start_of(current) in item_assignments or following.argval in FILLING_METHODS
            if current.opname == "STORE_GLOBAL" or (current.opname == "LOAD_GLOBAL" and is_filled):
                yield current.argval


def _start_of(instruction: dis.Instruction) -> object:
    """Return the line and column at which an instruction's expression begins."""
    return instruction.positions and (instruction.positions.lineno, instruction.positions.col_offset)
