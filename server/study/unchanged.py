"""Checks that the code and the data of a study are those with which its stored runs began.

Three things are compared by their hashes:

1. The user's source files, whose hashes are in each run's folder.
2. The samples, whose hash is there too. Built-in readers of data have versions (`data.dataset.reading`), so the samples
   can differ although the data files are the same. That case gets its own message.
3. The variables that custom code reads, such as a global LR. Their hashes are in the study's index.

A comparison gives `CodeChanges`, also for samples. What has `changed` is refused. What is `unknown`, because it cannot
be hashed, only gets a note.
"""

from __future__ import annotations

import json
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from hashlib import sha256
from pathlib import Path

from fedgen.errors import SettingError
from fedgen.federation.samples import load_dataset
from fedgen.server.experiment_file import read_text
from fedgen.server.run.changes import CodeChanges, CurrentVariables, compare_samples
from fedgen.server.store import file_names, own_sources
from fedgen.server.store.moved import recorded_sources
from fedgen.server.store.old_formats import reading_day_of
from fedgen.server.store.run_folder import read_object
from fedgen.server.store.stored_run import Index
from fedgen.server.study.earlier_runs import USE_ANOTHER_FOLDER, begun_folders
from fedgen.server.study.plan import PlannedRun
from fedgen.settings.experiment import Experiment, parse_experiment, with_reading_day


def check_unchanged(index: Index, runs: Sequence[PlannedRun], accept_code: bool) -> tuple[Index, list[str]]:
    """Return the index with the hashes for the runs that have not begun, and notes on what could not be compared.

    Raises SettingError if data or (unless `accept_code`) code or its variables have changed since a run began.
    """
    if not accept_code:
        _check_source_files(index, runs)
    changes = _check_data(index, runs)
    variable_changes, hashes = _compare_variables(index, runs)
    changes |= variable_changes
    if changes.changed and not accept_code:
        raise SettingError(
            f"{changes.describe_changed(f'the runs in {index.folder} were made')}; {USE_ANOTHER_FOLDER}, or keep those "
            "runs with --accept-code (accept_code=True)"
        )
    notes = []
    if changes.unknown and not accept_code:
        unknown = changes.describe_unknown()
        notes.append(f"the runs in {index.folder} are reused, but {unknown}; if it has changed, {USE_ANOTHER_FOLDER}")
    return replace(index, variables=hashes), notes


def _compare_variables(index: Index, runs: Sequence[PlannedRun]) -> tuple[CodeChanges, dict[str, Mapping[str, str]]]:
    """Return the changes since the runs began, and {run: {variable: hash}} with current hashes for the new runs."""
    changes = CodeChanges()
    hashes = dict(index.variables)
    variables = CurrentVariables()
    for run in runs:
        folder = index.folder / file_names.RUNS / run.name
        has_begun = (folder / file_names.RESOLVED).is_file()
        if has_begun:
            changes |= variables.compare(hashes.get(run.name, {}), run.experiment, folder)
        elif current_hashes := variables.hashes(run.experiment, folder):
            hashes[run.name] = current_hashes
    return changes, hashes


def _check_source_files(index: Index, runs: Sequence[PlannedRun]) -> None:
    """Raise SettingError if the user's source code has changed since a run began."""
    folders = begun_folders(index)
    if not folders:
        return
    # Runs that name the same modules have the same sources, so one of them is enough.
    experiments_by_modules = {own_sources.named_modules(run.experiment): run.experiment for run in runs}
    current_sources: own_sources.Sources = {}
    for experiment in experiments_by_modules.values():
        current_sources |= own_sources.sources(experiment)
    for folder in folders:
        recorded_code = recorded_sources(read_object(folder / file_names.ENVIRONMENT), folder)
        changed = sorted(changed_sources(recorded_code, current_sources))
        if changed:
            raise SettingError(
                f"{' and '.join(changed)}: changed since the runs in {index.folder} were made; "
                f"{USE_ANOTHER_FOLDER}, or keep those runs with --accept-code (accept_code=True)"
            )


def changed_sources(recorded: object, current: own_sources.Sources) -> Iterator[str]:
    """Yield the files, and the names from a notebook or script, whose source has changed.

    Both arguments have the hash of each module, and of each input file under a key such as "model.weights".
    """
    if not isinstance(recorded, Mapping):
        return
    for key, source in recorded.items():
        is_input_file = key in own_sources.FILES
        if key == "__main__":  # only the definitions that the experiment names are hashed
            names = source["names"].split()
            if sha256(own_sources.main_code(names).encode()).hexdigest() != source["sha256"]:
                yield from names
        elif is_input_file or key not in current:  # runs may use different files, so check the recorded path
            yield from own_sources.changed_files({key: source}, {})
        else:  # a module that is still in use, and may now be imported from another path
            yield from own_sources.changed_files({key: source}, {key: current[key]})


def _check_data(index: Index, runs: Sequence[PlannedRun]) -> CodeChanges:
    """Raise SettingError if samples have changed since a run began. Return what cannot be compared."""
    changes = CodeChanges()
    for folder in _one_folder_per_data_set(index):
        environment = read_object(folder / file_names.ENVIRONMENT)
        stored = parse_experiment(read_text(folder / file_names.RESOLVED), str(folder / file_names.RESOLVED))
        # Dates in tabular data are read relative to a day, which must be that of the stored run.
        experiment = with_reading_day(_with_planned_reader(stored, runs), reading_day_of(environment))
        dataset = load_dataset(experiment).dataset
        changes |= compare_samples(environment["data"], dataset)
        if not changes.changed:
            continue
        recorded_hash = environment["data"]["sha256"]
        if recorded_hash != dataset.sha256 and recorded_hash in _hashes_of_earlier_readers(experiment):
            raise SettingError(
                f"data.dataset {dataset.name!r} is parsed differently than when the runs in {index.folder} "
                f"were made: resume them one by one, which keeps their samples, or {USE_ANOTHER_FOLDER}"
            )
        raise SettingError(
            f"data.dataset {dataset.name!r} has changed since the runs in {index.folder} were made; restore "
            f"the data, or {USE_ANOTHER_FOLDER}"
        )
    return changes


def _one_folder_per_data_set(index: Index) -> list[Path]:
    folders: dict[str, Path] = {}
    for folder in begun_folders(index):
        data = tomllib.loads((folder / file_names.RESOLVED).read_text("utf-8"))["data"]
        if data["feature_skew"]["name"] == "none":  # skewed features have a different hash
            settings = [data["dataset"], data["standardise"], data.get("standardise_images")]
            folders.setdefault(json.dumps(settings, default=str), folder)
    return list(folders.values())


def _with_planned_reader(experiment: Experiment, runs: Sequence[PlannedRun]) -> Experiment:
    """Give a stored experiment the version of the data reader that the planned runs would use, if they agree."""
    stored = experiment.data.dataset
    planned = [run.experiment.data.dataset for run in runs]
    versions = {dataset.params.get("reading") for dataset in planned if dataset.name == stored.name} - {None}
    if len(versions) != 1:
        return experiment
    return experiment.replace(data={"dataset": {**stored.model_dump(), "reading": versions.pop()}})


def _hashes_of_earlier_readers(experiment: Experiment) -> Iterator[str]:
    """Yield the hashes of the samples under earlier versions of the reader, if the data set has any."""
    current = experiment.data.dataset
    earlier_versions = range(1, current.params.get("reading", 1))
    variants = [{**current.model_dump(), "reading": version} for version in earlier_versions]
    if experiment.data.standardise:  # the same reader may have standardised images in the earlier way, per pixel
        variants.append(current.model_dump())
    for dataset in variants:
        with suppress(SettingError):
            earlier_settings = {"dataset": dataset, "standardise_images": "pixel"}
            yield load_dataset(experiment.replace(data=earlier_settings)).dataset.sha256
