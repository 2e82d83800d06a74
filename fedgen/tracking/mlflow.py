"""An observer that logs to MLflow."""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Annotated, ClassVar

from pydantic import Field

from fedgen.errors import FedgenError
from fedgen.registry import register
from fedgen.tracking.observer import Plan
from fedgen.tracking.result import Result, State
from fedgen.tracking.tracker import Tracker, TrackerLog, outcome, settings

if TYPE_CHECKING:
    from mlflow import MlflowClient

TAG = "fedgen_run"
"""The tag by which a resumed run finds its run in MLflow."""
MOST = 100
"""The maximum number of parameters per request."""
LONGEST_NAME = 240
"""The length to which names are cut. MLflow takes 250 characters, and the rest can tell equal names apart."""
STATUS: Mapping[State, str] = {
    "completed": "FINISHED",
    "degraded": "FINISHED",
    "failed": "FAILED",
    "stopped": "KILLED",
}


@register("observer", "mlflow")
@dataclass(frozen=True, kw_only=True)
class Mlflow(Tracker):
    """Logs to an MLflow server, or to a database file such as sqlite:///mlflow.db."""

    package: ClassVar[str] = "mlflow"
    uri: Annotated[str | None, Field(description="tracking URI; none: MLFLOW_TRACKING_URI, or MLflow's default")] = None
    experiment: Annotated[str | None, Field(description="MLflow experiment; none: the name of this experiment")] = None

    def log_of(self, plan: Plan) -> TrackerLog:
        from mlflow import MlflowClient

        client = MlflowClient(self.uri)
        name = self.experiment or plan.title
        known = client.get_experiment_by_name(name)
        if known and known.lifecycle_stage == "deleted":
            raise FedgenError(
                f"MLflow's experiment {name!r} is deleted, and takes no run: restore it with `mlflow experiments "
                f"restore --experiment-id {known.experiment_id}`, or choose another "
                "`experiment` in the table of this observer"
            )
        home = known.experiment_id if known else client.create_experiment(name)
        found = client.search_runs([home], f"tags.{TAG} = '{plan.run_id}'")
        if not found:
            return MlflowLog(client, _create_run(client, home, plan))
        identifier: str = found[0].info.run_id
        client.update_run(identifier, status="RUNNING")
        steps = [metric.step for metric in client.get_metric_history(identifier, "bytes/up")]  # which every round has
        return MlflowLog(client, identifier, max(steps, default=-inf))


def convert_names(names: Collection[str]) -> dict[str, str]:
    """Return a distinct key that MLflow accepts for each name, as it refuses a whole request for one bad key.

    >>> [*convert_names(["acc@1", "acc_1", "bytes/up", "/a/../b"]).values()]
    ['acc_1_', 'acc_1', 'bytes/up', '_/a/_./b']
    """
    keys: dict[str, str] = {}
    for name in names:
        parts = re.sub(r"[^\w .:/-]", "_", name[:LONGEST_NAME]).split("/")
        key = "/".join(re.sub(r"^\.|^$", "_", part) for part in parts)  # a key must be a plain relative path
        while key != name and (key in names or key in keys.values()):
            key += "_"
        keys[name] = key
    return keys


def _create_run(client: MlflowClient, home: str, plan: Plan) -> str:
    """Create a run with its parameters, which are immutable in MLflow, and return its identifier."""
    from mlflow.entities import Param

    identifier: str = client.create_run(home, run_name=plan.folder.name, tags={TAG: plan.run_id}).info.run_id
    values = settings(plan.experiment)
    params = [Param(key, str(values[name])) for name, key in convert_names(values).items()]
    for start in range(0, len(params), MOST):
        client.log_batch(identifier, params=params[start : start + MOST])
    return identifier


@dataclass(frozen=True)
class MlflowLog(TrackerLog):
    """An MLflow run, which already has the rounds up to `last`."""

    client: MlflowClient
    identifier: str
    last: float = -inf

    def add(self, round: int, numbers: Mapping[str, float]) -> None:
        from mlflow.entities import Metric
        from mlflow.utils.time import get_current_time_millis

        if round > self.last:
            now = get_current_time_millis()
            metrics = [Metric(key, numbers[name], now, round) for name, key in convert_names(numbers).items()]
            self.client.log_batch(self.identifier, metrics)

    def close(self, result: Result) -> None:
        for name, words in outcome(result).items():
            self.client.set_tag(self.identifier, name, words)
        if result.report is not None:
            self.client.log_artifact(self.identifier, str(result.report))
            self.client.log_artifacts(self.identifier, str(result.folder / "figures"), "figures")
        self.client.set_terminated(self.identifier, STATUS[result.state])
