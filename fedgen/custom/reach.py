"""Finds the modules and module variables that custom code can reach, without reading arrays or samples.

`_Walker` reuses the traversal of two classes. `Hasher` (`fingerprint.py`) breaks any object into its `_parts`, and
calls `digest` on each. `VariableReader` (`variables.py`) adds a work list: its `read` visits every variable in
`_variables`, and visiting a function adds the globals that it reads. The walker overrides their hooks to record
what they visit. The code is never run, so the result may include more than it uses.
"""

from __future__ import annotations

import dis
import re
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from types import CodeType, FunctionType, ModuleType
from typing import Any

from fedgen.custom.fingerprint import global_names_in, walk_code
from fedgen.custom.variables import READS_ANY_ATTRIBUTE, VariableReader, is_user_module

FILLING_METHODS = ("append", "add", "setdefault")
DYNAMIC_IMPORTS = {"import_module", "__import__"}


@dataclass
class Reach:
    """What some custom code can reach.

    Attributes:
        modules: The user's modules whose code it uses, `__main__` included.
        required: Those of them that it uses without importing them inside a function.
        unimported: The modules that its functions may import, and that nothing has imported yet.
        variables: The (module, name) of each global that it reads.
        written: Those of the variables that it seems to assign or fill, such as caches and counters.
        functions: The user's functions.
        strings: The texts in its code and values.
        objects: All other objects that it can reach.
    """

    modules: set[str] = field(default_factory=set)
    required: set[str] = field(default_factory=set)
    unimported: set[str] = field(default_factory=set)
    variables: set[tuple[str, str]] = field(default_factory=set)
    written: set[tuple[str, str]] = field(default_factory=set)
    functions: list[FunctionType] = field(default_factory=list)
    strings: set[str] = field(default_factory=set)
    objects: list[object] = field(default_factory=list)


def find_reach(roots: Iterable[object], user_modules: Iterable[str] = (), strings: Iterable[str] = ()) -> Reach:
    """Follow these objects into the user's code.

    That code may import `user_modules` inside its functions, also by names among its own or the given `strings`.
    """
    walker = _Walker({str(index): root for index, root in enumerate(roots)}, frozenset(user_modules))
    walker.reach.strings.update(strings)
    return walker.walk()


class _Everything:
    """A container of all names."""

    def __contains__(self, name: object) -> bool:
        return True


class _Walker(VariableReader):
    """Visits the objects that its base class would hash, and also the attributes of data sets.

    It uses only the traversal: `digest` records an object in `reach`, and returns no hash.
    """

    def __init__(self, roots: dict[str, object], user_modules: frozenset[str]) -> None:
        super().__init__(roots, user_modules, moved=None, whole=_Everything())
        self.reach = Reach()
        self._postponed_code: list[tuple[CodeType, str]] = []
        self._has_dynamic_imports = False

    def walk(self) -> Reach:
        # 1. Follow the roots. `_follow_imports` only queues the imports inside functions, which may never run.
        self.read()
        self.reach.required = set(self.reach.modules)

        # 2. Follow these imports, and the modules that strings name, until nothing new is reached.
        previous_count = -1
        while self._postponed_code or len(self._variables) > previous_count:
            previous_count = len(self._variables)
            while self._postponed_code:
                super()._follow_imports(*self._postponed_code.pop())
            self._follow_named_modules()
            self.read()
        self.reach.unimported = self._late_imports - sys.modules.keys()
        return self.reach

    def digest(self, value: object) -> bytes:
        """Record an object, and visit its parts."""
        if isinstance(value, str):
            self.reach.strings.add(value)
        elif not isinstance(value, int | float | bytes | None) and id(value) not in self._visited:
            self._visited[id(value)] = value, b""
            self.reach.objects.append(value)
            for part in self._parts(value):
                self.digest(part)
        return b""

    def _parts(self, value: Any) -> Iterable[object]:
        """Leave out the names of variables, attributes and modules, which are not among the code's strings."""
        if isinstance(value, CodeType):
            return value.co_consts
        if isinstance(value, dict):
            keys = [key for key in value if not (isinstance(key, str) and key.isidentifier())]
            return type(value), *keys, *value.values()
        parts = super()._parts(value)
        return () if isinstance(value, ModuleType) else parts

    def _follow_imports(self, code: CodeType, package: str) -> None:
        """Postpone the imports inside a function to the second step of `walk`."""
        self._postponed_code.append((code, package))

    def _array_parts(self, value: Any) -> Iterator[object]:
        """Skip the values of an array."""
        return iter(())

    def _data_set_parts(self, data: Any) -> Iterator[object]:
        """Visit the class and the attributes of a data set, instead of its samples."""
        return iter((type(data), getattr(data, "__dict__", None)))

    def _definition_parts(self, value: type | FunctionType) -> Iterable[object]:
        """Record the module that defines a class or function, and the global that holds it."""
        module = sys.modules.get(value.__module__)
        if is_user_module(module):
            self.reach.modules.add(value.__module__)
            name = value.__qualname__.partition(".")[0]
            if name in vars(module):
                self.reach.variables.add((value.__module__, name))
        return super()._definition_parts(value)

    def _variables_of(self, function: FunctionType) -> object:
        """Record a function of the user's, and the globals that it reads and writes."""
        module = function.__globals__.get("__name__", "")
        if is_user_module(sys.modules.get(module)):
            self.reach.modules.add(module)
            self.reach.functions.append(function)
            self.reach.variables.update((module, name) for name in self._globals_of(function))
            self.reach.written.update((module, name) for name in _written_globals(function))
            for code in walk_code(function.__code__):
                self._has_dynamic_imports |= not DYNAMIC_IMPORTS.isdisjoint(code.co_names)
                if module != "__main__" and "globals" in global_names_in(code):  # `globals()` reaches all of the module
                    self._add_members(module, vars(sys.modules[module]))
        # Functions that were sent by value have globals of their own, although their names are equal.
        return super()._variables_of(function), self._globals_of(function)

    def _follow_named_modules(self) -> None:
        """Reach what a string names as in "lab.nets.Dense", and the modules whose names the code may compute."""
        imported = (self._importable_modules - {"__main__"}) & sys.modules.keys()
        for string in self.reach.strings:
            module, _, name = string.replace(":", ".").rpartition(".")
            if module in imported and name in vars(sys.modules[module]):
                self._add_members(module, [name])
        if self._has_dynamic_imports:
            # The code may build a name from a prefix, as in f"nets.{kind}", or from the words of its strings.
            words = _words_in(" ".join(self.reach.strings))
            prefixes = tuple(string for string in self.reach.strings if string.endswith((".", "_")))
            for module in imported:
                if module.startswith(prefixes) or _words_in(module.rpartition(".")[2]) <= words:
                    self._add_members(module, vars(sys.modules[module]))

    def _add_members(self, module: str, names: Iterable[str]) -> None:
        """Record these variables of a module, and add them to the work list."""
        self.reach.modules.add(module)
        for name in names:
            if not name.startswith("__"):
                self.reach.variables.add((module, name))
                self._variables[f"{module}.{name}"] = vars(sys.modules[module])[name]

    def _add_attributes(self) -> None:
        """Record the variables that the code may read as `module.name`."""
        super()._add_attributes()
        reads_all = bool(self._names_in_code & READS_ANY_ATTRIBUTE)
        for name, module in self._user_modules.items():
            self.reach.modules.add(name)
            self.reach.variables.update(
                (name, each) for each in vars(module) if reads_all or each in self._names_in_code
            )


def _words_in(text: str) -> set[str]:
    return set(re.findall(r"[^\W\d_]+", text.lower()))


def _written_globals(function: FunctionType) -> Iterator[str]:
    """Yield the globals that a function assigns, or fills as in `NAME[key] = value` and `NAME.append(value)`."""
    for code in walk_code(function.__code__):
        instructions = [*dis.get_instructions(code)]
        # The assignment `NAME[key] = value` begins at the same source position as its load of NAME.
        item_assignments = {_start_of(current) for current in instructions if current.opname == "STORE_SUBSCR"}
        for current, following in pairwise(instructions):
            is_filled = _start_of(current) in item_assignments or following.argval in FILLING_METHODS
            if current.opname == "STORE_GLOBAL" or (current.opname == "LOAD_GLOBAL" and is_filled):
                yield current.argval


def _start_of(instruction: dis.Instruction) -> object:
    """Return the line and column at which an instruction's expression begins."""
    return instruction.positions and (instruction.positions.lineno, instruction.positions.col_offset)
