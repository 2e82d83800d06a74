"""Finds the stored run of a study that has the settings of a planned one, whichever version has stored it.

A run's id is a hash of its settings. Versions differ in the settings that they know and in their defaults, so the same
experiment can have several ids. `StoredRuns.match` therefore takes three steps:

1. The planned runs get the defaults with which the study began.
2. The *candidates* of a planned run are the stored runs with an id that any version would give it.
3. An id may leave out the settings that were added in later versions. These *versioned* settings are compared directly,
   after *completing* the stored run: each setting that it lacks gets the value that its version implied.
"""

from __future__ import annotations

import tomllib
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from fedgen.basics.json_types import Table
from fedgen.basics.lazy import lazy_property
from fedgen.basics.notes import WarningNote
from fedgen.files.keys import put
from fedgen.server.compare.differences import result_affecting_settings
from fedgen.server.compare.runs import changed_settings
from fedgen.server.store import file_names, old_formats
from fedgen.server.store.stored_run import CHANGED_DEFAULTS, Index, StoredRun
from fedgen.server.study.conditions import Point
from fedgen.server.study.plan import PlannedRun, compute_run_id, short_id
from fedgen.settings import completion
from fedgen.settings.choice import format_value
from fedgen.settings.conditions import Tables
from fedgen.settings.experiment import Experiment
from fedgen.settings.frozen_hash import settings_hashed_as_default
from fedgen.settings.identity import stored_identities

ROUNDS_KEY = "federation.rounds"
LEGACY_ARGUMENTS_KEY = "aggregation.legacy_arguments"

READING_SETTINGS = frozenset({"data.dataset.reading", "data.dataset.empty"})
"""Their defaults depend on the version. A study compares the samples that they give instead."""


@dataclass(frozen=True)
class _StoredSettings:
    """How the settings of a stored run depend on its version.

    Attributes:
        absent: The dotted keys that the version did not have.
        earlier_defaults: The settings for which it had another default.
        versioned: {dotted key: completed value} of the versioned settings.
    """

    absent: frozenset[str]
    earlier_defaults: set[str]
    versioned: Mapping[str, object]

    def differences(self, versioned: Mapping[str, object]) -> set[str]:
        return set(changed_settings(self.versioned, versioned))


def _versioned_settings(tables: Tables) -> dict[str, object]:
    """Return {dotted key: value} of the settings that were added later, or whose values an id does not distinguish."""
    declared = {each.path: each.value for each in completion.declared_settings(tables) if each.history.since}
    return settings_hashed_as_default(tables) | declared


def nest_settings(settings: Mapping[str, object]) -> Table:
    """Convert {dotted key: value} to nested tables, without the values that are None."""
    tables: Table = {}
    for path, value in settings.items():
        if value is not None:
            tables = put(tables, path, value)
    return tables


class StoredRuns:
    """The runs that earlier commands have planned in a study's folder, which need not exist."""

    def __init__(self, folder: Path) -> None:
        exists = (folder / file_names.STUDY).exists()
        self._index = Index.read(folder) if exists else Index(folder, name="", base={}, axes=(), runs={})
        self._runs = {name: self._read(name) for name in self._index.runs}

    def _read(self, name: str) -> _StoredSettings:
        index = self._index
        folder = index.folder / file_names.RUNS / name
        try:
            tables = old_formats.tables(tomllib.loads((folder / file_names.EXPERIMENT).read_text("utf-8")))
        except (OSError, ValueError):  # it has not begun, so it has no defaults to keep
            tables = nest_settings({**index.base, **index.unlike.get(name, {})})
            defaults = set()
        else:
            defaults = completion.earlier_defaults(tables, StoredRun(folder).environment.get(CHANGED_DEFAULTS, ()))
        return _StoredSettings(
            completion.absent_settings(tables), defaults, _versioned_settings(completion.complete(tables))
        )

    @lazy_property
    def _earlier_defaults(self) -> set[str]:
        return {name for run in self._runs.values() for name in run.earlier_defaults}

    @lazy_property
    def _absent_sets(self) -> set[frozenset[str]]:
        return {run.absent for run in self._runs.values()}

    @lazy_property
    def _names_by_id(self) -> Mapping[str, list[str]]:
        names = defaultdict(list)
        for name in self._runs:
            _, _, run_id = name.rpartition("-")
            names[run_id].append(name)
        for run_id, name in self._index.longer.items():  # runs that were continued, and have another id now
            if name in self._runs:
                names[run_id].append(name)
        return names

    def with_defaults(self, experiment: Experiment, point: Point) -> Experiment:
        """Give an experiment the defaults with which the study began, except for the settings of its `point`."""
        if not self._earlier_defaults:
            return experiment
        tables = experiment.model_dump()
        earlier = completion.with_earlier_defaults(tables, self._earlier_defaults, [*result_affecting_settings(point)])
        changed = {name: table for name, table in earlier.items() if table != tables[name]}
        result = experiment.replace(**changed)
        if "model" in changed:
            return result
        # `replace` also completes the nested components of an unchanged model, which would change the id.
        return result.model_copy(update={"model": experiment.model})

    def match(self, runs: Sequence[PlannedRun]) -> list[PlannedRun]:
        """Give runs the study's defaults, and the names of their stored runs, which may have fewer rounds.

        A stored run goes to the planned run with its completed settings. Otherwise it serves one that differs only in
        settings that its version did not have.
        """
        if not self._runs:
            return list(runs)
        runs = [self._with_study_defaults(run) for run in runs]
        round_counts = self._continuable_round_counts(runs)
        exact, approximate = [], []
        for number, run in enumerate(runs):
            versioned = _versioned_settings(run.experiment.model_dump())
            for name in self._candidates(run, round_counts):
                differences = self._runs[name].differences(versioned)
                if not differences:
                    exact.append((number, name))
                elif differences <= self._runs[name].absent | READING_SETTINGS:
                    approximate.append((number, name))
        # Each stored run serves at most one planned run, and exact matches choose first.
        names: dict[int, str] = {}
        for number, name in [*exact, *approximate]:
            if name not in names.values():
                names.setdefault(number, name)
        return [replace(run, name=names.get(number, run.name)) for number, run in enumerate(runs)]

    def _continuable_round_counts(self, runs: Sequence[PlannedRun]) -> list[int]:
        """Return the numbers of rounds of the stored runs that may be continued. None may if the rounds vary."""
        points = [*self._index.runs.values(), *(run.point for run in runs)]
        if any(ROUNDS_KEY in point for point in points):
            return []
        round_counts = {settings.get(ROUNDS_KEY) for settings in (self._index.base, *self._index.unlike.values())}
        return [round_count for round_count in round_counts if isinstance(round_count, int)]

    def _with_study_defaults(self, run: PlannedRun) -> PlannedRun:
        experiment = self.with_defaults(run.experiment, run.point)
        run_id = compute_run_id(experiment, experiment.federation.rounds)
        return replace(run, id=run_id, name=run.name.removesuffix(run.id) + run_id, experiment=experiment)

    def _candidates(self, run: PlannedRun, round_counts: Sequence[int]) -> Iterator[str]:
        """Yield the stored runs with an id that any version gives these settings, the longest first."""
        tables = run.experiment.model_dump()
        identities = {run.experiment.identity}
        for absent in self._absent_sets:
            identities.update(stored_identities(tables, absent))
        rounds = run.experiment.federation.rounds
        shorter = [round_count for round_count in round_counts if round_count < rounds]
        for round_count in sorted([rounds, *shorter], reverse=True):
            for identity in sorted(identities):
                yield from self._names_by_id.get(short_id(identity, round_count), ())

    def warnings(self, asked: Sequence[PlannedRun], matched: Sequence[PlannedRun]) -> list[WarningNote]:
        """Warn of each setting in which the result of `match` keeps the behaviour of an earlier version."""
        counts = Counter[str]()
        for asked_run, run in zip(asked, matched, strict=True):
            earlier_values: Table = {}
            if run.id != asked_run.id:
                earlier_values |= changed_settings(
                    _declared_values(asked_run.experiment), _declared_values(run.experiment)
                )
            stored = self._runs.get(run.name)
            if stored and (self._index.folder / file_names.RUNS / run.name).is_dir():
                differences = stored.differences(_versioned_settings(run.experiment.model_dump()))
                earlier_values |= {
                    path: stored.versioned.get(path)
                    for path in sorted(differences - {LEGACY_ARGUMENTS_KEY, *READING_SETTINGS})
                }
            counts.update(f"{path} = {format_value(value)}" for path, value in earlier_values.items())
        return [
            WarningNote(
                f"an earlier version began this study, so {count} of its {len(matched)} runs keep {setting}; write "
                "that setting, or name another folder for the current default"
            )
            for setting, count in counts.items()
        ]


def _declared_values(experiment: Experiment) -> dict[str, object]:
    tables = completion.with_equivalent_defaults(experiment.model_dump())
    return {setting.path: setting.value for setting in completion.declared_settings(tables)}
