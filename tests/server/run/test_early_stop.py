"""The best round and the early end of a run: chosen by validation, the same after any interruption."""

import json
from collections.abc import Callable, Sequence
from math import isfinite
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from messages import missing
from safetensors.torch import load_file

from fedgen import Experiment, Observer, RoundRecord, resume, run
from fedgen.data.digits import Digits
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.server.early_stopping import Lead, Stopping
from fedgen.server.store.logs import read_lines

LOOPS: dict[str, dict[str, dict[str, Any]]] = {
    "star": {},
    "gossip": {"federation": {"mode": "gossip"}},
    "virtual time": {
        "federation": {"mode": "gossip"},
        "gossip": {"clock": "events"},
        "virtual_time": {"training_ticks": [1, 1]},
    },
}


class Killing(Observer):
    """Ends the process's run at once in one round, as a kill would: nothing is written after it."""

    def __init__(self, round: int) -> None:
        self.at = round

    def round(self, record: RoundRecord) -> None:
        if record.round == self.at:
            raise KeyboardInterrupt


@pytest.fixture
def patient(tiny: Callable[..., Experiment]) -> Callable[..., Experiment]:
    """patient(loop) -> an experiment of up to 60 rounds that ends early."""

    def make(loop: str, **federation: Any) -> Experiment:
        stop = {"on": "validation_accuracy", "patience": 3}
        tables = {**LOOPS[loop]}
        tables["federation"] = {**tables.get("federation", {}), "rounds": 60, "stop": stop, **federation}
        return tiny(**tables, runtime={"backend": "serial", "checkpoint_every": 4})

    return make


def contents(folder: Path) -> dict[str, object]:
    """What two runs of one experiment have in common: all but times, and events of the interruption."""
    result = json.loads((folder / "result.json").read_text())
    rounds = [{**line, "seconds": None, "worker_seconds": None} for line in read_lines(folder / "metrics.jsonl")]
    events = [line for line in read_lines(folder / "events.jsonl") if line["event"] not in ("resumed", "note")]
    models = [(folder / name).read_bytes() for name in ("best.safetensors", "model.safetensors")]
    return {"result": {**result, "run": None, "seconds": None}, "rounds": rounds, "events": events, "models": models}


@pytest.mark.ci
@pytest.mark.release(unless=["star"])
@pytest.mark.parametrize("loop", LOOPS)
def test_an_interrupted_run_stops_early_like_an_uninterrupted_one(
    loop: str, patient: Callable[..., Experiment], tmp_path: Path
) -> None:
    whole = run(patient(loop), tmp_path / "whole")
    assert whole.best is not None
    accuracy = whole.history["validation_accuracy"]
    assert whole.best.round == whole.rounds - 4 == accuracy.argmax()
    assert not missing(whole.message, "ended early", "validation accuracy", "last 3 rounds")
    assert f"round {whole.best.round}" not in whole.message  # the summary counts that round from 1
    assert (whole.state, whole.best.by) == ("completed", "validation_accuracy")
    assert bool(whole.records[-1].peers) is (loop != "star"), "what only the last round has"
    with pytest.raises(KeyboardInterrupt):
        run(patient(loop), tmp_path / "run", observers=[Killing(whole.best.round + 1)])
    resume(tmp_path / "run")
    assert contents(tmp_path / "run") == contents(tmp_path / "whole")


@pytest.mark.ci
def test_the_file_of_the_best_round_holds_its_model(patient: Callable[..., Experiment], tmp_path: Path) -> None:
    result = run(patient("star"), tmp_path / "run")
    module = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))
    module.load_state_dict(load_file(result.folder / "best.safetensors"))
    digits = Digits().load(Path())
    assert result.best is not None
    accuracy = (module(digits.test_x).argmax(1) == digits.test_y).double().mean()
    assert float(accuracy) == pytest.approx(result.best.metrics["accuracy"])
    assert result.best.metrics["accuracy"] != result.metrics["accuracy"]


@pytest.mark.ci
def test_more_rounds_do_not_restart_a_run_that_stopped_early(
    patient: Callable[..., Experiment], tmp_path: Path
) -> None:
    """A run that was planned longer would have ended in the same round."""
    first = run(patient("star"), tmp_path / "run")
    again = resume(tmp_path / "run", rounds=100)
    assert (again.state, again.rounds, again.sha256) == (first.state, first.rounds, first.sha256)
    assert again.message == first.message
    notes = [line["reason"] for line in read_lines(tmp_path / "run" / "events.jsonl") if line["event"] == "note"]
    assert not missing(notes[-1], "--rounds", "ended early")


@pytest.mark.ci
def test_an_extended_run_stops_like_one_that_began_with_all_rounds(
    patient: Callable[..., Experiment], tmp_path: Path
) -> None:
    """The last round of the shorter plan is evaluated out of turn and must not count."""
    whole = run(patient("star", evaluate_every=3), tmp_path / "whole")
    run(patient("star", evaluate_every=3, rounds=5), tmp_path / "run")
    longer = resume(tmp_path / "run", rounds=60)
    assert 5 < whole.rounds < 60
    assert (longer.rounds, longer.sha256, longer.message) == (whole.rounds, whole.sha256, whole.message)


@pytest.mark.ci
def test_without_validation_samples_no_round_is_best(tiny: Callable[..., Experiment], tmp_path: Path) -> None:
    data = {"clients": 12, "partition": "iid", "validation": 0.0}
    result = run(tiny(data=data), tmp_path / "run")
    assert (result.best, result.to_json()["best"]) == (None, None)
    assert not (tmp_path / "run" / "best.safetensors").exists()
    with pytest.raises(SettingError, match=r"'validation_loss'.*train_loss"):
        run(tiny(data=data, federation={"stop": {"on": "validation_loss"}}), tmp_path / "other")
    assert not (tmp_path / "other").exists()


@pytest.mark.parametrize("on", ["accuracy", "loss", "backdoor_rate", "worst_accuracy"])
def test_early_stopping_on_a_test_metric_is_refused(on: str) -> None:
    with pytest.raises(SettingError, match=rf'federation.stop.on = "{on}" is measured on test samples, .* reporting'):
        Experiment(federation={"stop": {"on": on}})


def test_early_stopping_changes_the_experiment_identity() -> None:
    assert Experiment(federation={"stop": {"on": "train_loss"}}).identity != Experiment().identity


def end_of(values: Sequence[float | None], patience: int, margin: float) -> int | None:
    """The round after which a run ends, by the definition: none of the last `patience` values beat the one before."""
    best, since = None, -1
    for round, value in enumerate(values):
        if value is not None and isfinite(value) and (best is None or value < best - margin):
            best, since = value, round
        if round - since >= patience:
            return round
    return None


@given(
    st.lists(st.none() | st.sampled_from([0.0, 0.25, 0.5, 1.0, 2.0, float("nan"), float("inf")])),
    st.integers(1, 5),
    st.sampled_from([0.0, 0.25]),
    st.booleans(),
)
@settings(max_examples=100)
def test_patience_counts_rounds_without_a_gain(
    values: list[float | None], patience: int, margin: float, lower: bool
) -> None:
    stopping, ended = Stopping(Lead("x", lower, margin), patience), None
    for round, value in enumerate(values):
        stopping = stopping.after(round, {"x": value if lower or value is None else -value})
        if stopping.reason:
            ended = round
            break
    assert ended == end_of(values, patience, margin)


@pytest.mark.parametrize(
    ("tables", "every"),
    [
        ({"data": {"clients": 100}, "federation": {"cohort": 0.2}, "training": {"epochs": 2}}, 5),
        ({"data": {"clients": 100}, "federation": {"cohort": 1.0}, "training": {"epochs": 2}}, 1),
        ({"data": {"clients": 100}, "federation": {"cohort": 1}}, 10),
        ({"data": {"clients": 10}, "federation": {"mode": "gossip"}}, 10),
        ({"data": {"clients": 10}, "training": {"steps": 5, "batch_size": 8}, "federation": {"cohort": 1.0}}, 5),
        ({"data": {"clients": 100}, "federation": {"mode": "gossip", "rounds": 399}}, 10),
        ({"data": {"clients": 100}, "federation": {"mode": "gossip", "rounds": 1500}}, 50),
        ({"data": {"clients": 100}, "federation": {"cohort": 5, "rounds": 5000}}, 20),
        ({"data": {"clients": 100}, "federation": {"cohort": 5, "rounds": 5000, "stop": {"on": "train_loss"}}}, 10),
        ({"data": {"clients": 8}, "training": {"method": "spsa"}, "federation": {"cohort": 1.0}}, 10),
        ({"data": {"clients": 5}, "model": {"name": "gan"}, "training": {"method": "fedsyn"}}, 10),
    ],
)
def test_the_automatic_evaluation_interval_follows_the_cost_of_evaluation(tables: dict[str, Any], every: int) -> None:
    """Digits have 360 test samples, and about 1,300 for training."""
    federation = {"evaluate_every": "auto", **tables.get("federation", {})}
    chosen = Federation(Experiment(**{**tables, "federation": federation}))
    assert chosen.evaluate_every == chosen.experiment.federation.evaluate_every == every
