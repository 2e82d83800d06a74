"""The code, variables and input files of a run, as hashes, and the comparison of two such records.

With its settings and its data, this is the identity of a run. `resume`, studies and `compare` all compare by it.
`server/run/resuming/code_changes.py` computes the record of the current code. This module needs no torch.
"""

import os
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime
from pathlib import Path
from typing import Any

from fedgen.basics.notes import Topic, WarningNote
from fedgen.basics.sharing.masking import mask_command_line
from fedgen.custom.analysis.job_environment import describes_job
from fedgen.files.shared.outages import exists, status_of
from fedgen.server.formatting import clip_text, join_words
from fedgen.server.store.file_names import MAIN, METRICS, RESULT
from fedgen.server.store.moved_project import FOLDER, recorded_sources
from fedgen.server.store.named_inputs import NamedInputs, WatchedFiles

MAIN_MODULE = "__main__"

Sources = dict[str, dict[str, str]]
"""{module or setting: {"file": its path, "sha256": of its contents}}; of `__main__` also "names", those in use."""

StatementHashes = dict[str, dict[str, str]]
"""{module: {name: the hash of the statements that bind it}}, with `EFFECTS` and `NAMES`."""

EFFECTS, NAMES = "<effects>", "<names>"
"""The keys of what a module executes on import, and of the list of its names if code may use any of them."""

Hashes = Mapping[str, str]
"""{variable: its hash, or "" if it cannot be compared}, with `PYTHON` and `PLACE`; empty without custom code."""

PYTHON, PLACE = "<python>", f"<{FOLDER}>"
"""The keys of the Python version and of the run's folder, as hashes of code and of paths depend on them."""

FILES, VARIABLES, USED_CODE = "code", "variables", "used_code"
"""In environment.json: the parts of a `CodeIdentity`. Versions up to 0.5 did not write the last one."""

INPUTS = "inputs"
"""In `USED_CODE`: the `NamedInputs`."""

PACKAGES = "packages"
"""In environment.json: {package: its version, or None if it was not installed}."""

ACCEPTED, CHANGED = "accepted_code", "changed_code"
"""In environment.json: later code for which a study keeps the run, and what has changed while the run was resumed."""

PATCHED = "the patch of "
"""In `Hashes`: precedes the name of a library's attribute that the user has patched (`library_patches.py`)."""

OTHER_COMMAND_LINE = "it parses the command line, which has changed"

FIELD = re.compile(r"\.\w+$|\[.*")
"""The end of a name such as "args.lr" or "config['lr']"."""

ENVIRONMENT_VARIABLE = re.compile(r"os\.environ\['(.*)'\]")


@dataclass(frozen=True)
class CodeChanges:
    """What has `changed`, the `files` that hold it, and what is `unknown`, as it cannot be compared.

    `guesses` are the changed files that the code names, but that the run was not seen to read (`named_inputs.py`).
    """

    changed: frozenset[str] = frozenset()
    unknown: frozenset[str] = frozenset()
    files: frozenset[str] = frozenset()
    guesses: frozenset[str] = frozenset()

    def __or__(self, other: CodeChanges) -> CodeChanges:
        return CodeChanges(
            self.changed | other.changed,
            self.unknown | other.unknown,
            self.files | other.files,
            self.guesses | other.guesses,
        )

    def describe_changed(self, since: str) -> str:
        if not self.files:
            return f"{_listed(self.changed)}: used by your code, and changed since {since}"
        files = {"the code that your script or notebook defines" if file == MAIN else file for file in self.files}
        names = self.changed - self.files
        return f"{_listed(files)}: changed since {since} ({_listed(names) or 'the hash differs'})"

    def describe_unknown(self) -> str:
        return f"it cannot be checked whether all that your code reads is unchanged ({_listed(self.unknown)})"

    def describe_guesses(self, since: str) -> str:
        return f"{_listed(self.guesses)}: named by your code, and new or changed since {since}"

    def warnings(self) -> list[WarningNote]:
        """Warn of the unknown and of the guesses, for a run that is continued or returned."""
        unknown = f"{self.describe_unknown()}; if it has changed, repeat the run in a new folder"
        guesses = f"{self.describe_guesses('this run began')}; if the run depends on that, repeat it in a new folder"
        texts = {unknown: self.unknown, guesses: self.guesses}
        return [Topic.UNCHECKED.warning(text) for text, names in texts.items() if names]


def _listed(words: Iterable[str]) -> str:
    return clip_text(join_words(sorted(words)))


@dataclass(frozen=True)
class CodeIdentity:
    """The hashes of all that a run takes from outside its settings and its samples.

    Attributes:
        files: The user's modules and input files, each as a whole.
        variables: The values that the code reads (`variable_hashes.py`), and its patches of libraries.
        portable_variables: Their second hashes, which are equal in other jobs and folders.
        exact_variables: The hashes that versions up to 0.6 gave them, where these differ.
        definitions: The statements that the run may use (`used_code.py`); None if an earlier version has made the
            record. A module without an entry is compared as a whole.
        assignments: The further statements that matter only if `variables` cannot be compared.
        data_variables: One hash of the values that a custom data set reads, or "" if some cannot be hashed.
        imports_late: Whether a function imports one of the user's modules, so that a call may add variables.
        inputs: The files and environment variables that the code names; None in the records of versions up to 0.6.
        object_values: {reference of a Python object: {name of a text or number in it: its hash}}, when the run began.
            None in the records of versions up to 0.7.
        model_tensors: The hash of the tensors that the model's function returns, if the code names any files.
            None in the records of versions up to 0.8.
        packages: The versions of the installed packages that the code uses. A run stores them with the others.
        arguments: The command line without the program, which a run stores as its command.

    Only a stored run has:
        began: When it began, in seconds since 1970.
        interrupted: If it has no result, when it logged its last round, or 0 if it has logged none.

    Only the current code has:
        unknown: The inputs that cannot be hashed.
        parses_command_line: Whether the code reads `arguments` itself.
        found_files: The files of `inputs`, and those named like credentials, with their sizes and times.
        moved_files: {name in a stored run's `inputs`: name in its own}, for the files of data that have moved.
        has_all_samples: Whether that run has hashed all its samples, which then decide on such a move.
    """

    files: Sources = field(default_factory=dict)
    variables: Hashes = field(default_factory=dict)
    portable_variables: Hashes = field(default_factory=dict)
    exact_variables: Mapping[str, list[str]] = field(default_factory=dict)
    definitions: StatementHashes | None = None
    assignments: StatementHashes = field(default_factory=dict)
    data_variables: str | None = None
    imports_late: bool = False
    inputs: NamedInputs | None = None
    object_values: Mapping[str, Mapping[str, str]] | None = None
    model_tensors: str | None = None
    packages: Mapping[str, str | None] = field(default_factory=dict)
    arguments: tuple[str, ...] = ()
    began: float = 0
    interrupted: float | None = None
    unknown: frozenset[str] = frozenset()
    parses_command_line: bool = False
    found_files: WatchedFiles | None = None
    moved_files: Mapping[str, str] = field(default_factory=dict)
    has_all_samples: bool = False

    @classmethod
    def read(cls, environment: Mapping[str, Any], folder: Path) -> CodeIdentity:
        """Read the record of the run in a folder, with the present paths of the files that have moved with it."""
        used_code = {name: value for name, value in environment.get(USED_CODE, {}).items() if name in _USED_CODE_FIELDS}
        inputs = environment.get(USED_CODE, {}).get(INPUTS)
        began = 0.0
        with suppress(KeyError, TypeError, ValueError):
            began = datetime.fromisoformat(environment["started"]).timestamp() + 1  # it is rounded down
        return cls(
            recorded_sources(environment, folder),
            environment.get(VARIABLES, {}),
            **used_code,
            inputs=None if inputs is None else NamedInputs(**inputs),
            packages=environment.get(PACKAGES) or {},
            arguments=_arguments_in(environment.get("command") or []),
            began=began,
            interrupted=None if exists(folder / RESULT) else _time_of_last_round(folder),
        )

    def record(self) -> dict[str, Any]:
        """Return the entries for environment.json."""
        used_code = {name: getattr(self, name) for name in _USED_CODE_FIELDS}
        return {
            FILES: self.files,
            **({VARIABLES: dict(self.variables)} if self.variables else {}),
            USED_CODE: used_code | ({} if self.inputs is None else {INPUTS: asdict(self.inputs)}),
        }

    def changes_to(self, other: CodeIdentity) -> CodeChanges:
        """Compare with a later record, or with that of another run."""
        before, after = self.as_imported_by(other), other.as_imported_by(self)
        changes = before.changed_sources(after) | before.changed_variables(after) | self._changed_inputs(other)
        if other.parses_command_line and other.arguments != self.arguments:
            changes |= CodeChanges(unknown=frozenset({OTHER_COMMAND_LINE}))
        return changes

    def as_imported_by(self, other: CodeIdentity, is_partial: bool = False) -> CodeIdentity:
        """Give the record of a script the form that it has as a module, if the other record has imported its names.

        If that record `is_partial`, such as one of the model alone, it need not have all of them.
        """
        names = self._names_in_script - other._names_in_script
        definitions, others = self.definitions or {}, other.definitions or {}
        if is_partial:
            names &= {name for module in others.keys() - self.files.keys() for name in others[module]}
        module = next((each for each in others if each not in self.files and names <= others[each].keys()), None)
        if not names or module is None or MAIN_MODULE not in definitions:
            return self

        def in_module(hashes: Mapping[str, Any]) -> dict[str, Any]:
            moved = {name: f"{module}.{name}" for name in hashes if f"{module}.{name}" in other.variables}
            return {moved.get(name, name): value for name, value in hashes.items()}

        def moved_to_module(by_module: Mapping[str, Any], entry: object) -> dict[str, Any]:
            return {key: value for key, value in by_module.items() if key != MAIN_MODULE} | {module: entry}

        # The statements that a module executes on import are not recorded for a script.
        statements = definitions[MAIN_MODULE] | {EFFECTS: others[module].get(EFFECTS, "")}
        return replace(
            self,
            files=moved_to_module(self.files, {**other.files[module], "sha256": ""}),
            definitions=moved_to_module(definitions, statements),
            assignments=moved_to_module(self.assignments, self.assignments.get(MAIN_MODULE, {})),
            variables=in_module(self.variables),
            portable_variables=in_module(self.portable_variables),
            exact_variables=in_module(self.exact_variables),
        )

    @property
    def _names_in_script(self) -> set[str]:
        return set(self.files.get(MAIN_MODULE, {}).get("names", "").split())

    def other_versions(self, current: CodeIdentity) -> set[str]:
        """Describe the packages of the current code of which this run had another version."""
        versions = ((name, self.packages.get(name), now) for name, now in current.packages.items())
        return {f"{name} {before} instead of {now}" for name, before, now in versions if before not in (None, now)}

    def _changed_inputs(self, other: CodeIdentity) -> CodeChanges:
        """Compare the files and environment variables that the code names."""
        if other.inputs is None or 0 in (self.interrupted, other.interrupted):  # no round depends on them yet
            return CodeChanges()
        times = other.found_files.times if other.found_files else {}
        newer = {name for name, time in times.items() if time > self.began}
        if self.inputs is None:
            unrecorded = self._unrecorded_inputs(other, other.inputs)
            unknown = frozenset(f"an earlier version did not record {name}" for name in unrecorded)
            return CodeChanges(unknown=unknown, guesses=frozenset(newer))
        files, guesses = self.inputs.renamed(other.moved_files).changed_files(other.inputs)
        if other.has_all_samples:
            files, guesses = (names.difference(other.moved_files.values()) for names in (files, guesses))
        if self.interrupted is not None:  # it may have been killed before it could record what it wrote
            guesses |= {name for name in files & times.keys() if times[name] <= self.interrupted}
            files -= guesses
        guesses |= newer - other.inputs.files.keys() - self.inputs.written.keys()  # named like credentials
        set_by_run = {name for each in (self, other) for name, value in each.variables.items() if not value}
        variables = {name for name in self.inputs.changed_environment(other.inputs) if not _is_of_job(name)}
        return CodeChanges(
            frozenset(files | variables - set_by_run), files=frozenset(files), guesses=frozenset(guesses)
        )

    def _unrecorded_inputs(self, current: CodeIdentity, inputs: NamedInputs) -> set[str]:
        """Return the variables that an earlier version did not record, and such modules that are newer than its run."""
        times = {}
        if self.definitions is not None:
            for module in current.files.keys() - self.files.keys() - {MAIN_MODULE}:
                with suppress(OSError):
                    times[module] = os.path.getmtime(current.files[module]["file"])
        variables = inputs.environment.keys() - self.variables.keys() - current.variables.keys()
        return {name for name, time in times.items() if time > self.began} | variables

    def changed_sources(self, other: CodeIdentity) -> CodeChanges:
        """Compare the statements and the input files."""
        changed = set[str]()
        files = set[str]()
        for key in self.files.keys() & other.files.keys():
            if names := self._changed_in(key, other):
                changed |= names
                files.add(other.files[key]["file"])
        if not changed:  # otherwise these follow from the changes
            changed |= self._used_by_only_one(other)
            files |= changed
        return CodeChanges(frozenset(changed), files=frozenset(files))

    def _used_by_only_one(self, other: CodeIdentity) -> set[str]:
        """Return the files of the modules that only one record uses. If some are gone, they explain the others."""
        if self.definitions is None or other.definitions is None:  # earlier versions recorded other modules
            return set()
        definitions, sources = self.definitions | other.definitions, self.files | other.files
        modules = self.files.keys() ^ other.files.keys()
        if (self.inputs is None) != (other.inputs is None):  # versions up to 0.6 missed the imports within objects
            modules &= (self if self.inputs is None else other).files.keys()
        files = {sources[key]["file"] for key in modules if definitions.get(key)}
        return {file for file in files if not exists(file)} or files

    def _changed_in(self, key: str, other: CodeIdentity) -> set[str]:
        """Return the changed names of one module, or its file if it is compared as a whole."""
        before, after = self.files[key], other.files[key]
        old_names, new_names = (self.definitions or {}).get(key), (other.definitions or {}).get(key)
        is_same_file = before["sha256"] == after["sha256"]
        if old_names is None or new_names is None:
            # The hash of a script covers whole statements such as its main block, and their comments.
            is_covered = key == MAIN_MODULE and self.variables and not other.unknown and self._compares_values(other)
            return set() if is_same_file or is_covered else {after["file"]}
        if is_same_file and key != MAIN_MODULE:
            return set()
        old_hashes = {EFFECTS: "", **self.assignments.get(key, {}), **old_names}
        new_hashes = {EFFECTS: "", **other.assignments.get(key, {}), **new_names}
        # A name that only one record has was reached through a statement or a value that differs too.
        names = old_hashes.keys() & new_hashes.keys()
        if self._compares_values(other) and self.data_variables == other.data_variables != "":
            names &= {*old_names, *new_names}
        return {_describe_name(key, name) for name in names if old_hashes[name] != new_hashes[name]}

    def _compares_values(self, other: CodeIdentity) -> bool:
        are_all_hashed = all(self.variables.values()) and all(other.variables.values())
        return are_all_hashed and self.variables.get(PYTHON) == other.variables.get(PYTHON)

    def changed_variables(self, other: CodeIdentity) -> CodeChanges:
        """Compare the values that the code reads."""
        if not self._has_comparable_variables(other):
            reason = "another version of fedgen or Python recorded them"
            return CodeChanges(unknown=frozenset({reason} if other.variables else ()))
        before, after = self._compared_variables(), other._compared_variables()
        common = before.keys() & after.keys()
        unstable = {name for name in common if not (self.variables[name] and other.variables[name])}
        changed = {name for name in common - unstable if before[name].isdisjoint(after[name])}
        unknown = {*other.unknown, *(f"the run changes {name}" for name in unstable if other.variables[name])}
        # An earlier version has hashed these objects with options that they do not read. Their references are equal.
        hashed_otherwise = self.exact_variables.keys() ^ other.exact_variables.keys()
        incomparable = {name for name in changed & hashed_otherwise if name.startswith("object.")}
        changed -= incomparable
        unknown |= {f"an earlier version recorded {name} with other options" for name in incomparable}
        in_only_one = before.keys() ^ after.keys()
        of_modules = {
            name for name in in_only_one if not (ENVIRONMENT_VARIABLE.match(name) or name.startswith(PATCHED))
        }
        if (self.inputs is None) != (other.inputs is None):  # versions up to 0.6 had credentials and unread options
            still_set = {f"os.environ[{name!r}]" for name in os.environ} & in_only_one
            earlier = before if self.inputs is None else after
            obsolete = (of_modules | still_set).intersection(earlier)
            obsolete |= {name for name in of_modules if FIELD.sub("", name) in earlier}  # it was hashed as a whole
            in_only_one, of_modules = in_only_one - obsolete, of_modules - obsolete
        if of_modules and (self.imports_late or other.imports_late):  # one process has imported more than the other
            compared = {f"{module}.{name}" for module, names in (other.definitions or {}).items() for name in names}
            unknown |= {f"{name} was not yet imported" for name in after.keys() - before.keys() - compared}
        elif self.definitions is None or other.definitions is None:  # earlier versions found other variables
            changed = changed or set(filter(ENVIRONMENT_VARIABLE.match, in_only_one))
        else:
            changed = changed or in_only_one
        return CodeChanges(frozenset(changed), frozenset(unknown))

    def _has_comparable_variables(self, other: CodeIdentity) -> bool:
        if self.variables and other.variables:
            return self.variables.get(PYTHON) == other.variables.get(PYTHON)
        # An earlier version may not have recorded the variables that there were.
        return all(each.variables or each.definitions is not None for each in (self, other))

    def _compared_variables(self) -> dict[str, set[str]]:
        """Return the hashes of each variable that may affect a result."""
        hashes = {}
        for name, value in self.variables.items():
            if name not in (PYTHON, PLACE) and not _is_of_job(name):
                hashes[name] = {value, self.portable_variables.get(name, value), *self.exact_variables.get(name, ())}
        return hashes


_USED_CODE_FIELDS = (
    "definitions",
    "assignments",
    "portable_variables",
    "exact_variables",
    "data_variables",
    "imports_late",
    "object_values",
    "model_tensors",
)


def _is_of_job(name: str) -> bool:
    environment_variable = ENVIRONMENT_VARIABLE.fullmatch(name)
    return environment_variable is not None and describes_job(environment_variable[1])


def _time_of_last_round(folder: Path) -> float:
    status = status_of(folder / METRICS)
    return status.st_mtime_ns / 1e9 if status and status.st_size else 0


def _arguments_in(command: list[str]) -> tuple[str, ...]:
    """Return a stored command without its program, which may be "python main.py" or "python -m lab"."""
    program_length = 1 if command[:1] != ["python"] else 3 if command[1:2] == ["-m"] else 2
    return tuple(mask_command_line(command[program_length:]))  # as earlier versions hid less


def is_accepted(current: CodeIdentity, environment: Mapping[str, Any], folder: Path) -> bool:
    """Return whether a study has accepted the current code for the run with this environment.json."""
    if ACCEPTED not in environment:
        return False
    accepted = CodeIdentity.read(environment[ACCEPTED], folder)
    return current.model_tensors in (None, accepted.model_tensors) and not accepted.changes_to(current).changed


def without_accepted_guesses(
    changes: CodeChanges, current: CodeIdentity, environment: Mapping[str, Any], folder: Path
) -> CodeChanges:
    """Leave out the guesses that are as they were when a study accepted the code for this run."""
    if ACCEPTED not in environment:
        return changes
    since_then = CodeIdentity.read(environment[ACCEPTED], folder).changes_to(current)
    return replace(changes, guesses=changes.guesses & (since_then.guesses | since_then.files))


def _describe_name(module: str, name: str) -> str:
    owner = "the script" if module == MAIN_MODULE else module
    if name == EFFECTS:
        return f"what {owner} executes on import"
    if name == NAMES:
        return f"the names in {owner}"
    return name if module == MAIN_MODULE else f"{module}.{name}"
