"""Finds the stored run of a study that has the settings of a planned one, whichever version has stored it.

A run's id is a hash of its settings. Versions differ in the settings that they know and in their defaults, so the same
experiment can have several ids. A *switch* is a setting that some of these ids leave out, and is compared directly.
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
from fedgen.server.compare.differences import decisive, key_of
from fedgen.server.compare.runs import changed_settings
from fedgen.server.store import file_names, old_formats
from fedgen.server.store.stored_run import CHANGED_DEFAULTS, Index, StoredRun
from fedgen.server.study.conditions import Point
from fedgen.server.study.plan import Planned, id_of, short_id
from fedgen.settings import completion
from fedgen.settings.choice import format_value
from fedgen.settings.conditions import Tables
from fedgen.settings.experiment import Experiment
from fedgen.settings.frozen_hash import confused_settings
from fedgen.settings.identity import stored_identities

ROUNDS = "federation.rounds"
LEGACY = "aggregation.legacy_arguments"

READING_SETTINGS = frozenset({"data.dataset.reading", "data.dataset.empty"})
"""Their defaults depend on the version. A study compares the samples that they give instead."""


@dataclass(frozen=True)
class _StoredSettings:
    """What a run's version knew: the declared settings that were `absent`, and its `earlier_defaults`.

    `switches` has the completed values of the settings that the run's id may not reflect.
    """

    absent: frozenset[str]
    earlier_defaults: set[str]
    switches: Mapping[str, object]

    def differences(self, switches: Mapping[str, object]) -> set[str]:
        return set(changed_settings(self.switches, switches))


def _switches_of(tables: Tables) -> dict[str, object]:
    declared = {each.path: each.value for each in completion.declared_settings(tables) if each.history.since}
    return confused_settings(tables) | declared


def _nested(settings: Mapping[str, object]) -> Table:
    tables: Table = {}
    for path, value in settings.items():
        if value is not None:
            tables = put(tables, path, value)
    return tables


class StoredRuns:
    """The runs that earlier commands have planned in a study's folder, which need not exist."""

    def __init__(self, folder: Path) -> None:
        exists = (folder / file_names.STUDY).exists()
        self._index = Index.read(folder) if exists else Index(folder, "", {}, (), {})
        self._runs = {name: self._read(name) for name in self._index.runs}

    def _read(self, name: str) -> _StoredSettings:
        index = self._index
        folder = index.folder / file_names.RUNS / name
        try:
            tables = old_formats.tables(tomllib.loads((folder / file_names.EXPERIMENT).read_text("utf-8")))
        except (OSError, ValueError):  # it has not begun, so it has no defaults to keep
            tables = _nested({**index.base, **index.unlike.get(name, {})})
            defaults = set()
        else:
            defaults = completion.earlier_defaults(tables, StoredRun(folder).environment.get(CHANGED_DEFAULTS, ()))
        return _StoredSettings(completion.absent_settings(tables), defaults, _switches_of(completion.complete(tables)))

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
            names[name.rpartition("-")[2]].append(name)
        for run_id, name in self._index.longer.items():
            if name in self._runs:
                names[run_id].append(name)
        return names

    def with_defaults(self, experiment: Experiment, point: Point) -> Experiment:
        """Give an experiment the defaults with which the study began, except for the settings of its `point`."""
        if not self._earlier_defaults:
            return experiment
        tables = experiment.model_dump()
        earlier = completion.with_earlier_defaults(tables, self._earlier_defaults, [*decisive(point)])
        changed = {name: table for name, table in earlier.items() if table != tables[name]}
        # `replace` would also complete the nested components of an unchanged model, and so change the identity.
        return experiment.replace(**changed).model_copy(
            update={} if "model" in changed else {"model": experiment.model}
        )

    def match(self, runs: Sequence[Planned]) -> list[Planned]:
        """Give runs the study's defaults, and the names of their stored runs, which may have fewer rounds.

        A stored run goes to the planned run with its completed settings. Otherwise it serves one that differs only in
        settings that its version did not have.
        """
        if not self._runs:
            return list(runs)
        runs = [self._with_defaults(run) for run in runs]
        lengths = self._continuable_lengths(runs)
        exact, approximate = [], []
        for number, run in enumerate(runs):
            switches = _switches_of(run.experiment.model_dump())
            for name in self._candidates(run, lengths):
                differences = self._runs[name].differences(switches)
                if not differences:
                    exact.append((number, name))
                elif differences <= self._runs[name].absent | READING_SETTINGS:
                    approximate.append((number, name))
        names: dict[int, str] = {}
        for number, name in [*exact, *approximate]:
            if name not in names.values():
                names.setdefault(number, name)
        return [replace(run, name=names.get(number, run.name)) for number, run in enumerate(runs)]

    def _continuable_lengths(self, runs: Sequence[Planned]) -> list[int]:
        """Return the stored runs' numbers of rounds; none if the study compares these, so that each run must stay."""
        points = [*self._index.runs.values(), *(run.point for run in runs)]
        if any(ROUNDS in point for point in points):
            return []
        lengths = {settings.get(ROUNDS) for settings in (self._index.base, *self._index.unlike.values())}
        return [length for length in lengths if isinstance(length, int)]

    def _with_defaults(self, run: Planned) -> Planned:
        experiment = self.with_defaults(run.experiment, run.point)
        run_id = id_of(experiment, experiment.federation.rounds)
        return replace(run, id=run_id, name=run.name.removesuffix(run.id) + run_id, experiment=experiment)

    def _candidates(self, run: Planned, lengths: Sequence[int]) -> Iterator[str]:
        """Yield the stored runs with an id that any version gives these settings, the longest first."""
        tables = run.experiment.model_dump()
        identities = {run.experiment.identity}
        for absent in self._absent_sets:
            identities.update(stored_identities(tables, absent))
        rounds = run.experiment.federation.rounds
        shorter = [length for length in lengths if length < rounds]
        for length in sorted([rounds, *shorter], reverse=True):
            for identity in sorted(identities):
                yield from self._names_by_id.get(short_id(identity, length), ())

    def warnings(self, asked: Sequence[Planned], matched: Sequence[Planned]) -> list[WarningNote]:
        """Warn of each setting in which the result of `match` keeps the behaviour of an earlier version."""
        counts = Counter[str]()
        for asked_run, run in zip(asked, matched, strict=True):
            kept: Table = {}
            if run.id != asked_run.id:
                kept |= changed_settings(_declared_values(asked_run.experiment), _declared_values(run.experiment))
            stored = self._runs.get(run.name)
            if stored and (self._index.folder / file_names.RUNS / run.name).is_dir():
                differences = stored.differences(_switches_of(run.experiment.model_dump()))
                kept |= {path: stored.switches.get(path) for path in sorted(differences - {LEGACY, *READING_SETTINGS})}
            counts.update(f"{path} = {format_value(value)}" for path, value in kept.items())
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


def changed_common_settings(stored: Mapping[str, object], experiment: Experiment) -> dict[str, tuple[object, object]]:
    """Compare `Index.base` with a study's first run. Return {dotted key: (stored value, new value)}."""
    old_tables = completion.with_equivalent_defaults(_nested(stored))
    new_tables = completion.with_equivalent_defaults(experiment.model_dump(mode="json"))
    old, completed = decisive(old_tables), decisive(completion.complete(old_tables))
    new = decisive(new_tables)
    new_as_stored = decisive(completion.without_earlier_values(new_tables, completion.absent_settings(old_tables)))
    hashed = decisive(experiment.decisive)
    follows_others = completion.defaults_that_follow(old_tables, new_tables)
    changes = {}
    for key in changed_settings(completed, new):
        is_neutral_addition = key not in stored and key not in hashed
        is_as_stored = key_of(old.get(key)) == key_of(new_as_stored.get(key))
        if not (is_neutral_addition or is_as_stored or key in follows_others):
            changes[key] = (completed.get(key), new.get(key))
    return changes
