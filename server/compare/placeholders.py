"""Reconstructs the runs that a study has planned but that have no folder, so that its table has rows for them.

The study's index has their settings as they were written, such as cohort = "auto". What that stands for is taken from
the most similar run that has begun. A run's *changes* are the settings in which it differs from the study's first run.
"""

from collections.abc import Hashable, Mapping, Sequence
from typing import Any

from fedgen.files.keys import get, put
from fedgen.files.shared.outages import is_file
from fedgen.server.compare.differences import (
    SEED,
    Config,
    Flat,
    as_hashable,
    changed_settings,
    is_within,
    result_affecting_settings,
)
from fedgen.server.compare.grouping import group_by
from fedgen.server.compare.labels import LABEL, Labels
from fedgen.server.compare.runs import NOT_BEGUN, REFUSED, Run
from fedgen.server.store.file_names import RESOLVED, RUNS
from fedgen.server.store.stored_run import Index


def placeholder_runs(index: Index, runs: Sequence[Run]) -> list[Run]:
    """Return the planned runs of a study that were refused or have not begun, given all `runs` that have."""
    missing = [folder.name for folder in index.folders if not is_file(folder / RESOLVED)]
    if not missing:
        return []
    runs_folder = (index.folder / RUNS).resolve()
    by_folder = {folder: run for run in runs for folder in (run.folder, *run.repeats)}
    begun = {folder.name: run for folder, run in by_folder.items() if folder.resolve().parent == runs_folder}
    configs = {name: begun[name].requested_config for name in index.runs if name in begun}
    automatic = frozenset(key for run in begun.values() for key in run.automatic)
    common_label = next((get(configs[name], LABEL) for name in configs if LABEL not in index.runs[name]), "")
    return _build_runs(index, _reconstruct_configs(index, missing, configs), common_label, automatic)


def planned_runs(index: Index) -> list[Run]:
    """Return the runs that a study still includes, as if none of them had begun."""
    names = [name for name in index.runs if name not in index.earlier]
    return _build_runs(index, _reconstruct_configs(index, names, begun={}), common_label="", automatic=frozenset())


def _build_runs(
    index: Index, configs: Mapping[str, Config], common_label: object, automatic: frozenset[str]
) -> list[Run]:
    return [
        Run(
            folder=index.folder / RUNS / name,
            name=index.name,
            state=REFUSED if name in index.refused else NOT_BEGUN,
            message=index.refused.get(name, ""),
            config=put(config, LABEL, label_in_study(index, name, common_label)),
            metrics={},
            points={},
            directions={},
            settings={},
            identity=name,
            study_labels=Labels(index.labels),
            automatic=automatic.difference(key for key, value in index.runs[name].items() if value != "auto"),
        )
        for name, config in configs.items()
    ]


def label_in_study(study: Index, name: str, stored_label: object) -> str:
    """Return the label that the sweep gives a run, or else the experiment's, which earlier studies did not record."""
    return str(study.runs[name].get(LABEL) or (stored_label if study.label is None else study.label) or "")


def _reconstruct_configs(index: Index, missing: Sequence[str], begun: Mapping[str, Config]) -> dict[str, Config]:
    """Return {name: settings} of the `missing` runs."""
    changes = {name: _changes_of(index, name) for name in [*missing, *begun]}
    begun_by_changes = group_by(begun, lambda name: _without_seed(changes[name]))
    configs = {}
    for name in missing:
        settings = {**index.base, **changes[name]}
        if begun:
            own_changes = _without_seed(changes[name])
            closest = min(begun_by_changes, key=lambda other_changes: len(other_changes ^ own_changes))
            similar = begun_by_changes[closest][0]
            differences = changed_settings({**index.base, **changes[similar]}, settings)
            settings = result_affecting_settings(begun[similar]) | differences
        configs[name] = _nest_keys(settings)
    return configs


def _changes_of(index: Index, name: str) -> Flat:
    """Return a run's changes. From an index without `unlike`, they lack the parameters of a changed component."""
    if name in index.unlike:
        return index.unlike[name]
    settings: dict[str, Any] = dict(index.base)
    for key, value in index.runs[name].items():
        settings = {other: kept for other, kept in settings.items() if not is_within(other, key)}
        is_component_name = f"{key}.name" in index.base and not isinstance(value, Mapping)
        settings |= result_affecting_settings({key: {"name": value} if is_component_name else value})
    return changed_settings(index.base, settings)


def _without_seed(changes: Flat) -> frozenset[tuple[str, Hashable]]:
    return frozenset((key, as_hashable(value)) for key, value in changes.items() if key != SEED)


def _nest_keys(settings: Flat) -> Config:
    tables: dict[str, object] = {}
    for path, value in settings.items():
        if value is not None:
            tables = put(tables, path, value)
    return tables
