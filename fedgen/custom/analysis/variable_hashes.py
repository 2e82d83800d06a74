"""Hashes each variable that custom code reads, so that a resumed run or a study can name those that have changed.

If the user's function `fit` uses `LR` and `args.epochs`, the result has a hash for each of "fit", "LR" and
"args.epochs". The code is not run.

Each variable also has a *portable* hash, which leaves out docstrings and what depends on the job or on the place of the
project. A variable is unchanged if any of its hashes is. Both are stable hashes, as `fingerprint.py` defines them.
"""

import dis
import io
import os
import sys
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import PurePath
from types import CodeType, FunctionType, ModuleType
from typing import Any

from torch import Tensor

from fedgen.custom.analysis.bytecode import instructions_of
from fedgen.custom.analysis.code_scan import CodeScan, qualified_name
from fedgen.custom.analysis.fingerprint import Hasher, globals_read_by
from fedgen.custom.analysis.job_environment import JobValues
from fedgen.custom.analysis.option_fields import fields_read
from fedgen.custom.analysis.tokenizer_state import is_tokenizer
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.left_out_samples import is_stand_in
from fedgen.custom.origin import is_user_code

LEFT_OUT = "left out"
"""In place of the hash of a variable whose samples a pickled result has left out."""

RESOURCES = ("_thread.lock", "_thread.RLock", "_csv.writer")


@dataclass(frozen=True)
class Variables:
    """The variables that some code reads.

    Attributes:
        hashes: The name of each variable -> the hash of its value.
        uncheckable: Descriptions of the inputs that cannot be hashed, such as what the code passes to `eval`.
        file_reads: Descriptions of the calls that seem to read files.
        unimported: {a module that a function imports, and that has not been imported yet: a description}.
        resources: Descriptions of the locks and logs, which cannot be hashed, but are no inputs either.
        imports_late: Whether a function imports one of the user's modules, so that a call may add variables.
        are_all_hashed: Whether the hashes cover the values of all variables that were found.
        portable_hashes: The portable hashes, where they differ from `hashes`.
        exact_hashes: The two hashes that versions up to 0.6 gave a variable, where they differ from the stable ones.
    """

    hashes: dict[str, str]
    uncheckable: set[str]
    file_reads: set[str]
    unimported: dict[str, str]
    resources: set[str]
    imports_late: bool
    are_all_hashed: bool
    portable_hashes: dict[str, str] = field(default_factory=dict)
    exact_hashes: dict[str, list[str]] = field(default_factory=dict)

    @property
    def unknown(self) -> list[str]:
        """Descriptions of all that the hashes do not cover."""
        return sorted({*self.uncheckable, *self.file_reads, *self.unimported.values(), *self.resources})

    @property
    def is_complete(self) -> bool:
        """Whether the hashes cover the values of all variables that the code names."""
        return self.are_all_hashed and not self.unimported


def variables_read_by(
    roots: Mapping[str, object],
    user_modules: Container[str] = (),
    moved_folder: tuple[str, str] | None = None,
    hashed_whole: Container[str] = (),
    job_values: JobValues | None = None,
) -> Variables:
    """Hash some objects, and every variable that the user's code among them reads, directly or not.

    Args:
        roots: The objects at which the search starts, by name.
        user_modules: The modules that the code may import inside its functions.
        moved_folder: The (new, old) folder of a project that was moved. Paths are hashed as they were before.
        hashed_whole: The globals such as `args` that get one hash, rather than one for each field that is read.
        job_values: What the portable hashes leave out. Without it, there are none.
    """
    exact_reader = VariableReader(roots, user_modules, moved_folder, hashed_whole)
    exact = _read_with_portable_hashes(exact_reader, job_values)
    if not exact_reader.has_irrelevant_state:
        return exact
    stable_reader = VariableReader(roots, user_modules, moved_folder, hashed_whole).stable_after(exact_reader)
    stable = _read_with_portable_hashes(stable_reader, job_values)
    exact_hashes = {
        name: [value, exact.portable_hashes.get(name, value)]
        for name, value in exact.hashes.items()
        if stable.hashes.get(name, value) != value
    }
    return replace(stable, exact_hashes=exact_hashes)


def _read_with_portable_hashes(reader: VariableReader, job_values: JobValues | None) -> Variables:
    variables = reader.read()
    if job_values is None:
        return variables
    portable_hashes = _PortableReader(reader, job_values).read().hashes
    return replace(variables, portable_hashes=dict(sorted(portable_hashes.items() - variables.hashes.items())))


def is_user_module(module: object) -> bool:
    if not isinstance(module, ModuleType):
        return False
    paths = [vars(module).get("__file__"), *vars(module).get("__path__", ())]
    return module.__name__ == "__main__" or any(path and is_user_code(path) for path in paths)


class UserModules(Container[str]):
    """The names of the user's imported modules. Listing them would examine thousands of modules."""

    def __contains__(self, name: Any) -> bool:
        return is_user_module(sys.modules.get(name))


class VariableReader(Hasher):
    """Hashes a work list of variables, which grows by those that each function on it reads.

    `Hasher.digest` breaks an object into its `_parts` and hashes these recursively. It would hash a function together
    with its globals; this class puts them on the work list instead. The arguments are those of `variables_read_by`.
    """

    def __init__(
        self,
        roots: Mapping[str, object],
        user_modules: Container[str] = (),
        moved_folder: tuple[str, str] | None = None,
        hashed_whole: Container[str] = (),
    ) -> None:
        super().__init__(in_data=False)
        self._moved_folder = moved_folder
        self._hashed_whole = hashed_whole
        self._work_list = dict(roots)  # all variables found so far, by name
        self._scan = CodeScan(user_modules)  # finds what is read as `module.name`, or from the environment
        self._current_variable = ""  # the name of the one that is being hashed, for messages
        self._opaque_values = set[str]()  # descriptions of the variables that cannot be hashed completely
        self._resources = set[str]()  # the same for those that hold locks and logs
        self._left_out = set[str]()  # the names of those that hold stand-ins for samples

    def read(self) -> Variables:
        """Hash the variables until no new ones appear."""
        hashes: dict[str, str] = {}
        while unhashed := sorted(self._work_list.keys() - hashes.keys()):
            hashes |= {name: self._hash_variable(name) for name in unhashed}
            self._work_list |= self._scan.variables()
        return Variables(
            hashes,
            uncheckable=self._scan.unknown_inputs | self._opaque_values,
            file_reads=self._scan.file_reads,
            unimported=self._scan.unimported,
            resources=self._resources,
            imports_late=bool(self._scan.imported_in_functions),
            are_all_hashed=not (self._opaque_values or self._resources),
        )

    def _hash_variable(self, name: str) -> str:
        self._current_variable = name
        try:
            digest = self.digest(self._work_list[name]).hex()[:12]
            return LEFT_OUT if name in self._left_out else digest
        except Exception:  # the user's own `__reduce__` or `__len__`, or nesting that is too deep
            raise_if_bug()
            self._opaque_values.add(f"{name} cannot be hashed")
            return ""

    def _queue_globals(self, function: FunctionType, module: str) -> None:
        """Add a function's globals to the work list. Of options such as `args`, add only the fields that it reads."""
        for name, value in globals_read_by(function).items():
            variable = qualified_name(module, name)
            fields = {} if variable in self._hashed_whole else fields_read(function, name, value)
            if fields:
                for suffix, field_value in fields.items():
                    self._work_list[variable + suffix] = field_value  # such as "args" + ".lr"
            else:
                self._work_list[variable] = value

    # The remaining methods override steps of `Hasher`.

    def digest(self, value: object) -> bytes:
        """Hash an object. A path within a project that was moved is hashed as it was before."""
        if is_stand_in(value):
            self._left_out.add(self._current_variable)
            return b""
        if self._moved_folder and isinstance(value, str | PurePath):
            new_folder, old_folder = self._moved_folder
            is_in_project = str(value) == new_folder or str(value).startswith(f"{new_folder}/")
            if is_in_project:
                old_path = str(value).replace(new_folder, old_folder, 1)
                return super().digest(type(value)(old_path))
        return super().digest(value)

    def _parts(self, value: Any) -> Iterable[object]:
        """Return the values that determine an object. Modules and the environment are left to the scan."""
        if is_user_module(value):
            self._scan.accessible_modules[value.__name__] = value
            return super()._parts(value)  # only its name
        if value is os.environ:
            return ["environ"]
        if isinstance(value, Tensor) and value._backward_hooks:  # hashing these would change stored hashes
            self._opaque_values.add(f"{self._current_variable} holds a gradient hook")
        is_definition = isinstance(value, type | FunctionType)
        if not is_definition and "__wrapped__" in getattr(value, "__dict__", {}):
            return type(value), value.__wrapped__  # such as a cached function, which is pickled by its name
        return super()._parts(value)

    def _constants_of(self, code: CodeType) -> tuple[object, ...]:
        """Keep the docstring, which the portable hash leaves out."""
        return code.co_consts

    def _is_hashed_by_name(self, definition: type | FunctionType) -> bool:
        """Hash the user's definitions by their code, even if they can be imported."""
        return not is_user_module(sys.modules.get(definition.__module__)) and super()._is_hashed_by_name(definition)

    def _visit_function(self, function: FunctionType) -> object:
        """Queue what a function reads, and return its attributes, which are hashed together with its code."""
        module = function.__globals__.get("__name__", "")
        self._queue_globals(function, module)
        if is_user_module(sys.modules.get(module)):
            self._scan.scan_names(function)
            self._scan.scan_imports(function)
        return vars(function)

    def _reduce(self, value: Any) -> Any:
        """Return what pickle stores. Unlike `Hasher`, do not normalise partials, which would change stored hashes."""
        return value.__reduce_ex__(4)

    def _opaque_parts(self, value: object) -> Iterable[object]:
        """Record that the current variable has an object whose contents are unknown, such as an open file."""
        is_log = isinstance(value, io.IOBase) and (value.closed or not value.readable())
        is_resource = is_log or f"{type(value).__module__}.{type(value).__name__}" in RESOURCES
        descriptions = self._resources if is_resource else self._opaque_values
        descriptions.add(f"{self._current_variable} holds a {type(value).__name__}")
        return super()._opaque_parts(value)


class _PortableReader(VariableReader):
    """Computes the portable hashes of the variables that another reader has found. It reads no array again."""

    def __init__(self, reader: VariableReader, job_values: JobValues) -> None:
        super().__init__(reader._work_list, reader._scan.user_modules, hashed_whole=reader._hashed_whole)
        self._job_values = job_values
        self._is_stable = reader._is_stable
        self._reuse_arrays_of(reader)
        if self._is_stable:  # a vocabulary is large, and has nothing of the job
            self._visited |= {key: each for key, each in reader._visited.items() if is_tokenizer(each[0])}

    def digest(self, value: Any) -> bytes:
        if isinstance(value, PurePath):
            value = str(value)
        return super().digest(self._job_values.replace_in(value) if type(value) in (str, int) else value)

    def _parts(self, value: Any) -> Iterable[object]:
        """Describe the code of a function by the constants that it loads, among which its docstring is not."""
        if not isinstance(value, CodeType) or "__qualname__" in value.co_names:  # the latter is the body of a class
            return super()._parts(value)
        steps = []
        constants = []
        for instruction in instructions_of(value):
            if instruction.opcode in dis.hasconst:
                constants.append(value.co_consts[instruction.arg or 0])
                steps.append(instruction.opname)
            else:
                steps.append(f"{instruction.opname} {instruction.arg}")
        signature = value.co_varnames, value.co_argcount, value.co_kwonlyargcount
        return " ".join(steps).encode(), constants, value.co_names, repr(signature).encode()
