"""Finds the modules and module variables that custom code can reach, without reading arrays or samples."""

from __future__ import annotations

import dis
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from types import FunctionType
from typing import Any

from fedgen.custom.fingerprint import code_within, globals_in
from fedgen.custom.variables import READS_ANY_ATTRIBUTE, VariableReader, is_user_module

FILLING_METHODS = {"append", "add", "setdefault"}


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
        # Functions that were sent by value have globals of their own, although their names are equal.
        return super()._variables_of(function), self._globals_of(function)

    def _add_attributes(self) -> None:
        super()._add_attributes()
        reads_all = bool(self._words & READS_ANY_ATTRIBUTE)
        for name, module in self._user_modules.items():
            self.reach.modules.add(name)
            self.reach.variables.update((name, each) for each in vars(module) if reads_all or each in self._words)


def _written_globals(function: FunctionType) -> Iterator[str]:
    """Yield the globals that a function assigns, and all that it reads if it fills any container."""
    for code in code_within(function.__code__):
        steps = [*dis.get_instructions(code)]
        yield from (step.argval for step in steps if step.opname == "STORE_GLOBAL")
        if FILLING_METHODS.intersection(code.co_names) or any(step.opname == "STORE_SUBSCR" for step in steps):
            yield from globals_in(code)
