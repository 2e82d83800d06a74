"""Chooses one commit of each model and data set of the Hugging Face Hub for all runs of a study."""

from collections.abc import Sequence

from fedgen.basics.json_types import Table
from fedgen.data.hub_datasets import dataset_revision
from fedgen.federation.defaults.hub_revisions import DATASETS, hub_dataset, list_hub_models, pin_revisions
from fedgen.files.keys import get
from fedgen.server.store import file_names
from fedgen.server.store.run_folder import read_object
from fedgen.server.store.stored_run import Index
from fedgen.server.study.planning.plan import PlannedRun
from fedgen.server.study.reuse.earlier_runs import begun_folders
from fedgen.settings.experiment import Experiment


class HubRevisions:
    """Keeps the commits that the stored runs have used, and takes the newest one of any other model or data set."""

    def __init__(self, index: Index, runs: Sequence[PlannedRun]) -> None:
        self._commits = _read_revisions(index)
        self._image_size_cache: dict[str, Table] = {}  # `pin_revisions` also reads the image size of each model
        for run in runs:
            self._add_newest(run.experiment)

    def pin(self, experiment: Experiment) -> Experiment:
        """Return the experiment with the study's commits as its revisions."""
        return pin_revisions(experiment, self._commits, self._image_size_cache)

    def _add_newest(self, experiment: Experiment) -> None:
        dataset = hub_dataset(experiment)
        if dataset and not dataset.params.get("revision"):
            key = f"{DATASETS}{dataset.name}"  # the prefix tells it from a model of the same name
            if key not in self._commits:
                self._commits[key] = dataset_revision(dataset.name, None)
        is_pinned_by_user = experiment.model.params.get("revision") or experiment.data.dataset.params.get("revision")
        if not is_pinned_by_user:
            commits = {model.name: model.revision for model in list_hub_models(self.pin(experiment))}
            self._commits = commits | self._commits


def _read_revisions(index: Index) -> dict[str, str]:
    """Return the commits that the stored runs have used."""
    revisions: dict[str, str] = {}
    for folder in begun_folders(index):
        environment = read_object(folder / file_names.ENVIRONMENT)
        for model in get(environment, "pretrained.models", []):
            revisions[model["name"]] = model["revision"]
        dataset_name = get(environment, "hub_dataset.name")
        if dataset_name:
            revisions[f"{DATASETS}{dataset_name}"] = get(environment, "hub_dataset.revision")
    return revisions
