"""Computes the identity of the current code and samples, which is compared with the one that a run has recorded.

`resume`, the reuse of a study's runs and `Result.model` all ask here. `CodeIdentity` has the rules of the comparison.
"""

import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from functools import cache
from hashlib import sha256
from math import inf
from pathlib import Path
from time import monotonic
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from fedgen import registry
from fedgen.basics.sharing import credentials
from fedgen.basics.sharing.masking import mask_command_line
from fedgen.contracts.dataset import Dataset
from fedgen.custom import objects
from fedgen.custom.analysis.job_environment import JobValues
from fedgen.custom.analysis.reachable_code import find_reach
from fedgen.custom.analysis.variable_hashes import LEFT_OUT, Variables, variables_read_by
from fedgen.custom.bugs import suppress_unless_bug
from fedgen.custom.origin import names_custom_code
from fedgen.data.torch_sets.custom_samples import CustomSamples
from fedgen.errors import SettingError
from fedgen.files.keys import strings_in_settings
from fedgen.server.run.resuming.code_mentions import CodeMentions
from fedgen.server.run.resuming.current_inputs import CurrentInputs
from fedgen.server.run.resuming.object_values import PYTHON_VERSION, hash_values_in
from fedgen.server.run.resuming.package_versions import package_versions
from fedgen.server.store import own_sources
from fedgen.server.store.code_identity import (
    ENVIRONMENT_VARIABLE,
    FIELD,
    MAIN_MODULE,
    PLACE,
    PYTHON,
    CodeChanges,
    CodeIdentity,
)
from fedgen.server.store.library_patches import patched_values, script_file
from fedgen.server.store.moved_project import Move, move_of, moved_paths
from fedgen.server.store.named_inputs import NamedInputs
from fedgen.server.store.stored_run import StoredRun
from fedgen.server.store.used_code import UsedCode, short_hash
from fedgen.settings.experiment import Experiment

ALL_SAMPLES = "all_samples_sha256"
"""In the "data" of environment.json: the hash of all custom samples."""

CHEAP_S, TRIAL_S = 3.0, 0.1
"""All custom samples are hashed if that takes at most so many seconds, as estimated once the trial has passed."""

_HASHES = WeakKeyDictionary[CustomSamples, dict[tuple[float, bool], str]]()
"""The results of `_hash_all`, as the runs of a study share their samples."""

_OF_STUDY: ContextVar[Mapping[Path, CodeIdentity]] = ContextVar("of_study")
"""In a study's process: {folder of the current run: the identity that the study has computed for it}."""


class CustomCode(NamedTuple):
    """The import paths and references with which an experiment names the user's code.

    Attributes:
        components: Those whose variables are compared.
        data: Those of the data set, whose samples are compared instead.
        app: Those of a Flower app, which only the processes of its runs may import.
        texts: The texts among their parameters, which may name further modules.
    """

    components: tuple[str, ...] = ()
    data: tuple[str, ...] = ()
    app: tuple[str, ...] = ()
    texts: frozenset[str] = frozenset()

    @classmethod
    def of(cls, experiment: Experiment) -> CustomCode:
        tables = experiment.model_dump(exclude={"runtime", "tracking", "experiment"})
        names = _custom_names(tables)
        if not names:
            return cls()
        model = {"name": experiment.model.name, **experiment.model.params}  # a run resolves its other keys
        texts = frozenset(_texts_for_custom_code({**tables, "model": model}))
        if registry.declared_class("method", experiment.training.method.name).traits.own_data:
            return cls(app=names, texts=texts)
        data = _custom_names(tables["data"].pop("dataset")) if experiment.data.feature_skew.name == "none" else ()
        return cls(_custom_names(tables), data, texts=texts)


def _texts_for_custom_code(settings: object) -> Iterator[str]:
    """Yield the texts in the tables of custom components."""
    if isinstance(settings, Mapping) and names_custom_code(str(settings.get("name"))):
        yield from strings_in_settings(settings)
    elif isinstance(settings, Mapping | list | tuple):
        for member in settings.values() if isinstance(settings, Mapping) else settings:
            yield from _texts_for_custom_code(member)


def _custom_names(tables: object) -> tuple[str, ...]:
    """Return the import paths and references of the user's code in some settings, also of registered components."""
    texts = set(strings_in_settings(tables))
    registered = registry.registered_by_user(texts)
    paths = {f"{module}:{name}": module for module, name in own_sources.named_parts([*texts, *registered])}
    references = set(filter(objects.is_reference, texts))
    user_paths = {path for path, module in paths.items() if module == MAIN_MODULE or own_sources.file_of(module)}
    return tuple(sorted(references | user_paths))


def import_all(names: Iterable[str]) -> dict[str, object]:
    """Return the objects behind import paths and references, by names such as "my_rules.middle"."""
    values = {}
    for name in names:
        with suppress(SettingError):  # the run reports it
            values[name.removeprefix(f"{MAIN_MODULE}:").replace(":", ".")] = registry.import_object("", name)
    return values


class CurrentCode:
    """The user's code, variables and input files as this process has them. Each is hashed only once."""

    def __init__(self) -> None:
        self._read_variables = cache(_read_variables)
        self._read_sources = cache(self._hash_sources)
        self._hash_file = cache(own_sources.hash_file)
        self._read_mentions = cache(lambda code: CodeMentions(import_all(code.components).values(), code.texts))
        self._read_inputs = cache(self._hash_inputs)
        self._read_versions = cache(package_versions)
        self._read_values = cache(hash_values_in)

    def identity(self, experiment: Experiment, folder: Path, like: CodeIdentity | None = None) -> CodeIdentity:
        """Return the identity of the code for a run in this folder, without its input files.

        If the run has begun, its record is `like`. The hashes then take that one's form, so that they are comparable.
        """
        if (given := _OF_STUDY.get({}).get(folder.resolve())) is not None:
            return given
        code = CustomCode.of(experiment)
        sources, imported = self._read_sources(code, tuple(own_sources.named_in_main(experiment)))
        references = filter(objects.is_reference, code.components)
        identity = replace(
            sources,
            object_values=like.object_values if like else {name: self._read_values(name) for name in references},
            **self._variable_fields(code.components, folder, like),
            packages=self._read_versions(imported | own_sources.named_modules(experiment)),
        )
        identity = self._with_named_inputs(identity, experiment, code, folder, like)
        if like is None:
            return identity
        if any(objects.is_reference(name) and not objects.lookup(name) for name in (*code.components, *code.data)):
            identity = replace(identity, definitions=None)  # without its objects, it is unknown what a run uses
        # A recorded file that is compared as a whole, and is no longer found, is looked up by its path.
        missing = like.files.keys() - identity.files.keys() - {MAIN_MODULE}
        if identity.definitions is not None:
            missing -= set(like.definitions or ())
        others = {key: self._hash_file(Path(like.files[key]["file"])) for key in missing}
        return replace(identity, files=identity.files | others)

    def _with_named_inputs(
        self, identity: CodeIdentity, experiment: Experiment, code: CustomCode, folder: Path, like: CodeIdentity | None
    ) -> CodeIdentity:
        """Add the files and environment variables that the code names, and describe what it reads besides."""
        if not code.components:
            return replace(identity, inputs=NamedInputs())
        inputs = self._read_inputs(code, folder.resolve().parent)
        variables = self._read_variables(code.components, None, frozenset())
        record, moved_files, has_all_samples = inputs.record, {}, False
        if like and like.inputs and like.inputs.files.keys() != record.files.keys():
            stored = StoredRun(folder)
            moved_files = inputs.moved_files(like.inputs, moved_paths(stored.config, experiment.model_dump()))
            has_all_samples = not experiment.training.compute_loss or ALL_SAMPLES in stored.environment["data"]
        if like and like.inputs:
            record = inputs.like(like.inputs.renamed(moved_files))
        unknown = identity.unknown | inputs.describe_crowded(record.written)
        if not inputs.names_any_file:
            unknown |= variables.file_reads
        return replace(
            identity,
            inputs=record,
            arguments=tuple(mask_command_line(sys.argv[1:])),
            unknown=unknown,
            parses_command_line=self._read_mentions(code).parses_command_line,
            found_files=inputs.found,
            moved_files=moved_files,
            has_all_samples=has_all_samples,
        )

    def _hash_inputs(self, code: CustomCode, runs_folder: Path) -> CurrentInputs:
        mentions = self._read_mentions(code)
        modules = {*own_sources.custom_modules({"": code.components}), *(module for module, _, _ in mentions.functions)}
        return CurrentInputs(mentions, own_sources.modules_of(modules), runs_folder)

    def with_input_files(self, identity: CodeIdentity, experiment: Experiment) -> CodeIdentity:
        """Add the hashes of files such as the start weights. Raises SettingError if one is missing."""
        inputs = {key: self._hash_file(file) for key, file in own_sources.input_files(experiment)}
        return replace(identity, files=identity.files | inputs)

    def variables(self, names: tuple[str, ...], folder: Path, like: CodeIdentity) -> CodeIdentity:
        """Return an identity with only the variables that these components read."""
        return CodeIdentity(**self._variable_fields(names, folder, like))

    def _variable_fields(self, names: tuple[str, ...], folder: Path, like: CodeIdentity | None) -> dict[str, Any]:
        before = like.variables if like is not None and like.variables.get(PYTHON) == PYTHON_VERSION else {}
        place = before.get(PLACE) or str(folder.resolve())
        # Earlier versions hashed every variable as a whole, rather than the fields that are read of it.
        with_fields = {FIELD.sub("", name) for name in before if "." in name or "[" in name}
        # Up to version 0.6, a function that passed a variable on added its whole hash to those of the fields.
        hashed_whole = frozenset(before) - (with_fields if like and like.inputs else set())
        if like and like.object_values is None:  # up to version 0.7, the portable hashes covered a tracker's run id
            variables = self._read_variables(names, move_of(place, folder), hashed_whole, with_tracked_run=False)
        else:
            variables = self._read_variables(names, move_of(place, folder), hashed_whole)
        if not variables.hashes:
            return {}
        as_recorded = {name: before.get(name, "") for name, value in variables.hashes.items() if value == LEFT_OUT}
        return {
            "variables": {PYTHON: PYTHON_VERSION, PLACE: place, **variables.hashes, **as_recorded},
            "portable_variables": variables.portable_hashes,
            "exact_variables": variables.exact_hashes,
            "imports_late": variables.imports_late,
            "unknown": frozenset({*variables.uncheckable, *_unchecked_imports(variables)}),
        }

    def _hash_sources(self, code: CustomCode, names_in_script: tuple[str, ...]) -> tuple[CodeIdentity, frozenset[str]]:
        """Return an identity with only the files and statements of this code, and the packages that these use."""
        variables = self._read_variables(code.components, None, frozenset())  # before anything else touches them
        names = [*code.components, *code.data, *code.app]
        modules = own_sources.custom_modules({"": names})
        used = UsedCode(code.texts)
        try:
            for module, name in _entry_points(names):
                used.add(module, name)
            for module, package, function in self._read_mentions(code).functions:
                used.add_imports(module, package, function)
            definitions, assignments = used.hashes()
            files = own_sources.hash_modules([*modules, *definitions])
            definitions = {name: {} for name, source in files.items() if source["file"].endswith(".py")} | definitions
        except RecursionError:  # a source that is nested too deeply is compared as a whole
            definitions, assignments, files = {}, {}, own_sources.hash_modules(modules)
        # Assignments count by their text where values are missing, as are those that a module reads on its import.
        has_values = variables.are_all_hashed and not code.app
        without_values = own_sources.modules_of(variables.unimported) if has_values else definitions
        for module in definitions.keys() & without_values.keys():
            definitions[module] |= assignments.pop(module, {})
        if MAIN_MODULE in {*modules, *definitions}:
            files[MAIN_MODULE] = own_sources.hash_script(names_in_script)
        identity = CodeIdentity(
            files=files,
            definitions=definitions,
            assignments=assignments,
            data_variables=self._hash_data_variables(code),
        )
        return identity, frozenset(used.imported_packages)

    def _hash_data_variables(self, code: CustomCode) -> str | None:
        if not code.data:
            return None
        names = tuple(f"{module}:{name}" for module, name in _entry_points(code.data) if name)
        variables = self._read_variables(names, None, frozenset())
        hashes = variables.hashes | variables.portable_hashes
        return short_hash(repr(sorted(hashes.items()))) if variables.is_complete else ""


def _entry_points(names: Iterable[str]) -> Iterator[tuple[str, str | None]]:
    """Yield (module, name) of the globals that these import paths and objects use first, or None for a whole import."""
    for name in names:
        module, _, attribute = name.partition(":")
        if not objects.is_reference(name):
            yield module, attribute
        elif (held := objects.lookup(name)) and (modules := own_sources.modules_of(held.modules)):
            # The reference itself hashes what the script defines.
            yield from ((module, None) for module in sorted(held.modules & modules.keys()))
            yield from sorted(each for each in find_reach([held.value], modules).variables if each[0] != MAIN_MODULE)


def _read_variables(
    names: tuple[str, ...], move: Move | None, hashed_whole: frozenset[str], with_tracked_run: bool = True
) -> Variables:
    roots = import_all(names) | patched_values(own_sources.custom_modules({"": names}))
    if not roots:
        return variables_read_by({})
    files = own_sources.modules_of(own_sources.custom_modules({"": names}))
    project_folders = {str(file.absolute().parent) for file in (*files.values(), script_file()) if file}
    moved_folder = (str(move.new), str(move.old)) if move else None
    modules = own_sources.ProjectModules()
    job_values = JobValues(project_folders, with_tracked_run)
    return _without_credentials(variables_read_by(roots, modules, moved_folder, hashed_whole, job_values))


def _without_credentials(variables: Variables) -> Variables:
    """Remove the credentials in the environment and the command line, and the variables that are copies of them."""
    secrets = {name: value for name, value in os.environ.items() if credentials.is_credential(name, value)}
    long_secrets = {name: value for name, value in secrets.items() if len(value) >= credentials.SHORTEST_SECRET}
    hashes = variables_read_by(long_secrets | credentials.in_command_line(sys.argv)).hashes.values()
    removed = {f"os.environ[{name!r}]" for name in secrets}
    removed |= {name for name, value in variables.hashes.items() if value in hashes}
    return replace(
        variables,
        hashes={name: value for name, value in variables.hashes.items() if name not in removed},
        portable_hashes={name: value for name, value in variables.portable_hashes.items() if name not in removed},
    )


def _unchecked_imports(variables: Variables) -> Iterator[str]:
    """Describe the modules that are yet to be imported, and whose source does not show all values that they read."""
    for module, description in variables.unimported.items():
        others = own_sources.modules_of([module]).keys() & sys.modules.keys()
        if any(not module.startswith(f"{other}.") for other in others):  # the script may have set their variables
            yield description


@contextmanager
def using_identity_of_study(folder: Path, identity: CodeIdentity) -> Iterator[None]:
    """Let a run take the identity that its study has computed. It has only copies of the variables."""
    with _OF_STUDY.set({folder.resolve(): identity}):
        yield


def without_unstable(identity: CodeIdentity, experiment: Experiment, folder: Path) -> dict[str, str]:
    """Return the hashes of the variables, with "" for those that the run has changed, such as a list of its losses."""
    before = dict(identity.variables)
    if not before or folder.resolve() in _OF_STUDY.get({}):
        return before
    now = CurrentCode().variables(CustomCode.of(experiment).components, folder, like=identity).variables
    if identity.imports_late:  # the run has not changed the variables that it has imported
        now = {name: value for name, value in now.items() if name in before or ENVIRONMENT_VARIABLE.match(name)}
    return {name: value if now.get(name) == value else "" for name, value in {**now, **before}.items()}


def hash_shared_state(experiment: Experiment) -> Mapping[str, str]:
    """Hash the variables that a run's code reads, and that the next run in this process would inherit."""
    variables = CurrentCode().variables(CustomCode.of(experiment).components, Path(), like=CodeIdentity()).variables
    return {name: value for name, value in variables.items() if not name.startswith("object.")}  # a run gets copies


def changes_of_model(identity: CodeIdentity, experiment: Experiment, folder: Path) -> CodeChanges:
    """Compare only the variables that the model's code reads."""
    names = _custom_names(experiment.model.name) if not CustomCode.of(experiment).app else ()
    now = CurrentCode().variables(names, folder, like=identity)
    # An object is found by its hash, unless the user passes a module in its place.
    compared = {name for name in now.variables.keys() & identity.variables.keys() if not name.startswith("object.")}
    before, after = (
        replace(each, variables={name: each.variables[name] for name in compared}) for each in (identity, now)
    )
    return before.changed_variables(after) if PYTHON in compared else CodeChanges()


def all_samples_record(dataset: Dataset) -> dict[str, str]:
    """Return what environment.json adds to the hash of custom samples, which covers only a few of them."""
    whole = _hash_all(dataset.samples, CHEAP_S) if isinstance(dataset.samples, CustomSamples) else ""
    return {ALL_SAMPLES: whole} if whole else {}


def compare_samples(before: Mapping[str, Any], dataset: Dataset) -> CodeChanges:
    """Compare a data set with the "data" of an environment.json."""
    is_same = dataset.sha256 == before["sha256"]
    if is_same and isinstance(dataset.samples, CustomSamples):
        if ALL_SAMPLES not in before:
            compared = "a sample of them" if dataset.samples.is_repeatable else "their number"
            return CodeChanges(unknown=frozenset({f"of the samples of {dataset.name!r}, only {compared} was compared"}))
        is_same = _hash_all(dataset.samples, inf) == before[ALL_SAMPLES]
        if not is_same and _hash_all(dataset.samples, inf, skips_callables=True) == before[ALL_SAMPLES]:
            unknown = f"an earlier version did not record the callable samples of {dataset.name!r}, such as graphs"
            return CodeChanges(unknown=frozenset({unknown}))
    return CodeChanges(frozenset() if is_same else frozenset({dataset.name}))


def _hash_all(samples: CustomSamples, seconds: float, skips_callables: bool = False) -> str:
    """Return a hash of all samples, or "" if they are not repeatable, or cannot be read within this time."""
    known = _HASHES.setdefault(samples, {})
    key = (seconds, skips_callables)
    if key not in known and samples.is_repeatable:
        known[key] = ""
        digest, began = sha256(), monotonic()
        with suppress_unless_bug():  # the run explains a sample that cannot be read, if it needs it
            for done, contents in samples.all_contents(skips_callables):
                digest.update(contents)
                if monotonic() - began > max(TRIAL_S, seconds * done):
                    return ""
            known[key] = digest.hexdigest()
    return known.get(key, "")
