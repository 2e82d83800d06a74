"""Compares the samples, the graph and the pretrained weights of a study with those that its stored runs recorded.

Each run has recorded the hash of its samples, after any feature skew. They are loaded again for one run of each data
set. Built-in readers have versions (`data.dataset.reading`), so the samples can differ although the files are the same.
That case gets its own message.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from fedgen.contracts.dataset import Dataset
from fedgen.errors import SettingError
from fedgen.federation.data.client_split import divide_dataset
from fedgen.federation.data.partitioning import check_order_unchanged
from fedgen.federation.samples import load_dataset
from fedgen.files.keys import get, put
from fedgen.files.shared.outages import is_file
from fedgen.migrations.apply_history import complete
from fedgen.network.topology.round_graphs import network_of
from fedgen.server.migrations.code_pages import with_code_page
from fedgen.server.migrations.corrections import dataset_as_begun
from fedgen.server.migrations.token_records import find_faults, with_saved_head
from fedgen.server.run.coordinator import preparing_on_worker
from fedgen.server.run.resuming.code_changes import ALL_SAMPLES, compare_samples
from fedgen.server.run.resuming.data_files import DATA_FILES, compare_data_files
from fedgen.server.run.resuming.embedded_samples import embeds_same_samples
from fedgen.server.run.resuming.moved_experiment import at_paths_of
from fedgen.server.run.resuming.run_record import Recorded, changed_pretrained_model, has_other_graph
from fedgen.server.store import file_names
from fedgen.server.store.code_identity import CodeChanges
from fedgen.server.store.old_formats import reading_day_of
from fedgen.server.store.stored_experiments import resolved_experiment
from fedgen.server.store.stored_run import Index, StoredRun
from fedgen.server.study.planning.plan import PlannedRun
from fedgen.server.study.reuse.earlier_runs import USE_ANOTHER_FOLDER, begun_folders
from fedgen.settings.experiment import Experiment, with_reading_day, with_values
from fedgen.settings.text_encoding import changed_encoding


class DataCheck:
    """Compares the data of stored runs. `since` ends its messages.

    `unknown` collects what it cannot compare, and `faults` describes the corrected faults that only the data reveal.
    """

    def __init__(self, since: str) -> None:
        self.unknown = frozenset[str]()
        self.faults = set[str]()
        self._since = since
        self._changes_by_data: dict[str, str] = {}

    def describe_change(self, run: PlannedRun, stored: StoredRun) -> str:
        """Say what has changed since the stored run began, or return ""."""
        keys = ("dataset", "partition.name", "standardise", "standardise_images")
        settings = [get(stored.config, f"data.{key}") for key in keys]
        hashed = ("data.sha256", f"data.{ALL_SAMPLES}", DATA_FILES, "pretrained.models")
        hashes = [get(stored.environment, key) for key in hashed]
        key = json.dumps([settings, hashes, run.experiment.runtime.data_dir], default=str)
        if key not in self._changes_by_data:
            self._changes_by_data[key] = self._compare_samples_and_weights(run.experiment, stored)
        return self._changes_by_data[key] or self._compare_graph(run.experiment, stored)

    def check_readers(self, index: Index, runs: Sequence[PlannedRun]) -> None:
        """Raise SettingError if the study would drop runs only because its reader now gives other samples."""
        by_dataset = {run.experiment.data.dataset.name: run for run in runs}
        readings = {run.experiment.data.dataset.params.get("reading") for run in runs}
        for folder in begun_folders(index):
            if folder.name in index.earlier and len(readings - {None}) == 1:
                stored = StoredRun(folder)
                run = by_dataset.get(get(stored.config, "data.dataset.name"))
                if run is not None and get(stored.config, "data.dataset.reading") not in readings:
                    self.describe_change(run, stored)

    def _compare_samples_and_weights(self, planned: Experiment, stored: StoredRun) -> str:
        experiment = _stored_experiment_reading_as(planned, stored)
        if model := changed_pretrained_model(stored.environment, experiment):
            return f"the weights of {model!r} have changed since {self._since}"
        dataset, changes = _compare_samples(experiment, planned, stored)
        self.unknown |= changes.unknown
        faults = find_faults(stored, experiment, dataset)
        self.faults.update(each.fault for each in faults or ())
        if not changes.changed or faults is not None:
            reason, unchecked = compare_data_files(stored, experiment, dataset)
            self.unknown |= unchecked.unknown | {f"{path} has changed" for path in unchecked.guesses}
            return reason or _describe_other_order(experiment, dataset, stored.folder)
        recorded_hash = stored.environment["data"]["sha256"]
        has_other_hash = recorded_hash != dataset.sha256  # that of custom samples covers only some of them
        if has_other_hash and recorded_hash in _hashes_of_earlier_readers(experiment, stored.folder):
            raise SettingError(
                f"data.dataset {dataset.name!r} is parsed differently than when {self._since}: resume them one by one, "
                f"which keeps their samples, or {USE_ANOTHER_FOLDER}"
            )
        return f"data.dataset {dataset.name!r} has changed since {self._since}"

    def _compare_graph(self, planned: Experiment, stored: StoredRun) -> str:
        topology = planned.gossip.topology
        if topology.name != "file" or not is_file(stored.folder / file_names.NETWORK):
            return ""
        network = network_of(planned, stored.contents(file_names.PARTITION).get("owners", ()))
        if not has_other_graph(stored.folder, network):
            return ""
        return f"the graph in {topology.params['path']} has changed since {self._since}"


def has_same_samples(planned: Experiment, stored: StoredRun) -> bool | None:
    """Return whether a run's data set now has the samples that it recorded; None if it recorded too few of them."""
    experiment = _stored_experiment_reading_as(planned, stored)
    dataset, changes = _compare_samples(experiment, planned, stored)
    return None if changes.unknown else not changes.changed or find_faults(stored, experiment, dataset) is not None


def _compare_samples(experiment: Experiment, planned: Experiment, stored: StoredRun) -> tuple[Dataset, CodeChanges]:
    """Load the samples of a stored run's experiment, with the workers of the planned one, and compare them."""
    with preparing_on_worker(experiment.model_copy(update={"runtime": planned.runtime})):
        dataset = _load_samples(experiment, stored.folder)
    changes = compare_samples(stored.environment["data"], dataset)
    if changes.changed and embeds_same_samples(stored.environment["data"], experiment, dataset):
        return dataset, CodeChanges()
    return dataset, changes


def _describe_other_order(experiment: Experiment, dataset: Dataset, folder: Path) -> str:
    try:
        check_order_unchanged(experiment, dataset, folder / file_names.SHARDS)
    except SettingError:
        return f"the file of data.dataset {dataset.name!r} has another order, so data.partition selects other samples"
    return ""


def _stored_experiment_reading_as(planned: Experiment, stored: StoredRun) -> Experiment:
    """Return a stored run's experiment with the planned paths, encoding and version of the reader."""
    experiment = resolved_experiment(stored)
    as_begun = complete(stored.config, imports=False)
    kept_keys = ("measure_targets", "outlier_reading", "scaling_reading", "split_reading")
    experiment = with_values(
        experiment,
        data={key: get(as_begun, f"data.{key}") for key in kept_keys},
        model={"weights_reading": get(as_begun, "model.weights_reading")},
    )
    experiment = with_values(at_paths_of(experiment, planned), runtime={"data_dir": planned.runtime.data_dir})
    dataset = planned.data.dataset
    if "reading" in dataset.params and dataset.name == experiment.data.dataset.name:
        with_planned_reader = {**experiment.data.dataset.model_dump(), "reading": dataset.params["reading"]}
        experiment = with_values(experiment, data={"dataset": with_planned_reader})
    written = experiment.data.dataset.model_dump()
    tables = {"data": {"dataset": dataset_as_begun(stored, written)}}
    for key, encoding in changed_encoding(tables, planned.model_dump()).items():
        tables = put(tables, key, encoding)
    if tables["data"]["dataset"] != written:
        experiment = with_values(experiment, **tables)
    experiment = with_code_page(stored.folder, with_saved_head(stored, experiment))
    # Dates in tabular data are read relative to a day, which must be that of the stored run.
    return with_reading_day(experiment, reading_day_of(stored.environment))


def _load_samples(experiment: Experiment, folder: Path) -> Dataset:
    """Load the experiment's data set, and skew its features as the run in the folder did."""
    dataset = load_dataset(experiment).dataset
    if experiment.data.feature_skew.name == "none":
        return dataset
    as_begun = Recorded.read(folder).experiment(changes={})  # with the split of the version that began the run
    skewed_dataset, _ = divide_dataset(as_begun, dataset)
    return skewed_dataset


def _hashes_of_earlier_readers(experiment: Experiment, folder: Path) -> Iterator[str]:
    """Yield the hashes of the samples under earlier versions of the reader, if the data set has any."""
    current = experiment.data.dataset
    earlier_versions = range(1, current.params.get("reading", 1))
    dataset_tables = [{**current.model_dump(), "reading": version} for version in earlier_versions]
    # Images used to be standardised per pixel: by all earlier readers, and at first by the current one too.
    if experiment.data.standardise in (True, "auto"):
        dataset_tables.append(current.model_dump())
    for table in dataset_tables:
        with suppress(SettingError):  # that version cannot read these files
            earlier = with_values(experiment, data={"dataset": table, "standardise_images": "pixel"})
            yield _load_samples(earlier, folder).sha256
