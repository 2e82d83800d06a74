"""Lets further runs of a study read their files as its stored runs did."""

from collections import defaultdict
from collections.abc import Hashable
from dataclasses import replace
from pathlib import Path

from fedgen.server.compare.differences import as_hashable
from fedgen.server.store.stored_run import Index, StoredRun
from fedgen.server.study.planning.plan import PlannedRun
from fedgen.server.study.reuse.earlier_runs import begun_folders
from fedgen.server.study.reuse.moved_runs import at_present_paths
from fedgen.server.study.reuse.stored_settings import dataset_with_code_page
from fedgen.settings.experiment import with_values
from fedgen.settings.predicates import Tables, dataset_before_encoding


def _files_of(tables: Tables) -> Hashable:
    dataset = dataset_before_encoding(tables)
    return as_hashable([dataset.get(key) for key in ("name", "path", "train")])


class StoredData:
    """The data sets on which runs of a study have begun."""

    def __init__(self, index: Index) -> None:
        self._folders = defaultdict[Hashable, list[Path]](list)
        for folder in begun_folders(index):
            self._folders[_files_of(StoredRun(folder).config)].append(folder)
        self._datasets: dict[Hashable, object] = {}

    def apply(self, run: PlannedRun) -> PlannedRun:
        """Return a run at its present paths, and with the code page that a version up to 0.9 has guessed."""
        folders = self._folders.get(_files_of(run.experiment.model_dump(mode="json", include={"data"})))
        run = at_present_paths(run)
        if not folders:
            return run
        key = as_hashable(run.experiment.data.dataset.model_dump())
        if key not in self._datasets:
            self._datasets[key] = dataset_with_code_page(run.experiment, folders)
        dataset = self._datasets[key]
        experiment = with_values(run.experiment, data={"dataset": dataset}) if dataset else run.experiment
        return replace(run, experiment=experiment, has_stored_data=True)
