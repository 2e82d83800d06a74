"""Makes sure that some run of a study has the metric of `select.on`, before the candidates have trained."""

from collections.abc import Collection, Hashable, Sequence
from pathlib import Path

from fedgen.errors import FedgenError
from fedgen.evaluation.metric_names import MetricName
from fedgen.federation.samples import reusing_data
from fedgen.files.keys import get
from fedgen.server.compare.differences import as_hashable
from fedgen.server.compare.grouping import group_by
from fedgen.server.compare.selection.choose import check_reported
from fedgen.server.metric_directions import directions
from fedgen.server.run.check import trial_federation
from fedgen.server.store.file_names import RUNS
from fedgen.server.store.stored_run import StoredRun
from fedgen.server.study.planning.plan import PlannedRun
from fedgen.settings.choice import name_of
from fedgen.settings.experiment import Experiment

OF_METRICS = (
    *("model.name", "model.loss", "model.metrics", "training.evaluate", "training.compute_loss"),
    *("training.method.name", "data.dataset", "data.validation"),
)
"""The settings that decide which validation metrics a run has."""

OF_STATISTICS = ("training.fit", "model.local_tensors", "data", "federation", "gossip", "byzantine")
"""Those that also decide on the metrics of clients, peers and attacks."""


def has_custom_metrics(experiment: Experiment) -> bool:
    """Return whether the user's code names the metrics as it runs."""
    training = experiment.training
    return bool(training.evaluate or training.compute_loss) or experiment.data.dataset.name == "app"


def _lists_metric(experiment: Experiment, on: str) -> bool:
    """Return whether the settings ask for the metric. A run may lack it nevertheless, which `SelectionMetric` sees."""
    name = MetricName.of(on)
    listed = {"loss", *map(name_of, experiment.model.model_dump()["metrics"])}
    return bool(experiment.data.validation) and name.statistic == "mean" and name.measure in listed


class SelectionMetric:
    """Collects the metrics of the runs, until one has `on`, or each kind of run has shown that it lacks it.

    Runs are of one *kind* if they agree in the settings that decide on their metrics.
    """

    def __init__(self, on: str, runs: Sequence[PlannedRun], folder: Path) -> None:
        self._on, self._runs, self._folder = on, runs, folder
        name = MetricName.of(on)
        keys = OF_METRICS if name.statistic == "mean" and not name.of_attack else (*OF_METRICS, *OF_STATISTICS)
        self._kinds: dict[str, Hashable] = {}
        for run in runs:
            tables = run.experiment.model_dump()
            self._kinds[run.name] = as_hashable([get(tables, key) for key in keys])
        self._unknown_kinds = set(self._kinds.values())
        self._known: dict[str, bool] = {}

    @property
    def is_missing(self) -> bool:
        return not self._unknown_kinds and self._on not in self._known

    def check(self) -> None:
        """Raise SettingError if no run has the metric."""
        if self.is_missing:
            check_reported(self._on, self._known)

    def read(self, name: str) -> None:
        """Take the metrics from the folder of a run, which records them before its first round."""
        if self._on not in self._known and self._kinds.get(name) in self._unknown_kinds:
            self._add(name, dict(StoredRun(self._folder / RUNS / name).directions))

    def _add(self, name: str, metrics: dict[str, bool]) -> None:
        if metrics:
            self._known |= metrics
            self._unknown_kinds.discard(self._kinds[name])

    def check_before_runs(self, search_path: Sequence[str], superseded: Collection[str]) -> None:
        """Build one run of each kind, unless a stored run or the settings have the metric. Raises SettingError."""
        for run in self._runs:
            if run.name not in superseded:
                self.read(run.name)
        if not any(_lists_metric(run.experiment, self._on) for run in self._runs):
            with reusing_data():
                for run in self._first_of_kinds(self._runs):
                    if self._on not in self._known and not has_custom_metrics(run.experiment):
                        self._add(run.name, _metrics_of(run.experiment, search_path))
        self.check()

    def in_order(self, runs: Sequence[PlannedRun]) -> list[PlannedRun]:
        """Put one run of each kind first, if only the runs can tell."""
        is_open = self._on not in self._known and all(has_custom_metrics(run.experiment) for run in runs)
        first = {run.name for run in self._first_of_kinds(runs)} if is_open else set()
        return sorted(runs, key=lambda run: run.name not in first)

    def _first_of_kinds(self, runs: Sequence[PlannedRun]) -> list[PlannedRun]:
        by_kind = group_by(runs, lambda run: self._kinds.get(run.name))
        return [alike[0] for kind, alike in by_kind.items() if kind in self._unknown_kinds]


def _metrics_of(experiment: Experiment, search_path: Sequence[str]) -> dict[str, bool]:
    try:
        with trial_federation(experiment, tuple(search_path)) as (federation, _):
            return dict(directions(federation))
    except FedgenError:  # which the run reports
        return {}
