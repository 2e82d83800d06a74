"""The snapshot of a project, and its installation in another process."""

import os
import pickle
import re
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from importlib import import_module
from importlib.machinery import PathFinder
from pathlib import Path

from fedgen import registry
from fedgen.basics.notes import Note, Topic, WarningNote, send_to_logger
from fedgen.clients.project import files
from fedgen.clients.project.adoption import adopt_variables, forget_variables
from fedgen.clients.project.files import InputFile, ProjectFile, changed_inputs, relocate
from fedgen.clients.project.import_guard import ImportGuard
from fedgen.clients.project.imports import has_other_code, import_folder_of, serve_modules
from fedgen.clients.project.node_values import NodeValues, names_derived_from_gpus
from fedgen.clients.project.private_folder import remove_abandoned_folders
from fedgen.clients.project.variables import Variable
from fedgen.custom import objects
from fedgen.custom.analysis.reachable_code import find_reach
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.origin import is_user_code
from fedgen.custom.tracebacks import describe_exception
from fedgen.errors import FedgenError
from fedgen.files.folders import RECEIVED, RECEIVED_PATTERNS
from fedgen.machine.device import gpus

NOTE_PREFIX = "snapshot of the project: "
"""The beginning of notes that hold for all runs of a study."""

MAX_NAMES = 8

MISSING_FILE = re.compile(r"FileNotFoundError|No such file|not found|does not exist|matches no file")

ABOUT_DATA = re.compile(r"\bdata\.(dataset|partition)|runtime\.data_dir")


@dataclass(frozen=True)
class ProjectSnapshot:
    """What a process needs of the driver to run the user's code as the driver would.

    Attributes:
        id: Distinguishes the snapshot of one run or study from all others.
        import_path: The folders that go before this process's own `sys.path`.
        search_path: Those that go after it.
        roots: The project's root, and the folders from which the user's modules are imported.
        modules: The file of each imported module, in the order of their imports.
        used: Those of the modules whose code the experiment uses. The receiver imports them at once.
        unused: Those that the experiment seems not to need. Their variables do not travel.
        edited: Those whose files were edited after the driver had imported them.
        files: The code, the configuration files that it names, and for a cluster its other small files.
        inodes: Those of the folders above the `files`, by which a node recognises a shared disk.
        output_folders, links: The folders and {symbolic link: target} that a node gets without their contents.
        missed: Those of the `left_out` that the code names.
        left_out: The reason for each file, folder or environment variable (without a slash) that does not travel.
        inputs: The files that settings name, by (key, value) of the setting.
        input_paths: What such a setting means, if that is not the first of its files: a folder, or a workbook's sheet.
        patterns: The data files that each pattern in the settings matches.
        main: The definitions of the notebook or script that the experiment names, pickled by value.
        objects: The pickled Python objects of the experiment.
        is_remote: Whether the receiver may be on another machine.
        is_for_forks: Whether it has no variables, as its receivers have inherited them.
        device_type, driver_paths: See `NodeValues`.
        gpus: The number of GPUs that the driver sees.
    """

    id: str = ""
    argv: tuple[str, ...] = field(default=(), repr=False)
    working_directory: Path | None = None
    import_path: tuple[str, ...] = ()
    search_path: tuple[str, ...] = ()
    roots: tuple[Path, ...] = ()
    modules: Mapping[str, Path] = field(default_factory=dict)
    used: tuple[str, ...] = ()
    unused: tuple[str, ...] = ()
    edited: tuple[str, ...] = ()
    files: Mapping[Path, ProjectFile] = field(default_factory=dict)
    inodes: Mapping[Path, int] = field(default_factory=dict)
    output_folders: Sequence[Path] = ()
    links: Mapping[Path, Path] = field(default_factory=dict)
    missed: Sequence[str] = ()
    left_out: Mapping[str, str] = field(default_factory=dict)
    inputs: Mapping[tuple[str, str], Sequence[InputFile]] = field(default_factory=dict)
    input_paths: Mapping[tuple[str, str], Path] = field(default_factory=dict)
    patterns: Mapping[str, list[str]] = field(default_factory=dict)
    variables: Sequence[Variable] = ()
    environment: Mapping[str, str] = field(default_factory=dict, repr=False)
    main: bytes = field(default=b"", repr=False)
    objects: Mapping[str, bytes | memoryview] = field(default_factory=dict, repr=False)
    is_remote: bool = False
    is_for_forks: bool = False
    device_type: str = ""
    driver_paths: Sequence[str] = ()
    gpus: int = 0

    def install(self) -> list[str]:
        """Install everything in this process, and return notes on what stays different.

        Raises:
            FedgenError: This process has other code or another version of an input file, or a module exits or
                would delete a file of the user.
        """
        self._install_files()
        with _state.adopting():
            errors = self._import_modules(self.used)
            notes = self._adopt_variables()
            if errors:  # they may have lacked a variable that the script had set
                errors = self._import_modules(errors)
                notes += self._adopt_variables()
        _state.shown = set(notes)
        self._check_code()
        self._receive_inputs()
        self._receive_objects()
        failures = [f"the module {name!r} cannot be imported on a worker ({why})" for name, why in errors.items()]
        notes = [*map(WarningNote, [*_state.notes, *failures]), *notes]
        return [_as_project_note(note) for note in dict.fromkeys(notes)]

    @contextmanager
    def _importing(self, name: str) -> Iterator[None]:
        """Guard the import of one of the user's modules. If the running code makes it, set its variables afterwards."""
        folders = [*self.roots, *filter(None, [self.working_directory])] if name in self.modules else []
        with ImportGuard(folders).watching():
            yield
        if not _state.is_adopting:
            self._check_code()
            for note in sorted(set(self._adopt_variables()) - _state.shown):
                _state.shown.add(note)
                send_to_logger(_as_project_note(note))

    def _install_files(self) -> None:
        """Install the files, the import path, the working directory, the arguments and the environment variables."""
        if self.id and _state.id == self.id:
            return
        _state.begin(self.id)
        if self.is_remote:
            remove_abandoned_folders()
            self._unpack()
            files.add_folders_and_links(self.output_folders, self.links)
        if self.argv:
            sys.argv[:] = self.argv
        _state.replaced_environment = {name: os.environ.get(name) for name in self.environment}
        os.environ.update({name: relocate(value) for name, value in self.environment.items()})
        for name in sorted(name for name in self.left_out if os.sep not in name and name not in os.environ):
            _state.notes.append(f"a node lacks {name}, which was not sent, as {self.left_out[name]}; see runtime.send")
        sys.path[:] = dict.fromkeys([*map(relocate, self.import_path), *sys.path])
        registry.search_in(map(relocate, self.search_path))
        modules = {name: relocate(path) for name, path in self.modules.items()}
        sources = {relocate(path): file.contents for path, file in self.files.items() if path.suffix == ".py"}
        if serve_modules(modules, sources, None if self.is_for_forks else self._importing):
            forget_variables()
        if self.working_directory and not self.is_remote:
            with suppress(OSError):  # it has been deleted
                os.chdir(self.working_directory)

    def _unpack(self) -> None:
        """Copy the folders that this machine lacks or has otherwise, and enter the working directory."""
        lacking = files.lacking_files(self.files, self.inodes)
        folders = {
            root: self._versions_of(root) for root in self.roots if any(root in path.parents for path in lacking)
        }
        here = self.working_directory
        lacks_data = any(here in path.parents and path.suffix != ".py" for path in lacking)
        is_kept = here is not None and here.is_dir() and not lacks_data
        if here is not None and not is_kept and self.files:
            folders[here] = [*folders.get(here, ()), *_state.provided]
        mounts = files.shared_data_folders(self.files, self.inodes, lacking)
        files.unpack({path: file for path, file in self.files.items() if mounts.isdisjoint(path.parents)}, folders)
        for path in changed_inputs(self.files):
            if path not in lacking and relocate(path) == path:
                _state.notes.append(f"{path} has changed since the start, and workers may read either version")
        if here is not None and (is_kept or self.files):
            os.chdir(here if is_kept else files.copy_of(here))

    def _versions_of(self, root: Path) -> list[Path]:
        """Return the folders from which this machine itself would import the modules of a root."""
        tops = {name.partition(".")[0] for name in self.used if import_folder_of(name, self.modules[name]) == root}
        specs = filter(None, (PathFinder.find_spec(top, _state.import_path) for top in sorted(tops)))
        places = (next(iter(spec.submodule_search_locations or [spec.origin or ""])) for spec in specs)
        return [*dict.fromkeys(Path(place).resolve().parent for place in places if is_user_code(place))]

    def _import_modules(self, names: Iterable[str]) -> dict[str, str]:
        """Import modules, and return the error of each that fails. Raises FedgenError if one exits."""
        errors: dict[str, str] = {}
        for name in names:
            try:
                import_module(name)
            except FedgenError:
                raise
            except Exception as error:
                raise_if_bug()
                errors[name] = describe_exception(error)
            except SystemExit as error:
                raise FedgenError(
                    f"{self.modules[name]} exits with the code {error.code!r} when it is imported with the driver's "
                    'arguments; move that code under if __name__ == "__main__"'
                ) from error
        return errors

    def _adopt_variables(self) -> list[str]:
        """Set the variables of the modules that are imported, also by the unpickling of these values. Return notes."""
        notes: list[str] = []
        adopted: list[Variable] = []
        with _state.adopting():
            while len(variables := [each for each in self.variables if each.module in sys.modules]) > len(adopted):
                notes += adopt_variables(variables, self._node_values())
                adopted = variables
        return notes

    def _node_values(self) -> NodeValues:
        gpu_names: set[str] = set()
        fits_run = self.device_type == ("cuda" if self.device_type and gpus() else "cpu")
        if fits_run and gpus() != self.gpus:
            modules = {variable.module for variable in self.variables}
            sources = (self.files[self.modules[name]].contents for name in modules)
            gpu_names = names_derived_from_gpus(sources, both_have_gpus=bool(gpus() and self.gpus))
        shared_roots = [root for root in self.roots if relocate(root) == root]
        return NodeValues(self.device_type, gpu_names, self.driver_paths if self.is_remote else None, shared_roots)

    def _check_code(self) -> None:
        for name in filter(sys.modules.__contains__, {*self.used, *self.edited} & self.modules.keys()):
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
        RECEIVED_PATTERNS.clear()
        RECEIVED_PATTERNS.update(self.patterns)
        if _state.inputs == (wanted := {key: [each.sha256 for each in group] for key, group in self.inputs.items()}):
            return
        RECEIVED.clear()
        files.remove_inputs()
        for (key, value), group in self.inputs.items():
            other = next((each for each in group if not each.is_here()), None)
            if other is not None and other.contents is None:
                raise FedgenError(f"{key} = {value!r}: {other.path} is missing, or differs from the file at the start")
            path = self.input_paths.get((key, value), group[0].path)
            if other is not None:
                files.unpack_inputs(group)
            RECEIVED[key, value] = path if other is None else files.input_copy(path)
        _state.inputs = wanted

    def _receive_objects(self) -> None:
        definitions = pickle.loads(self.main) if self.main else {}
        vars(sys.modules["__main__"]).update(definitions)
        objects.receive(self.objects)
        if any(relocate(root) != root for root in self.roots):
            _relocate_script([*definitions.values(), *map(objects.get, self.objects)])

    def explain(self, failure: str, can_ship_data: bool = False) -> str:
        """Add to a worker's failure why the files or environment variables that it names did not travel."""
        names = {name: Path(name).name.removesuffix(".py") for name in self.left_out}
        named = [name for name, short in names.items() if any(f"{mark}{short}" in failure for mark in "'/")]
        reasons = [*map(self._why_unsent, named[:3])]
        if self.is_remote and not reasons and MISSING_FILE.search(failure):
            reasons = ["put a missing file on every node at the same path, or name it in runtime.send"]
        if can_ship_data and ABOUT_DATA.search(failure) and "'ship'" not in failure:
            reasons.append('runtime.data = "ship" sends the data set that this machine has loaded')
        return "; ".join([failure, *(reasons or self._unused_modules())])

    def suspects(self) -> list[str]:
        """List what does not travel and may make a worker compute otherwise, each with its remedy."""
        unsent = [each for each in self.variables if each.pickled is None and each.why_unsent]
        variables = [f"{each.name} keeps its initial value, as {each.why_unsent}" for each in unsent]
        return [*variables[:MAX_NAMES], *map(self._why_unsent, self.missed[:MAX_NAMES]), *self._unused_modules()]

    def _why_unsent(self, name: str) -> str:
        return f"{name} was not sent, as {self.left_out[name]}; name it in runtime.send"

    def _unused_modules(self) -> Iterator[str]:
        if self.unused:
            names = ", ".join(self.unused[:MAX_NAMES]) + (" and others" if len(self.unused) > MAX_NAMES else "")
            yield (
                f"workers do not import {names}, which the experiment seems not to use; if such a module patches or "
                "registers something, name it in runtime.send"
            )


def _as_project_note(note: str) -> Note:
    if isinstance(note, WarningNote):
        return WarningNote(NOTE_PREFIX + note, Topic.PROJECT)
    return Note(NOTE_PREFIX + note, Topic.COMMON)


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
    is_adopting: bool = False
    shown: set[str] = field(default_factory=set)
    notes: list[str] = field(default_factory=list)
    inputs: Mapping[tuple[str, str], Sequence[str]] = field(default_factory=dict)
    replaced_environment: Mapping[str, str | None] = field(default_factory=dict)
    import_path: list[str] = field(default_factory=list)
    provided: list[Path] = field(default_factory=list)

    @contextmanager
    def adopting(self) -> Iterator[None]:
        """Mark a block that sets the variables of the modules which it imports."""
        before, self.is_adopting = self.is_adopting, True
        try:
            yield
        finally:
            self.is_adopting = before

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
