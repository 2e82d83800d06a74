"""Estimates from bytecode which module attributes, environment variables and files the user's functions may read.

Bytecode does not show to which object an attribute belongs. So `config.LR` counts as read if the code can get at the
module `config`, and the name LR occurs anywhere in the scanned code.
"""

import os
import sys
from collections.abc import Container, Iterable, Iterator
from types import CodeType, FunctionType, ModuleType

from fedgen.custom.analysis.bytecode import global_names_in, instructions_of, walk_code

READS_ANY_ATTRIBUTE = {"getattr", "vars", "__dict__"}
READS_ENVIRONMENT = {"environ", "getenv"}
DYNAMIC_BUILTINS = {"eval", "exec", "globals", "__import__", "input"}
DYNAMIC_CALLS = {"import_module"}
READS_FILES = {
    *("open", "load", "load_file", "loadtxt", "genfromtxt", "fromfile", "memmap"),
    *("read_text", "read_bytes", "read_csv", "read_json", "read_parquet"),
}


class CodeScan:
    """What has been found in the functions that were scanned so far.

    Attributes:
        user_modules: The names of all of the user's modules. Imports of others, except `__main__`, are ignored.
        accessible_modules: The user's modules that the code holds in a variable or imports, by name.
        imported_in_functions: The names of the user's modules that are imported inside a function.
        unknown_inputs: Descriptions of the inputs that only running the code would reveal, such as "fit calls eval".
        file_reads: Descriptions of the calls that seem to read files, such as "fit calls open".
        unimported: {a module that has not been imported yet: a description, such as "fit imports plots"}.
    """

    def __init__(self, user_modules: Container[str]) -> None:
        self.user_modules = user_modules
        self.accessible_modules: dict[str, ModuleType] = {}
        self.imported_in_functions = set[str]()
        self.unknown_inputs = set[str]()
        self.file_reads = set[str]()
        self.unimported: dict[str, str] = {}
        self._names_and_strings = set[str]()

    def scan_names(self, function: FunctionType) -> None:
        """Record the names and strings in a function, and its calls whose input is unknown."""
        for code in walk_code(function.__code__):
            self._names_and_strings.update(code.co_names, _strings_in(code.co_consts))
            calls = DYNAMIC_CALLS.intersection(code.co_names) | DYNAMIC_BUILTINS.intersection(global_names_in(code))
            self.unknown_inputs.update(f"{function.__qualname__} calls {name}" for name in calls)
            self.file_reads.update(f"{function.__qualname__} calls {name}" for name in READS_FILES & {*code.co_names})

    def scan_imports(self, function: FunctionType) -> None:
        """Record the user's modules that a function imports. This imports none of them."""
        package = function.__globals__.get("__package__") or ""
        for code in walk_code(function.__code__):
            for module in sorted(_possible_imports(code, package)):
                if module != "__main__" and module not in self.user_modules:
                    continue
                self.imported_in_functions.add(module)
                if module in sys.modules:
                    self.accessible_modules[module] = sys.modules[module]
                else:
                    self.unimported[module] = f"{code.co_qualname} imports {module}"

    def attributes_read_from(self, module: ModuleType) -> dict[str, object]:
        """Return the attributes of a module that the code may read."""
        if self._names_and_strings & READS_ANY_ATTRIBUTE:
            return dict(vars(module))
        return {name: value for name, value in vars(module).copy().items() if name in self._names_and_strings}

    def variables(self) -> dict[str, object]:
        """Return all that the code may read of modules and the environment, by names such as "config.LR"."""
        values = {}
        for module in self.accessible_modules.values():
            for name, value in self.attributes_read_from(module).items():
                if not name.startswith("__"):
                    values[qualified_name(module.__name__, name)] = value
        for name, text in self._environment_variables().items():
            values[f"os.environ[{name!r}]"] = text
        return values

    def _environment_variables(self) -> dict[str, str]:
        """Return the environment variables that the code may read."""
        if self._names_and_strings.isdisjoint(READS_ENVIRONMENT):
            return {}
        return {name: os.environ[name] for name in self._names_and_strings & os.environ.keys()}


def qualified_name(module: str, name: str) -> str:
    return name if module == "__main__" else f"{module}.{name}"


def _possible_imports(code: CodeType, package: str) -> set[str]:
    """Return every module that the import statements of some code in `package` could mean."""
    modules: set[str] = set()
    for name, level in import_statements(code):
        top_level_package = name.partition(".")[0]
        base_package = package.rsplit(".", level - 1)[0] if level > 1 else package
        as_relative_import = f"{base_package}.{name}".strip(".")
        modules |= {name, top_level_package, as_relative_import}
    submodules = {f"{module}.{name}" for module in modules for name in code.co_names}  # as in `from lab import nets`
    return modules | submodules


def import_statements(code: CodeType) -> Iterator[tuple[str, int]]:
    """Yield the module and the number of leading dots of each import: ("config", 2) for `from ..config import LR`."""
    instructions = [each for each in instructions_of(code) if each.opname != "EXTENDED_ARG"]
    for position, instruction in enumerate(instructions):
        if instruction.opname == "IMPORT_NAME":  # the two instructions before it load the level and the imported names
            yield instruction.argval, instructions[position - 2].argval


def _strings_in(constants: Iterable[object]) -> Iterator[str]:
    for constant in constants:
        if isinstance(constant, str):
            yield constant
        elif isinstance(constant, tuple | frozenset):
            yield from _strings_in(constant)
