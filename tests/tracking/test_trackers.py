"""TensorBoard, MLflow and Weights & Biases: one run of theirs for one of ours, also when it is resumed.

The tests with `needs("track")` use the real packages.
"""

import json
import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from math import nan
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar

import pytest

from fedgen import Experiment, Observer, Result, RoundRecord, resume, run
from fedgen.errors import SettingError
from fedgen.tracking.mlflow import MlflowLog
from fedgen.tracking.observer import Plan
from fedgen.tracking.record import Outcomes, Traffic
from fedgen.tracking.tracker import Tracker, TrackerLog, numbers, settings

PACKAGES = {"tensorboard": "tensorboard", "mlflow": "mlflow", "wandb": "wandb"}
ROUNDS = 6


@pytest.mark.parametrize("name", PACKAGES)
def test_a_package_that_is_missing_is_named_before_the_run(
    name: str, tiny: Callable[..., Experiment], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fedgen.tracking.tracker.find_spec", lambda package: None)
    with pytest.raises(SettingError, match=rf"the package '{PACKAGES[name]}' .* pip install {PACKAGES[name]}"):
        run(tiny(tracking={"observers": [name]}), tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_a_tracker_gets_numbers_and_flat_settings(tiny: Callable[..., Experiment]) -> None:
    record = RoundRecord(
        round=3, evaluated=True, metrics={"accuracy": 0.5, "loss": nan, "train_loss": None},
        clients=Outcomes(admitted=4), skipped=False, bytes=Traffic(10, 20), seconds={"train": 0.25},
    )  # fmt: skip
    sent = numbers(record)
    assert sent.keys() >= {"accuracy", "loss", "clients/admitted", "clients/failed", "bytes/up"}
    assert "train_loss" not in sent, "undefined"
    assert (sent["bytes/down"], sent["seconds/train"]) == (20, 0.25)
    flat = settings(tiny(byzantine={"clients": [1, 2], "attack": "ipm"}))
    assert (flat["byzantine.clients"], flat["byzantine.attack.name"]) == ("[1, 2]", "ipm")
    assert "training.clip_norm" not in flat, "it has no value"


@dataclass(frozen=True)
class Memory(TrackerLog):
    seen: list[int] = field(default_factory=list)

    def add(self, round: int, numbers: Mapping[str, float]) -> None:
        self.seen.append(round)

    def close(self, result: Result) -> None:
        self.seen.append(-result.rounds)


@dataclass(frozen=True, kw_only=True)
class Remembering(Tracker):
    package: ClassVar[str] = "json"
    memory: Memory
    plans: list[Plan] = field(default_factory=list)

    def log_of(self, plan: Plan) -> TrackerLog:
        self.plans.append(plan)
        return self.memory


@pytest.mark.ci
def test_a_resumed_run_has_the_same_identifier_and_all_rounds(tiny: Callable[..., Experiment], tmp_path: Path) -> None:
    tracker, other = Remembering(memory=Memory()), Remembering(memory=Memory())
    run(tiny(), tmp_path / "run", observers=[tracker])
    resume(tmp_path / "run", rounds=3, observers=[tracker])
    run(tiny(), tmp_path / "other", observers=[other])
    assert tracker.memory.seen == [0, 1, -2, 0, 1, 2, -3]
    first, second = tracker.plans
    assert first.run_id == second.run_id != other.plans[0].run_id


class Killing(Observer):
    """Ends the run at once, as a kill would, after a round that the last checkpoint lacks."""

    def round(self, record: RoundRecord) -> None:
        if record.round == 3:
            raise KeyboardInterrupt


@pytest.fixture
def tracked(tiny: Callable[..., Experiment], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Result]:
    """tracked(observer) -> the result of a run with a report that was killed, resumed, and made longer."""
    monkeypatch.chdir(tmp_path)

    def run_tracked(observer: str | dict[str, str]) -> Result:
        name = observer if isinstance(observer, str) else observer["name"]
        pytest.importorskip(PACKAGES[name], reason=f"needs {PACKAGES[name]}: pip install '.[track]'")
        experiment = tiny(
            federation={"rounds": ROUNDS - 1},
            runtime={"backend": "serial", "checkpoint_every": 2},
            tracking={"observers": [observer], "report": True},
        )
        with pytest.raises(KeyboardInterrupt):
            run(experiment, tmp_path / "run", observers=[Killing()])
        resume(tmp_path / "run")
        result = resume(tmp_path / "run", rounds=ROUNDS)
        events = (tmp_path / "run" / "events.jsonl").read_text()
        assert "observer_dropped" not in events, events
        return result

    return run_tracked


@pytest.mark.ci
@pytest.mark.needs("track")
@pytest.mark.filterwarnings("ignore")
def test_tensorboard_shows_every_round_once(tracked: Callable[..., Result]) -> None:
    result = tracked("tensorboard")
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    shown = EventAccumulator(str(result.folder)).Reload()
    for name in ("accuracy", "validation_loss", "train_loss"):
        scalars = shown.Scalars(name)
        assert [scalar.step for scalar in scalars] == list(range(ROUNDS))
        assert [scalar.value for scalar in scalars] == pytest.approx(result.history[name].tolist())
    images = set(shown.Tags()["images"])
    assert {"report/accuracy", "report/partition"} <= images
    assert shown.Images("report/accuracy")[0].encoded_image_string.startswith(b"\x89PNG")
    (state,) = shown.Tensors("state/text_summary")[-1].tensor_proto.string_val
    assert state == b"completed"
    assert b"data.clients" in shown.SummaryMetadata("_hparams_/session_start_info").plugin_data.content


@pytest.mark.ci
@pytest.mark.needs("track")
@pytest.mark.filterwarnings("ignore")
def test_mlflow_has_one_run_with_every_round_once(tracked: Callable[..., Result], tmp_path: Path) -> None:
    uri = f"sqlite:///{tmp_path}/mlflow.db"
    result = tracked({"name": "mlflow", "uri": uri, "experiment": "tests"})
    from mlflow import MlflowClient

    client = MlflowClient(uri)
    (found,) = client.search_runs([client.get_experiment_by_name("tests").experiment_id])
    assert (found.info.run_name, found.info.status) == ("run", "FINISHED")
    assert (found.data.params["data.clients"], found.data.tags["state"]) == ("12", "completed")
    history = sorted((metric.step, metric.value) for metric in client.get_metric_history(found.info.run_id, "accuracy"))
    assert history == list(enumerate(result.history["accuracy"].tolist()))
    assert {"report.html", "figures"} <= {each.path for each in client.list_artifacts(found.info.run_id)}


@pytest.mark.release
@pytest.mark.needs("track")
@pytest.mark.filterwarnings("ignore")
def test_a_deleted_mlflow_experiment_is_reported_with_remedies(tiny: Callable[..., Experiment], tmp_path: Path) -> None:
    pytest.importorskip("mlflow")
    from mlflow import MlflowClient

    uri = f"sqlite:///{tmp_path}/mlflow.db"
    client = MlflowClient(uri)
    number = client.create_experiment("gone")
    client.delete_experiment(number)
    observer = {"name": "mlflow", "uri": uri, "experiment": "gone"}

    def dropped(name: str) -> str:
        run(tiny(tracking={"observers": [observer]}), tmp_path / name)
        return (tmp_path / name / "events.jsonl").read_text()

    events = dropped("first")
    assert "experiment 'gone' is deleted" in events
    assert f"mlflow experiments restore --experiment-id {number}" in events
    assert "choose another `experiment`" in events
    client.restore_experiment(number)
    assert "observer_dropped" not in dropped("second")


@pytest.mark.release
@pytest.mark.needs("track")
@pytest.mark.filterwarnings("ignore")
def test_wandb_offline_has_one_run_with_every_round(tracked, monkeypatch):
    monkeypatch.delenv("WANDB_ERROR_REPORTING", raising=False)
    monkeypatch.setattr("sys.argv", ["train.py", "--password", "h0rse-battery"])
    result = tracked("wandb")
    assert not [file for file in result.folder.glob("wandb/*/*.wandb") if b"h0rse" in file.read_bytes()]
    assert not [thread.name for thread in threading.enumerate() if "Otel" in thread.name], "these send telemetry"
    runs, accuracy = set(), dict[int, float]()
    for file in sorted(result.folder.glob("wandb/offline-run-*/*.wandb")):
        for record in wandb_records(file):
            if record.HasField("run"):
                runs.add((record.run.run_id, record.run.display_name, record.run.project))
            line = {"/".join(item.nested_key) or item.key: json.loads(item.value_json) for item in record.history.item}
            if "accuracy" in line:
                accuracy[line["round"]] = line["accuracy"]
    ((_, name, project),) = runs
    assert (name, project) == ("run", "tiny")
    assert accuracy == dict(enumerate(result.history["accuracy"].tolist()))


@pytest.mark.ci
@pytest.mark.needs("track")
@pytest.mark.filterwarnings("ignore")
def test_wandb_logs_into_the_open_run_of_a_sweep(tiny, tmp_path, monkeypatch):
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    wandb = pytest.importorskip("wandb")
    experiment = tiny(tracking={"observers": ["wandb"]})
    with wandb.init(mode="offline", dir=tmp_path, settings=wandb.Settings(sweep_id="sweep", silent=True)) as trial:
        for seed in (0, 1):
            result = run(experiment.replace(experiment={"seed": seed}), tmp_path / str(seed))
            assert trial.summary["loss"] == result.metrics["loss"]
        assert wandb.run is trial
    wandb.teardown()


@pytest.mark.needs("track")
@pytest.mark.filterwarnings("ignore")
def test_mlflow_takes_any_name_of_a_metric():
    validation = pytest.importorskip("mlflow.utils.validation")
    metrics = {}

    def log_batch(identifier, batch):
        for metric in batch:
            validation._validate_metric_name(metric.key)
            metrics[metric.key] = metric.value

    names = ["acc@1", "acc#1", "acc_1", "top 5 (%)", "../up", "a//b/", ".", "größe", "x" * 300, "x" * 301]
    MlflowLog(SimpleNamespace(log_batch=log_batch), "run").add(
        0, {name: float(index) for index, name in enumerate(names)}
    )
    assert (sorted(metrics.values()), metrics["acc_1"]) == ([*range(len(names))], 2)


def wandb_records(file: Path) -> Iterator[Any]:
    """The records of an offline run: a log of LevelDB in blocks of 32 KiB."""
    from wandb.proto.wandb_internal_pb2 import Record

    data, at, whole = file.read_bytes(), 7, b""
    while at + 7 <= len(data):
        if 32768 - at % 32768 < 7:
            at += 32768 - at % 32768
            continue
        size, kind = int.from_bytes(data[at + 4 : at + 6], "little"), data[at + 6]
        whole += data[at + 7 : at + 7 + size]
        at += 7 + size
        if kind in (1, 4):  # a whole record, or its last part
            yield Record.FromString(whole)
            whole = b""
