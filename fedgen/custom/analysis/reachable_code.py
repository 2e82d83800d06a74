"""Finds the modules and module variables that custom code can reach, which a worker needs in order to run that code.

The code is never run, so the result may include more than it uses. No arrays or samples are read.

Take this function of the user's module `train`:

    def fit(model, batches):
        import plots
        LOSSES.append(nets.step(model, batches))

Its `Reach` has train and nets as `required` modules. A worker may never need plots, which is therefore only among the
`modules`, or among the `unimported` ones if nothing has imported it yet. The `variables` include ("nets", "step") and
("train", "LOSSES"), and the latter is also `written`.
"""

import re
import sys
from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass, field
from types import FunctionType
from typing import Any

from fedgen.custom.analysis.bytecode import global_names_in, walk_code, written_globals
from fedgen.custom.analysis.code_scan import CodeScan, qualified_name
from fedgen.custom.analysis.fingerprint import globals_read_by
from fedgen.custom.analysis.object_graph import ObjectGraph
from fedgen.custom.analysis.variable_hashes import is_user_module
from fedgen.custom.bugs import suppress_unless_bug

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


def find_reach(
    roots: Iterable[object],
    user_modules: Container[str] = (),
    strings: Iterable[str] = (),
    graph: ObjectGraph | None = None,
) -> Reach:
    """Follow these objects into the user's code.

    `user_modules` are the modules that this code may import inside its functions. `strings` are texts from outside the
    code, such as settings and command-line arguments, which may name one of these modules. The `graph` says which
    objects within a value are followed; by default, all are.
    """
    return _Walker(roots, user_modules, strings, graph or ObjectGraph()).walk()


class _Walker:
    """Visits variables with all objects inside them, and records these in `reach`.

    The first variables are the roots, which get numbers as names. Each function that is found adds those that it reads.
    """

    def __init__(
        self, roots: Iterable[object], user_modules: Container[str], strings: Iterable[str], graph: ObjectGraph
    ) -> None:
        self.reach = Reach(strings=set(strings))
        self._found_variables = {str(index): root for index, root in enumerate(roots)}  # values by name
        self._visited_ids: set[int] = set()
        self._graph = graph
        self._user_modules = user_modules
        self._scan = CodeScan(self._user_modules)  # finds in bytecode what is imported, or read as `module.name`
        self._functions_with_unscanned_imports: list[FunctionType] = []
        self._has_dynamic_imports = False

    def walk(self) -> Reach:
        # 1. Follow the roots, but not the imports inside functions, which may never run.
        self._visit_variables()
        self.reach.required = set(self.reach.modules)

        # 2. Follow these imports, and the modules that strings name, until nothing new is reached.
        while True:
            variable_count = len(self._found_variables)
            while self._functions_with_unscanned_imports:
                self._scan.scan_imports(self._functions_with_unscanned_imports.pop())
            self._follow_strings()
            self._visit_variables()
            has_new_variables = len(self._found_variables) > variable_count
            if not has_new_variables and not self._functions_with_unscanned_imports:
                break
        self.reach.unimported = self._scan.imported_in_functions - sys.modules.keys()
        return self.reach

    def _visit_variables(self) -> None:
        """Visit the variables until no new ones appear."""
        done: set[str] = set()
        while pending := sorted(self._found_variables.keys() - done):
            for name in pending:
                with suppress_unless_bug():  # the user's objects may fail when they are read, or be nested too deeply
                    self._visit(self._found_variables[name])
            done.update(pending)
            self._found_variables |= self._scan.variables()
        self._record_module_attributes()

    def _record_module_attributes(self) -> None:
        """Record the variables that the code may read as `module.name`."""
        for module_name, module in self._scan.accessible_modules.items():
            self.reach.modules.add(module_name)
            self.reach.variables.update((module_name, name) for name in self._scan.attributes_read_from(module))

    def _visit(self, value: Any) -> None:
        """Record an object, and then the objects to which it refers."""
        if isinstance(value, str):
            self.reach.strings.add(value)
            return
        if isinstance(value, int | float | bytes | None) or id(value) in self._visited_ids:
            return
        self._visited_ids.add(id(value))
        self.reach.objects.append(value)  # which also keeps its id from being reused
        if is_user_module(value):
            self._scan.accessible_modules[value.__name__] = value
        elif isinstance(value, type):
            self._record_definition(value)
        elif isinstance(value, FunctionType) and not self._graph.is_from_library(value):
            self._record_definition(value)
            self._follow_function(value)
        for child in self._graph.children_of(value):
            self._visit(child)

    def _record_definition(self, definition: type | FunctionType) -> None:
        """Record the user's module that defines a class or function, and the global that holds it."""
        module = sys.modules.get(definition.__module__)
        if is_user_module(module):
            self.reach.modules.add(definition.__module__)
            name = definition.__qualname__.partition(".")[0]
            if name in vars(module):
                self.reach.variables.add((definition.__module__, name))

    def _follow_function(self, function: FunctionType) -> None:
        """Queue a function's globals for a visit. If it is the user's, also record it and scan its code."""
        module = function.__globals__.get("__name__", "")
        if is_user_module(sys.modules.get(module)):
            self._record_user_function(function, module)
            self._scan.scan_names(function)
            self._functions_with_unscanned_imports.append(function)
        for name, value in self._graph.globals_of(function).items():
            self._found_variables[qualified_name(module, name)] = value

    def _record_user_function(self, function: FunctionType, module: str) -> None:
        """Record a function of the user's, and the globals that it reads and writes."""
        self.reach.modules.add(module)
        self.reach.functions.append(function)
        self.reach.variables.update((module, name) for name in globals_read_by(function))
        self.reach.written.update((module, name) for name in written_globals(function))
        for code in walk_code(function.__code__):
            if DYNAMIC_IMPORTS.intersection(code.co_names):
                self._has_dynamic_imports = True
            if module != "__main__" and "globals" in global_names_in(code):  # `globals()` reaches all of the module
                self._add_variables(module, vars(sys.modules[module]))

    def _follow_strings(self) -> None:
        """Reach what a string names as in "lab.nets.Dense", and the modules whose names the code may compute."""
        for string in self.reach.strings:
            dotted_path = string.replace(":", ".")  # it may be written as "lab.nets:Dense"
            module, _, name = dotted_path.rpartition(".")
            if self._is_imported(module) and name in vars(sys.modules[module]):
                self._add_variables(module, [name])
        if self._has_dynamic_imports:
            for module in filter(self._is_imported, modules_with_computable_names([*sys.modules], self.reach.strings)):
                self._add_variables(module, vars(sys.modules[module]))

    def _is_imported(self, module: str) -> bool:
        return module != "__main__" and module in sys.modules and module in self._user_modules

    def _add_variables(self, module: str, names: Iterable[str]) -> None:
        """Record these variables of a module, and queue them for a visit."""
        self.reach.modules.add(module)
        for name in names:
            if not name.startswith("__"):
                self.reach.variables.add((module, name))
                self._found_variables[f"{module}.{name}"] = vars(sys.modules[module])[name]


def modules_with_computable_names(modules: Iterable[str], strings: set[str]) -> Iterator[str]:
    """Yield the modules whose names can be built from a prefix, as in f"nets.{kind}", or from the strings' words."""
    words = _words_in(" ".join(strings))
    prefixes = tuple(string for string in strings if string.endswith((".", "_")))
    for module in modules:
        last_name = module.rpartition(".")[2]
        if module.startswith(prefixes) or _words_in(last_name) <= words:
            yield module


def _words_in(text: str) -> set[str]:
    """Return the runs of letters in lower case: "Res_Net18" gives "res" and "net"."""
    return set(re.findall(r"[^\W\d_]+", text.lower()))
