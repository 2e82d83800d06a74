"""Tests whether the variables that custom code reads, or the samples, have changed since a run began.

`resume`, the reuse of a study's runs and `Result.model` all ask here. `own_sources` compares the files.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from hashlib import sha256
from math import inf
from pathlib import Path
from time import monotonic
from typing import Any
from weakref import WeakKeyDictionary

from fedgen import registry
from fedgen.basics.notes import WarningNote
from fedgen.contracts.dataset import Dataset
from fedgen.custom import objects
from fedgen.custom.bugs import suppress_unless_bug
from fedgen.custom.variables import Variables, is_user_module, variables_read_by
from fedgen.data.custom_samples import CustomSamples
from fedgen.errors import SettingError
from fedgen.server.store import own_sources
from fedgen.server.store.moved import FOLDER, Move, move_of
from fedgen.server.words import clip_text, join_words
from fedgen.settings.experiment import Experiment

Hashes = Mapping[str, str]
"""{variable: its hash, or "" if it cannot be compared}, with `PYTHON` and `PLACE`; empty without custom code."""

PYTHON, PLACE = "<python>", f"<{FOLDER}>"
"""The keys of the Python version and of the run's folder, as hashes of code and of paths depend on them."""

VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"

VARIABLES, ALL_SAMPLES = "variables", "all_samples_sha256"
"""In environment.json: a run's `Hashes`, and in its "data" the hash of all custom samples."""

CHEAP_S, TRIAL_S = 3.0, 0.1
"""All custom samples are hashed if that takes at most so many seconds, as estimated once the trial has passed."""

_HASHES = WeakKeyDictionary[CustomSamples, dict[tuple[float, bool], str]]()
"""The results of `_hash_all`, as the runs of a study share their samples."""

_OF_STUDY: ContextVar[Hashes | None] = ContextVar("of_study", default=None)


@dataclass(frozen=True)
class CodeChanges:
    """The variables that have `changed`, and what is `unknown`, as it cannot be compared."""

    changed: frozenset[str] = frozenset()
    unknown: frozenset[str] = frozenset()

    def __or__(self, other: CodeChanges) -> CodeChanges:
        return CodeChanges(self.changed | other.changed, self.unknown | other.unknown)

    def describe_changed(self, since: str) -> str:
        return f"{_listed(self.changed)}: used by your code, and changed since {since}"

    def describe_unknown(self) -> str:
        return f"it cannot be checked whether all that your code reads is unchanged ({_listed(self.unknown)})"

    def warn_of_unknown(self) -> WarningNote:
        return WarningNote(f"{self.describe_unknown()}; if it has changed, repeat the run in a new folder")


def _listed(words: Iterable[str]) -> str:
    return clip_text(join_words(sorted(words)))


@dataclass
class CurrentVariables:
    """The variables of this process, each of which is hashed once."""

    _known: dict[tuple[tuple[str, ...], Move | None, frozenset[str]], Variables] = field(default_factory=dict)

    def hashes(self, experiment: Experiment, folder: Path) -> dict[str, str]:
        """Return the `Hashes` for a run that begins in this folder."""
        if (given := _OF_STUDY.get()) is not None:
            return dict(given)
        names = _custom_names(experiment)
        return {PYTHON: VERSION, PLACE: str(folder.resolve()), **self._read(names, None).hashes} if names else {}

    def compare(self, before: Hashes, experiment: Experiment, folder: Path, only_model: bool = False) -> CodeChanges:
        """Compare with the hashes of the run in a folder; with `only_model`, those that its model reads."""
        names = _custom_names(experiment, only_model)
        if not names or _OF_STUDY.get() is not None:
            return CodeChanges()
        if before.get(PYTHON) != VERSION:
            return CodeChanges(unknown=frozenset({"another version of fedgen or Python recorded them"}))
        # Earlier versions hashed every variable as a whole.
        whole = frozenset(before) - {re.sub(r"\.\w+$|\[.*", "", name) for name in before if "." in name or "[" in name}
        now = self._read(names, move_of(before.get(PLACE), folder), whole)
        changed = {name for name, value in now.hashes.items() if before.get(name) not in (None, "", value)}
        if only_model:  # its object is found by its hash, unless the user passes a module in its place
            changed -= {name for name in now.hashes if objects.is_reference(name.replace(".", ":"))}
        elif not changed and not now.imports_late:
            changed = (before.keys() - {PYTHON, PLACE}) ^ now.hashes.keys()
        unstable = {f"the run changes {name}" for name, value in now.hashes.items() if value and before.get(name) == ""}
        if now.imports_late:
            unstable |= {f"{name} was not yet imported" for name in now.hashes.keys() - before.keys()}
        return CodeChanges(frozenset(changed), frozenset({*now.unknown, *unstable}))

    def _read(self, names: tuple[str, ...], move: Move | None, whole: frozenset[str] = frozenset()) -> Variables:
        if (names, move, whole) not in self._known:
            roots = {}
            for name in names:
                with suppress(SettingError):  # the run reports it
                    roots[name.removeprefix("__main__:").replace(":", ".")] = registry.import_object("", name)
            imported = [name for name, module in [*sys.modules.items()] if is_user_module(module)]
            modules = {*imported, *own_sources.modules_of(own_sources.custom_modules({"": names}))}
            moved = (str(move.new), str(move.old)) if move else None
            self._known[names, move, whole] = variables_read_by(roots, modules, moved_folder=moved, hashed_whole=whole)
        return self._known[names, move, whole]


@contextmanager
def compared_by_study(hashes: Hashes) -> Iterator[None]:
    """Let a run record the hashes of its study's process, whose variables it has only as copies, and compare none."""
    token = _OF_STUDY.set(hashes)
    try:
        yield
    finally:
        _OF_STUDY.reset(token)


def without_unstable(before: Hashes, experiment: Experiment, folder: Path) -> dict[str, str]:
    """Blank the hashes of the variables that the run itself has changed, such as a list of its losses."""
    now = CurrentVariables().hashes(experiment, folder)
    return {name: value if now.get(name) == value else "" for name, value in (now | dict(before)).items()}


def _custom_names(experiment: Experiment, only_model: bool = False) -> tuple[str, ...]:
    """Return the import paths and references of the user's code."""
    if registry.declared_class("method", experiment.training.method.name).traits.own_data:
        return ()  # a Flower app, which only the processes of the runs may import
    tables = experiment.model_dump(exclude={"runtime", "tracking", "experiment"})
    if experiment.data.feature_skew.name == "none":  # the samples are compared instead
        del tables["data"]["dataset"]
    tables = {"model": experiment.model.name} if only_model else tables
    paths = {f"{module}:{name}": module for module, name in own_sources.named_parts(tables)}
    user_modules = {"__main__", *own_sources.modules_of(paths.values())}
    references = {reference for _, reference in objects.references_in(tables)}
    return tuple(sorted(references | {path for path, module in paths.items() if module in user_modules}))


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
