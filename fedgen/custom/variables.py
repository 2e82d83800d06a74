"""Hashes the variables that custom code reads: globals, closures, and the attributes of classes and modules.

The code is not run. Its bytecode shows which globals it loads, but not to which object an attribute belongs. So a
variable of a user's module counts as read if its name occurs anywhere in the code that has been visited.
"""

from __future__ import annotations

import dis
import os
import sys
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import PurePath
from types import CodeType, FunctionType, ModuleType
from typing import Any

from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.fingerprint import Hasher, global_names_in, walk_code
from fedgen.custom.option_fields import fields_read
from fedgen.custom.origin import is_user_code

READS_ANY_ATTRIBUTE = {"getattr", "vars", "__dict__"}
READS_ENVIRONMENT = {"environ", "getenv"}
DYNAMIC_BUILTINS = {"eval", "exec", "globals", "__import__", "input"}
READS_FILES = {
    *("open", "load", "load_file", "loadtxt", "genfromtxt", "fromfile", "memmap", "import_module"),
    *("read_text", "read_bytes", "read_csv", "read_json", "read_parquet"),
}
"""With `DYNAMIC_BUILTINS`, the functions whose input cannot be found without running the code."""


@dataclass(frozen=True)
class Variables:
    """The variables that some code reads.

    Attributes:
        hashes: The name of each variable -> the hash of its value.
        unknown: Descriptions of the inputs that cannot be hashed, such as files that the code opens.
        imports_late: Whether a function imports one of the user's modules, whose variables count only after that.
    """

    hashes: dict[str, str]
    unknown: list[str]
    imports_late: bool


def variables_read_by(
    roots: Mapping[str, object],
    user_modules: Iterable[str] = (),
    moved: tuple[str, str] | None = None,
    whole: Container[str] = (),
) -> Variables:
    """Hash some objects, and every variable that the user's code among them reads, directly or not.

    Args:
        roots: The objects at which the search starts, by name.
        user_modules: The modules that the code may import inside its functions.
        moved: For a project that was moved, its (current folder, earlier folder). Paths are hashed as they were before.
        whole: The globals that are hashed as a whole. Of any other dictionary or namespace of options, only the fields
            that the code reads count, such as `args.lr`.
    """
    return VariableReader(roots, frozenset(user_modules), moved, whole).read()


def is_user_module(module: object) -> bool:
    if not isinstance(module, ModuleType):
        return False
    paths = [vars(module).get("__file__"), *vars(module).get("__path__", ())]
    return module.__name__ == "__main__" or any(path and is_user_code(path) for path in paths)


class VariableReader(Hasher):
    """Follows the user's code into its modules, and hashes each variable by itself, so that a change has a name.

    `Hasher` breaks an object into its `_parts`, and would hash a function together with its globals. This class
    overrides its hooks to put these globals on a work list instead, which `read` processes.
    """

    def __init__(
        self,
        roots: Mapping[str, object],
        user_modules: frozenset[str],
        moved: tuple[str, str] | None,
        whole: Container[str],
    ) -> None:
        super().__init__(in_data=False)
        self._folder_alias = moved
        self._hashed_whole = whole
        self._importable_modules = user_modules | {"__main__"}
        self._variables = dict(roots)  # all variables found so far, by name
        self._user_modules: dict[str, ModuleType] = {}  # those whose attributes the code can read
        self._names_in_code = set[str]()  # the names and strings in the code, any of which may be an attribute
        self._unknown = set[str]()  # descriptions of the inputs that cannot be hashed
        self._late_imports = set[str]()  # the user's modules that are imported inside functions
        self._current_variable = ""

    def read(self) -> Variables:
        """Hash the variables until no new ones appear. Hashing a function adds the variables that it reads."""
        hashes: dict[str, str] = {}
        while unhashed := sorted(self._variables.keys() - hashes.keys()):
            hashes |= {name: self._hash_variable(name) for name in unhashed}
            self._add_attributes()
        return Variables(hashes, sorted(self._unknown), bool(self._late_imports))

    def digest(self, value: object) -> bytes:
        if self._folder_alias and isinstance(value, str | PurePath):
            folder, counted_as = self._folder_alias
            if f"{value}/".startswith(f"{folder}/"):
                value = type(value)(str(value).replace(folder, counted_as, 1))
        return super().digest(value)

    def _hash_variable(self, name: str) -> str:
        self._current_variable = name
        try:
            return self.digest(self._variables[name]).hex()[:12]
        except Exception:  # the user's own `__reduce__` or `__len__`, or nesting that is too deep
            raise_if_bug()
            self._unknown.add(f"{name} cannot be hashed")
            return ""

    def _add_attributes(self) -> None:
        """Add the attributes of modules, and the environment variables, whose names occur in the code."""
        reads_all = bool(self._names_in_code & READS_ANY_ATTRIBUTE)
        for module in self._user_modules.values():
            for name, value in vars(module).items():
                if not name.startswith("__") and (reads_all or name in self._names_in_code):
                    self._variables[_qualified(module.__name__, name)] = value
        if self._names_in_code & READS_ENVIRONMENT:
            self._variables |= {
                f"os.environ[{name!r}]": os.environ[name] for name in self._names_in_code & os.environ.keys()
            }

    def _parts(self, value: Any) -> Iterable[object]:
        """Return the values that determine an object, and remember a user's module for `_add_attributes`."""
        if is_user_module(value):
            self._user_modules[value.__name__] = value
        elif value is os.environ:
            return ["environ"]
        elif not isinstance(value, type | FunctionType) and "__wrapped__" in getattr(value, "__dict__", {}):
            return type(value), value.__wrapped__  # such as a cached function, which is pickled by its name
        return super()._parts(value)

    def _counts_by_name(self, definition: type | FunctionType) -> bool:
        """Hash the user's definitions by their code, even if they can be imported."""
        return not is_user_module(sys.modules.get(definition.__module__)) and super()._counts_by_name(definition)

    def _variables_of(self, function: FunctionType) -> object:
        """Queue a function's globals to be hashed under their own names. Only its attributes are parts of it."""
        module = function.__globals__.get("__name__", "")
        for name, value in self._globals_of(function).items():
            variable = _qualified(module, name)
            fields = {} if variable in self._hashed_whole else fields_read(function.__code__, name, value)
            if fields:
                self._variables |= {variable + suffix: field for suffix, field in fields.items()}
            else:
                self._variables[variable] = value
        if is_user_module(sys.modules.get(module)):
            self._scan_code(function)
        return vars(function)

    def _scan_code(self, function: FunctionType) -> None:
        """Record the names in a function, its imports, and its calls whose input is unknown."""
        for code in walk_code(function.__code__):
            self._names_in_code.update(code.co_names, _strings_in(code.co_consts))
            calls = READS_FILES.intersection(code.co_names) | DYNAMIC_BUILTINS.intersection(global_names_in(code))
            self._unknown.update(f"{function.__qualname__} calls {name}" for name in calls)
            self._follow_imports(code, function.__globals__.get("__package__") or "")

    def _follow_imports(self, code: CodeType, package: str) -> None:
        """Add the user's modules that a function imports, with their submodules, if they are imported already."""
        imported_names = [each.argval for each in dis.get_instructions(code) if each.opname == "IMPORT_NAME"]
        for name in imported_names:
            # The import may be absolute or relative, and any name in the code may be a submodule of it.
            parents = {name, name.partition(".")[0], f"{package}.{name}".strip(".")}
            submodules = {f"{parent}.{member}" for parent in parents for member in code.co_names}
            for module in sorted((parents | submodules) & self._importable_modules):
                self._late_imports.add(module)
                if module in sys.modules:
                    self._user_modules[module] = sys.modules[module]
                else:
                    self._unknown.add(f"{code.co_qualname} imports {module}")

    def _reduce(self, value: Any) -> Any:
        """Return what pickle stores. A partial needs no special case here, as `_parts` has read its `__dict__`."""
        return value.__reduce_ex__(4)

    def _opaque_parts(self, value: object) -> Iterable[object]:
        """Record that the current variable has an object whose contents are unknown."""
        self._unknown.add(f"{self._current_variable} holds a {type(value).__name__}")
        return super()._opaque_parts(value)


def _qualified(module: str, name: str) -> str:
    return name if module == "__main__" else f"{module}.{name}"


def _strings_in(constants: Iterable[object]) -> Iterator[str]:
    for constant in constants:
        if isinstance(constant, str):
            yield constant
        elif isinstance(constant, tuple | frozenset):
            yield from _strings_in(constant)
