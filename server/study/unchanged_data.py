"""Checks that the samples of a study are those with which its stored runs began.

Each run has recorded the hash of its samples, after any feature skew. They are loaded again for one run of each data
set. Built-in readers have versions (`data.dataset.reading`), so the samples can differ although the files are the same.
That case gets its own message.
"""

from __future__ import annotations

import json
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from fedgen.contracts.dataset import Dataset
from fedgen.errors import SettingError
from fedgen.federation.client_split import divide_dataset
from fedgen.federation.samples import load_dataset
from fedgen.server.experiment_file import read_text
from fedgen.server.run.changes import CodeChanges, compare_samples
from fedgen.server.run.recorded import Recorded
from fedgen.server.store import file_names
from fedgen.server.store.old_formats import reading_day_of
from fedgen.server.store.run_folder import read_object
from fedgen.server.store.stored_run import Index
from fedgen.server.study.earlier_runs import USE_ANOTHER_FOLDER, begun_folders
from fedgen.server.study.plan import PlannedRun
from fedgen.settings.experiment import Experiment, parse_experiment, with_reading_day


def check_data(index: Index, runs: Sequence[PlannedRun]) -> CodeChanges:
    """Raise SettingError if samples have changed since a run began. Return what cannot be compared."""
    changes = CodeChanges()
    for folder in _one_folder_per_data_set(index):
        environment = read_object(folder / file_names.ENVIRONMENT)
        stored = parse_experiment(read_text(folder / file_names.RESOLVED), str(folder / file_names.RESOLVED))
        # Dates in tabular data are read relative to a day, which must be that of the stored run.
        experiment = with_reading_day(_with_planned_reader(stored, runs), reading_day_of(environment))
        dataset = _load_samples(experiment, folder)
        changes |= compare_samples(environment["data"], dataset)
        if not changes.changed:
            continue
        recorded_hash = environment["data"]["sha256"]
        has_other_hash = recorded_hash != dataset.sha256  # that of custom samples covers only some of them
        if has_other_hash and recorded_hash in _hashes_of_earlier_readers(experiment, folder):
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
        settings = [data["dataset"], data["standardise"], data.get("standardise_images")]
        folders.setdefault(json.dumps(settings, default=str), folder)
    return list(folders.values())


def _load_samples(experiment: Experiment, folder: Path) -> Dataset:
    """Load the experiment's data set, and skew its features as the run in the folder did."""
    dataset = load_dataset(experiment).dataset
    if experiment.data.feature_skew.name == "none":
        return dataset
    as_begun = Recorded.read(folder).experiment(changes={})  # with the split of the version that began the run
    skewed_dataset, _ = divide_dataset(as_begun, dataset)
    return skewed_dataset


def _with_planned_reader(experiment: Experiment, runs: Sequence[PlannedRun]) -> Experiment:
    """Give a stored experiment the version of the data reader that the planned runs would use, if they agree."""
    stored = experiment.data.dataset
    planned = [run.experiment.data.dataset for run in runs]
    versions = {dataset.params.get("reading") for dataset in planned if dataset.name == stored.name} - {None}
    if len(versions) != 1:
        return experiment
    return experiment.replace(data={"dataset": {**stored.model_dump(), "reading": versions.pop()}})


def _hashes_of_earlier_readers(experiment: Experiment, folder: Path) -> Iterator[str]:
    """Yield the hashes of the samples under earlier versions of the reader, if the data set has any."""
    current = experiment.data.dataset
    earlier_versions = range(1, current.params.get("reading", 1))
    dataset_tables = [{**current.model_dump(), "reading": version} for version in earlier_versions]
    # Images used to be standardised per pixel: by all earlier readers, and at first by the current one too.
    if experiment.data.standardise:
        dataset_tables.append(current.model_dump())
    for table in dataset_tables:
        with suppress(SettingError):  # that version cannot read these files
            earlier = experiment.replace(data={"dataset": table, "standardise_images": "pixel"})
            yield _load_samples(earlier, folder).sha256
