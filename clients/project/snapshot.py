"""The snapshot of a project, and its installation in another process."""

from __future__ import annotations

import os
import pickle
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from importlib import import_module
from importlib.machinery import PathFinder
from pathlib import Path

from fedgen import registry
from fedgen.basics.notes import Topic, WarningNote
from fedgen.clients.project import files
from fedgen.clients.project.adoption import adopt_variables, differs, forget_variables, is_adopted
from fedgen.clients.project.files import InputFile, ProjectFile, differing_files, relocate
from fedgen.clients.project.imports import has_other_code, serve_modules
from fedgen.clients.project.variables import Variable
from fedgen.custom import objects
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.reach import find_reach
from fedgen.custom.tracebacks import describe_exception
from fedgen.errors import FedgenError
from fedgen.files.folders import RECEIVED

NOTE_PREFIX = "snapshot of the project: "
"""The beginning of notes that hold for all runs of a study."""


@dataclass(frozen=True)
class ProjectSnapshot:
    """What a process needs of the driver to run the user's code as the driver would.

    Attributes:
        id: Distinguishes the snapshot of one run or study from all others.
        import_path: The folders that go before this process's own `sys.path`.
        search_path: Those that go after it.
        roots: The folders from which the user's modules are imported.
        modules: The file of each imported module, in the order of their imports.
        used: Those of the modules whose code the experiment uses.
        edited: Those whose files were edited after the driver had imported them.
        files: The code, and for a cluster the small files beside it.
        left_out: The reason for each file, folder or environment variable (without a slash) that does not travel.
        inputs: The files that settings name, by (key, value) of the setting.
        main: The definitions of the notebook or script that the experiment names, pickled by value.
        objects: The pickled Python objects of the experiment.
        is_remote: Whether the receiver may be on another machine.
        has_baseline: Whether `Variable.is_changed` is known. Without that, the receiver adopts every variable.
    """

    id: str = ""
    argv: tuple[str, ...] = field(default=(), repr=False)
    working_directory: Path | None = None
    import_path: tuple[str, ...] = ()
    search_path: tuple[str, ...] = ()
    roots: tuple[Path, ...] = ()
    modules: Mapping[str, Path] = field(default_factory=dict)
    used: tuple[str, ...] = ()
    edited: tuple[str, ...] = ()
    files: Mapping[Path, ProjectFile] = field(default_factory=dict)
    left_out: Mapping[str, str] = field(default_factory=dict)
    inputs: Mapping[tuple[str, str], Sequence[InputFile]] = field(default_factory=dict)
    variables: Sequence[Variable] = ()
    environment: Mapping[str, str] = field(default_factory=dict, repr=False)
    main: bytes = field(default=b"", repr=False)
    objects: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    is_remote: bool = False
    has_baseline: bool = False

    def install(self) -> list[str]:
        """Install everything in this process, and return notes on what stays different.

        Raises:
            FedgenError: This process has other code or another version of an input file, or a module exits.
        """
        self.install_files()
        failed = self.import_modules(self.used)
        notes = self._adopt(keeps_own=self.has_baseline, without=failed)
        if failed:
            notes += self._retry_imports(set(failed))
        self._check_code()
        self._receive_inputs()
        self._receive_objects()
        return [WarningNote(f"{NOTE_PREFIX}{note}", Topic.PROJECT) for note in (*_state.notes, *notes)]

    def _retry_imports(self, names: set[str]) -> list[str]:
        """Import modules again that may have lacked a variable which the script had set. Return notes."""
        errors = self.import_modules(name for name in self.used if name in names)
        newly_imported = names - errors.keys()
        notes = self._adopt(keeps_own=False, without=set(self.used) - newly_imported)
        return notes + [f"the module {name!r} cannot be imported on a worker ({why})" for name, why in errors.items()]

    def install_files(self) -> None:
        """Install the files, the import path, the working directory, the arguments and the environment variables."""
        if self.id and _state.id == self.id:
            return
        _state.begin(self.id)
        if self.is_remote:
            self._unpack()
        if self.argv:
            sys.argv[:] = self.argv
        _state.replaced_environment = {name: os.environ.get(name) for name in self.environment}
        os.environ.update(self.environment)
        for name in sorted(name for name in self.left_out if os.sep not in name and name not in os.environ):
            _state.notes.append(f"a node lacks {name}, which was not sent, as {self.left_out[name]}; see runtime.send")
        sys.path[:] = dict.fromkeys([*map(relocate, self.import_path), *sys.path])
        registry.search_in(map(relocate, self.search_path))
        modules = {name: relocate(path) for name, path in self.modules.items()}
        sources = {relocate(path): file.contents for path, file in self.files.items() if path.suffix == ".py"}
        if serve_modules(modules, sources):
            forget_variables()
        if self.working_directory and not self.is_remote:
            with suppress(OSError):  # it has been deleted
                os.chdir(self.working_directory)

    def _unpack(self) -> None:
        """Copy the folders that this machine lacks or has otherwise, and enter the working directory."""
        folders = {root: self._versions_of(root) for root in self.roots if differing_files(self.files, root)}
        here = self.working_directory
        is_kept = here is not None and self._can_work_in(here)
        if here is not None and not is_kept and self.files:
            folders[here] = [*folders.get(here, ()), *_state.provided]
        if folders:
            files.unpack(self.files, folders)
        if here is not None and (is_kept or self.files):
            os.chdir(here if is_kept else files.copy_of(here))

    def _versions_of(self, root: Path) -> list[Path]:
        """Return the folders from which this machine itself would import the modules of a root."""
        tops = {name.partition(".")[0] for name in self.used if self.modules[name].is_relative_to(root)}
        specs = filter(None, (PathFinder.find_spec(top, _state.import_path) for top in sorted(tops)))
        places = (next(iter(spec.submodule_search_locations or [spec.origin or ""])) for spec in specs)
        return [*dict.fromkeys(Path(place).resolve().parent for place in places)]

    def _can_work_in(self, folder: Path) -> bool:
        """Return whether this machine has the driver's folder, rather than an older or empty one of that name."""
        if not folder.is_dir():
            return False
        differing = [path for path in differing_files(self.files, folder) if path.suffix != ".py"]
        if not all(path.is_file() and path.stat().st_mtime_ns > self.files[path].read_ns for path in differing):
            return False
        _state.notes += [
            f"{path} has changed since the start, and workers may read either version" for path in differing
        ]
        return True

    def import_modules(self, names: Iterable[str]) -> dict[str, str]:
        """Import modules, and return the error of each that fails. Raises FedgenError if one exits."""
        errors: dict[str, str] = {}
        for name in names:
            try:
                import_module(name)
            except Exception as error:
                raise_if_bug()
                errors[name] = describe_exception(error)
            except SystemExit as error:
                raise FedgenError(
                    f"{self.modules[name]} exits with the code {error.code!r} when it is imported with the driver's "
                    'arguments; move that code under if __name__ == "__main__"'
                ) from error
        return errors

    def has_differing_variables(self) -> bool:
        """Import the modules, and return whether any variable then differs from the driver's."""
        self.install_files()
        self.import_modules(self.used)
        return any(differs(each) for each in self.variables if not is_adopted(each))

    def _adopt(self, keeps_own: bool, without: Iterable[str]) -> list[str]:
        skipped = set(without)
        return adopt_variables([each for each in self.variables if each.module not in skipped], keeps_own)

    def _check_code(self) -> None:
        for name in filter(sys.modules.__contains__, self.used):
            path = self.modules[name]
            is_inherited = has_other_code(sys.modules[name], self.files[path].contents)
            if name in self.edited and not is_inherited:
                raise FedgenError(
                    f"{path} has changed since the program imported it, so this process would run other code; restart "
                    "the program, or reload the module with importlib.reload"
                )
            if is_inherited and name not in self.edited:
                raise FedgenError(f"this process has already imported another version of {path}")

    def _receive_inputs(self) -> None:
        if _state.inputs == (wanted := {key: [each.sha256 for each in group] for key, group in self.inputs.items()}):
            return
        RECEIVED.clear()
        files.remove_inputs()
        for (key, value), group in self.inputs.items():
            other = next((each for each in group if not each.is_here()), None)
            if other is not None and other.contents is None:
                raise FedgenError(f"{key} = {value!r}: {other.path} is missing, or differs from the file at the start")
            RECEIVED[key, value] = group[0].path if other is None else files.unpack_inputs(group)
        _state.inputs = wanted

    def _receive_objects(self) -> None:
        definitions = pickle.loads(self.main) if self.main else {}
        vars(sys.modules["__main__"]).update(definitions)
        objects.receive(self.objects)
        if any(relocate(root) != root for root in self.roots):
            _relocate_script([*definitions.values(), *map(objects.get, self.objects)])

    def explain(self, failure: str) -> str:
        """Add to a worker's failure why the files or environment variables that it names did not travel."""
        names = {name: Path(name).name.removesuffix(".py") for name in self.left_out}
        named = [name for name, short in names.items() if any(f"{mark}{short}" in failure for mark in "'/")]
        reasons = [f"{name} was not sent, as {self.left_out[name]}" for name in named[:3]]
        return "; ".join([failure, *reasons, *["name it in runtime.send"] * bool(reasons)])


def _relocate_script(roots: Sequence[object]) -> None:
    """Let `__file__`, and the other paths among the globals of the script's functions, name the unpacked files."""
    for function in find_reach(roots).functions:
        variables = function.__globals__
        if variables.get("__name__") == "__main__":
            variables.update({name: relocate(value) for name, value in variables.items() if type(value) is str})


@dataclass
class _Installation:
    """The snapshot that this process has installed, and what the process had before the first."""

    id: str = ""
    notes: list[str] = field(default_factory=list)
    inputs: Mapping[tuple[str, str], Sequence[str]] = field(default_factory=dict)
    replaced_environment: Mapping[str, str | None] = field(default_factory=dict)
    import_path: list[str] = field(default_factory=list)
    provided: list[Path] = field(default_factory=list)

    def begin(self, id: str) -> None:
        """Undo the last installation, as a worker may be kept for other runs."""
        self.id, self.notes = id, []
        self.import_path = self.import_path or [*map(os.path.abspath, sys.path)]
        for name, value in self.replaced_environment.items():
            os.environ.pop(name, None)
            os.environ.update({} if value is None else {name: value})
        files.remove_copy()


_state = _Installation()


def provide_working_directory() -> None:
    """Treat this process's working directory as a version of the driver's, as Ray's `runtime_env` has made it."""
    _state.provided = [Path.cwd()]
