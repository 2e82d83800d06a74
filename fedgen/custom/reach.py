"""Finds the modules and module variables that custom code can reach, without reading arrays or samples."""

from __future__ import annotations

import dis
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from types import FunctionType
from typing import Any

from fedgen.custom.fingerprint import code_within, globals_in
from fedgen.custom.variables import READS_ANY_ATTRIBUTE, VariableReader, is_user_module

FILLING_METHODS = ("append", "add", "setdefault")
DYNAMIC_IMPORTS = {"import_module", "__import__"}


@dataclass
class Reach:
    """What some custom code can reach.

    Attributes:
        modules: The user's modules whose code it uses, `__main__` included.
        variables: The (module, name) of each global that it reads.
        written: Those of the variables that it seems to assign or fill, such as caches and counters.
        functions: The user's functions.
    """

    modules: set[str] = field(default_factory=set)
    variables: set[tuple[str, str]] = field(default_factory=set)
    written: set[tuple[str, str]] = field(default_factory=set)
    functions: list[FunctionType] = field(default_factory=list)


def find_reach(roots: Iterable[object], user_modules: Iterable[str] = ()) -> Reach:
    """Follow these objects into the user's code, which may import `user_modules` inside its functions."""
    walker = _Walker({str(index): root for index, root in enumerate(roots)}, frozenset(user_modules))
    walker.read()
    return walker.reach


class _Everything:
    def __contains__(self, name: object) -> bool:
        return True


class _Walker(VariableReader):
    """Visits the objects that its base class would hash, and also the attributes of data sets."""

    def __init__(self, roots: dict[str, object], user_modules: frozenset[str]) -> None:
        super().__init__(roots, user_modules, moved=None, whole=_Everything())
        self.reach = Reach()

    def digest(self, value: object) -> bytes:
        if not isinstance(value, int | float | str | bytes | None) and id(value) not in self._known:
            self._known[id(value)] = value, b""
            for part in self._parts(value):
                self.digest(part)
        return b""

    def _of_array(self, value: Any) -> Iterator[object]:
        return iter(())

    def _of_data_set(self, data: Any) -> Iterator[object]:
        return iter((type(data), getattr(data, "__dict__", None)))

    def _of_definition(self, value: type | FunctionType) -> Iterable[object]:
        module = sys.modules.get(value.__module__)
        if is_user_module(module):
            self.reach.modules.add(value.__module__)
            name = value.__qualname__.partition(".")[0]
            if name in vars(module):
                self.reach.variables.add((value.__module__, name))
        return super()._of_definition(value)

    def _variables_of(self, function: FunctionType) -> object:
        module = function.__globals__.get("__name__", "")
        if is_user_module(sys.modules.get(module)):
            self.reach.modules.add(module)
            self.reach.functions.append(function)
            self.reach.variables.update((module, name) for name in self._globals_of(function))
            self.reach.written.update((module, name) for name in _written_globals(function))
            self._follow_computed_names(function, module)
        # Functions that were sent by value have globals of their own, although their names are equal.
        return super()._variables_of(function), self._globals_of(function)

    def _follow_computed_names(self, function: FunctionType, module: str) -> None:
        """Reach all that `globals()` may give, and the imported modules below the caller's top folder."""
        codes = [*code_within(function.__code__)]
        names = [module] if any("globals" in globals_in(code) for code in codes) else []
        file = function.__globals__.get("__file__")
        if file and any(DYNAMIC_IMPORTS.intersection(code.co_names) for code in codes):
            folder = Path(file).absolute().parent.joinpath(*[".."] * module.count(".")).resolve()
            files = {name: vars(sys.modules[name]).get("__file__") for name in self._importable & sys.modules.keys()}
            names += [name for name, other in files.items() if other and folder in Path(other).resolve().parents]
        for name in {*names} - {"__main__"}:
            self.reach.modules.add(name)
            members = {key: value for key, value in vars(sys.modules[name]).items() if not key.startswith("__")}
            self.reach.variables.update((name, key) for key in members)
            self._values |= {f"{name}.{key}": value for key, value in members.items()}

    def _add_attributes(self) -> None:
        super()._add_attributes()
        reads_all = bool(self._words & READS_ANY_ATTRIBUTE)
        for name, module in self._user_modules.items():
            self.reach.modules.add(name)
            self.reach.variables.update((name, each) for each in vars(module) if reads_all or each in self._words)


def _written_globals(function: FunctionType) -> Iterator[str]:
    """Yield the globals that a function assigns, or fills as in `NAME[key] = value` and `NAME.append(value)`."""
    for code in code_within(function.__code__):
        steps = [*dis.get_instructions(code)]
        targets = {_start_of(step) for step in steps if step.opname == "STORE_SUBSCR"}
        for step, following in pairwise(steps):
            is_filled = _start_of(step) in targets or following.argval in FILLING_METHODS
            if step.opname == "STORE_GLOBAL" or (step.opname == "LOAD_GLOBAL" and is_filled):
                yield step.argval


def _start_of(step: dis.Instruction) -> object:
    """Return the line and column at which an instruction's expression begins."""
    return step.positions and (step.positions.lineno, step.positions.col_offset)
