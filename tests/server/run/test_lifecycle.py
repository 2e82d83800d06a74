"""A run's life: folder, stops, resumes, damaged checkpoints, end states and exit codes."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from fedgen import Experiment, Result, resume, run
from fedgen.errors import FedgenError, SettingError
from fedgen.server.run import signals
from fedgen.server.run.result import RunStopped
from fedgen.server.run.resuming import run_record as environment
from fedgen.server.screen.run_view import end_line
from fedgen.server.store import file_names
from fedgen.server.store.logs import read_lines
from fedgen.tracking.observer import Observer, Plan
from fedgen.tracking.record import RoundRecord

FEDGEN = [sys.executable, "-m", "fedgen.server"]


def tiny(rounds: int = 6, **tables: Any) -> Experiment:
    return Experiment(
        data={"clients": 20},
        model={"name": "logistic"},
        federation={"rounds": rounds, "cohort": 5},
        runtime={"backend": "serial", "checkpoint_every": 2, "keep_checkpoints": 2},
        tracking={"report": False},
    ).replace(**tables)


def without_seconds(folder: Path) -> list[dict[str, Any]]:
    return [
        {key: value for key, value in line.items() if not key.endswith("seconds")}
        for line in read_lines(folder / "metrics.jsonl")
    ]


@pytest.mark.ci
def test_folder_of_a_completed_run(tmp_path: Path) -> None:
    result = run(tiny(tracking={"report": True}), tmp_path / "run")
    assert (result.state, result.exit_code, result.rounds) == ("completed", 0, 6)
    names = {path.name for path in (tmp_path / "run").iterdir()}
    assert names >= {
        "experiment.toml", "resolved.toml", "environment.json", "partition.json", "metrics.jsonl", "events.jsonl",
        "checkpoints", "model.safetensors", "result.json", "report.html", "figures",
    }  # fmt: skip
    others = {
        file_names.CLIENTS,
        file_names.EXHIBITS,
        file_names.UPDATES,
        file_names.NETWORK,
        file_names.MAIN,
        file_names.COLUMNS,
        file_names.MERGED,
        file_names.PRIVACY,
        file_names.SITES,
        file_names.LINKS,
        file_names.USAGE,
        file_names.TRACEBACKS,
    }
    assert names == {*file_names.ALL, ".lock"} - others, (
        "those are of clients that are judged, exhibits, spsa, gossip, notebooks, tables, noise, participants and Ray"
    )
    checkpoints = sorted(path.name for path in (tmp_path / "run" / "checkpoints").iterdir())
    assert checkpoints == ["round-000004.safetensors", "round-000006.safetensors"]
    assert json.loads((tmp_path / "run" / "result.json").read_text())["sha256"] == result.sha256
    admitted = [event for event in read_lines(tmp_path / "run" / "events.jsonl") if event["event"] == "admitted"]
    assert [len(event["clients"]) for event in admitted] == [5] * 6


@pytest.mark.ci
def test_history_is_arrays(tmp_path: Path) -> None:
    result = run(tiny(federation={"evaluate_every": 4}), tmp_path / "run")
    accuracy = result.history["accuracy"]
    assert accuracy.shape == (6,)
    assert np.isfinite(accuracy).tolist() == [False, False, False, True, False, True]
    assert accuracy[-1] == result.metrics["accuracy"]


@pytest.mark.ci
def test_model_file_loads_into_a_plain_module(tmp_path: Path) -> None:
    result = run(tiny(), tmp_path / "run")
    module = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))
    module.load_state_dict(load_file(result.folder / "model.safetensors"))


@pytest.mark.parametrize("played", [1, 2, 3, 5])
def test_lengthened_run_equals_a_whole_one(tmp_path: Path, played: int) -> None:
    whole = run(tiny(), tmp_path / "whole")
    run(tiny(rounds=played), tmp_path / "part")
    result = resume(tmp_path / "part", rounds=6)
    assert result.sha256 == whole.sha256
    assert without_seconds(tmp_path / "part") == without_seconds(tmp_path / "whole")


@pytest.mark.ci
def test_resume_of_a_completed_run_changes_nothing(tmp_path: Path) -> None:
    first = run(tiny(), tmp_path / "run")
    again = resume(tmp_path / "run")
    assert (again.state, again.sha256, again.metrics) == (first.state, first.sha256, first.metrics)


@pytest.mark.ci
def test_a_block_given_up_in_the_round_that_failed_the_run_is_tried_again(tmp_path: Path) -> None:
    whole = run(tiny(), tmp_path / "whole")
    run(tiny(rounds=3), tmp_path / "run")
    with (tmp_path / "run" / "events.jsonl").open("a") as events:
        events.write('{"event": "block_failed", "round": 3, "block": 0, "clients": [], "reason": "too slow"}\n')
    result = resume(tmp_path / "run", rounds=6)
    assert (result.state, result.sha256) == ("completed", whole.sha256)


@pytest.mark.ci
def test_resume_without_any_checkpoint_starts_over(tmp_path: Path) -> None:
    whole = run(tiny(), tmp_path / "run")
    for path in (tmp_path / "run" / "checkpoints").iterdir():
        path.unlink()
    result = resume(tmp_path / "run")
    assert result.sha256 == whole.sha256
    assert len(read_lines(tmp_path / "run" / "metrics.jsonl")) == 6


@pytest.mark.parametrize("damage", ["cut", "flipped", "empty", "other round"])
def test_damaged_checkpoint_falls_back(tmp_path: Path, damage: str) -> None:
    whole = run(tiny(), tmp_path / "run")
    newest = tmp_path / "run" / "checkpoints" / "round-000006.safetensors"
    data = bytearray(newest.read_bytes())
    data[-5] ^= 1
    damaged = {"cut": bytes(data[: len(data) // 2]), "flipped": bytes(data), "empty": b""}
    damaged["other round"] = newest.read_bytes().replace(rb"\"round\": 6", rb"\"round\": 4")
    assert damaged[damage] != newest.read_bytes()
    newest.write_bytes(damaged[damage])
    result = resume(tmp_path / "run")
    assert (result.state, result.exit_code) == ("degraded", 3)
    assert result.message.startswith("1 checkpoint damaged (round-000006.safetensors is damaged")
    assert result.sha256 == whole.sha256
    [event] = [
        each for each in read_lines(tmp_path / "run" / "events.jsonl") if each["event"] == "checkpoint_fell_back"
    ]
    assert "round-000006.safetensors is damaged" in event["reason"]


@pytest.mark.ci
def test_all_checkpoints_damaged_is_an_error(tmp_path: Path) -> None:
    run(tiny(), tmp_path / "run")
    for path in (tmp_path / "run" / "checkpoints").iterdir():
        path.write_bytes(b"nothing")
    with pytest.raises(FedgenError, match=r"no checkpoint in .* can be read"):
        resume(tmp_path / "run")


def test_resume_refuses_another_experiment(tmp_path: Path) -> None:
    run(tiny(), tmp_path / "run")
    with pytest.raises(SettingError, match="no longer describe the experiment"):
        resume(tmp_path / "run", overrides={"training.optimizer.lr": 0.7})
    with pytest.raises(SettingError, match="--rounds 3: this run is planned for 6 rounds"):
        resume(tmp_path / "run", rounds=3)


@pytest.mark.ci
def test_resume_refuses_other_data(tmp_path: Path) -> None:
    run(tiny(), tmp_path / "run")
    path = tmp_path / "run" / "environment.json"
    environment = json.loads(path.read_text())
    environment["data"]["sha256"] = "0" * 64
    path.write_text(json.dumps(environment))
    with pytest.raises(SettingError, match="its hash differs"):
        resume(tmp_path / "run")


@pytest.mark.ci
def test_a_run_folder_has_one_owner(tmp_path: Path) -> None:
    from fedgen.server.store.run_folder import lock_folder

    run(tiny(), tmp_path / "run")
    with lock_folder(tmp_path / "run"), pytest.raises(SettingError, match="in use by another process"):
        resume(tmp_path / "run")


def test_too_few_admitted_updates_skip_the_round(tmp_path: Path) -> None:
    result = run(tiny(aggregation={"norm_limit": 1e-9}), tmp_path / "run")
    assert (result.state, result.exit_code, result.rounds) == ("degraded", 3, 5)  # it ends early
    events = read_lines(tmp_path / "run" / "events.jsonl")
    assert sum(event["event"] == "skipped" for event in events) == 5
    assert sum(event["event"] == "rejected" for event in events) == 25
    untouched = Experiment().replace(data={"clients": 20}, model={"name": "logistic"})
    from fedgen.federation import Federation

    start = Federation(untouched).method.initial_state(0)["model"]
    kept = torch.cat([value.flatten() for value in load_file(result.folder / "model.safetensors").values()])
    assert sorted(start.tolist()) == sorted(kept.tolist())


class Heard(Observer):
    """Remembers what a run said; stops the run in its second round where asked to."""

    def __init__(self, stop: bool = False) -> None:
        self.stop = stop
        self.said: list[str] = []
        self.earlier: list[int] = []

    def start(self, plan: Plan) -> None:
        self.earlier = [record.round for record in plan.earlier]

    def doing(self, what: str) -> None:
        self.said.append(what)

    def round(self, record: RoundRecord) -> None:
        if self.stop and record.round == 1:
            signal.raise_signal(signal.SIGINT)

    def end(self, result: Result) -> None:
        self.said.append(end_line(replace(result, seconds=2.0, metrics={})))


@pytest.mark.ci
def test_messages_of_a_stop_and_a_resume(tmp_path: Path) -> None:
    folder, heard = tmp_path / "my run", Heard(stop=True)
    with pytest.raises(RunStopped):
        run(tiny(tracking={"report": True}), folder, observers=[heard])
    go_on = f"`fedgen resume '{folder}'` continues this run"
    assert [words for words in heard.said if words] == [
        "stopping: the unfinished round is dropped; Ctrl-C again ends at once",
        f"■ stopped after 2 rounds in 2.0 s: {go_on} (report: {folder}/report.html)",
    ]
    assert read_lines(folder / "events.jsonl")[-1] == {"event": "stopped", "reason": "before round 2"}
    assert (go_on in (folder / "report.html").read_text().replace("&#39;", "'")) is True
    resume(folder, observers=[again := Heard()])
    assert again.earlier == [0, 1]
    assert again.said[-1] == f"✓ completed after 6 rounds in 2.0 s (report: {folder}/report.html)"


@pytest.mark.ci
def test_ctrl_c_ends_a_loop_of_runs_after_completing_the_folder(tmp_path: Path) -> None:
    def loop() -> None:
        for seed in range(3):
            run(tiny(experiment={"seed": seed}), tmp_path / str(seed), observers=[Heard(stop=seed == 1)])

    with pytest.raises(KeyboardInterrupt):
        loop()
    states = {path.parent.name: json.loads(path.read_text())["state"] for path in tmp_path.glob("*/result.json")}
    assert states == {"0": "completed", "1": "stopped"}


@pytest.mark.ci
def test_a_signal_that_is_forwarded_after_the_run_has_ended_is_no_second_request(tmp_path: Path) -> None:
    with signals.ending_at_once():
        with pytest.raises(RunStopped):
            run(tiny(), tmp_path / "run", observers=[Heard(stop=True)])
        signal.raise_signal(signal.SIGTERM)
        time.sleep(0.01)


def start_command(folder: Path, **settings: object) -> subprocess.Popen[str]:
    tables = {"federation.rounds": 100_000, "runtime.backend": "serial", "runtime.checkpoint_every": 50, **settings}
    experiment = folder.parent / "experiment.toml"
    experiment.write_text('[data]\nclients = 20\n[model]\nname = "logistic"\n')
    sets = [word for key, value in tables.items() for word in ("--set", f"{key}={value}")]
    return subprocess.Popen(
        [*FEDGEN, "run", str(experiment), "--out", str(folder), "--json", *sets],
        stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True, start_new_session=True,
    )  # fmt: skip


def wait_for_rounds(folder: Path, rounds: int, process: subprocess.Popen[str]) -> None:
    while len(read_lines(folder / "metrics.jsonl")) < rounds:
        assert process.poll() is None, "the run ended early"
        time.sleep(0.02)


@pytest.mark.ci
@pytest.mark.release(unless=["to the command"])
@pytest.mark.parametrize(
    ("send", "number"),
    [(os.kill, signal.SIGINT), (os.killpg, signal.SIGTERM)],
    ids=["to the command", "to all of its processes"],
)
def test_signal_ends_cleanly(tmp_path: Path, send: Callable[[int, int], None], number: signal.Signals) -> None:
    process = start_command(tmp_path / "run")
    wait_for_rounds(tmp_path / "run", 20, process)
    send(process.pid, number)
    output, _ = process.communicate(timeout=60)
    last = json.loads(output.splitlines()[-1])
    assert (process.returncode, last["state"]) == (130, "stopped")
    assert last["rounds"] == len(read_lines(tmp_path / "run" / "metrics.jsonl"))
    assert (tmp_path / "run" / "report.html").exists()
    assert_continues(tmp_path / "run", last["rounds"])


@pytest.mark.ci
def test_killed_driver_resumes_to_the_same_hash(tmp_path: Path) -> None:
    process = start_command(tmp_path / "run", **{"runtime.checkpoint_every": 7})
    wait_for_rounds(tmp_path / "run", 20, process)
    os.kill(process.pid, signal.SIGKILL)
    process.communicate()
    assert_continues(tmp_path / "run", len(read_lines(tmp_path / "run" / "metrics.jsonl")))


def assert_continues(folder: Path, rounds_done: int) -> None:
    """The interrupted run, played to a few rounds more, equals one that was never interrupted."""
    resolved = folder / "resolved.toml"  # nobody waits for 100,000 rounds
    resolved.write_text(resolved.read_text().replace("rounds = 100000", f"rounds = {rounds_done + 5}"))
    interrupted = resume(folder, overrides={"tracking.report": False})
    whole = Experiment(
        data={"clients": 20}, model={"name": "logistic"}, federation={"rounds": rounds_done + 5},
        runtime={"backend": "serial"}, tracking={"report": False},
    )  # fmt: skip
    assert interrupted.sha256 == run(whole, folder.parent / "whole").sha256
    assert len(read_lines(folder / "metrics.jsonl")) == rounds_done + 5


@pytest.mark.ci
def test_runs_started_at_the_same_time_get_separate_folders(
    tiny: Callable[..., Experiment], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nobody named them, and their names hold the time in seconds: two threads get two folders."""
    monkeypatch.chdir(tmp_path)
    with ThreadPoolExecutor(3) as threads:
        results = list(threads.map(lambda _: run(tiny()), range(3)))
    assert len({result.folder for result in results}) == 3
    assert {result.state for result in results} == {"completed"}


DROPS = """
from torch import nn

class Net(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Flatten(), nn.Linear(64, 32), nn.Dropout(), nn.Linear(32, 10))
"""


@pytest.mark.release
@pytest.mark.parametrize("engine", ["reference", "sequential"])
def test_runs_in_threads_have_the_hash_of_runs_one_by_one(
    engine: str, tiny: Callable[..., Experiment], tmp_path: Path, user_module: Callable[[str, str], Path]
) -> None:
    """Torch's generator is of the whole process: a thread that draws does not change what another draws."""
    user_module("drops", DROPS)
    experiments = [
        tiny(experiment={"seed": seed}, model={"name": "drops:Net"}, training={"engine": engine, "steps": 3})
        for seed in range(4)
    ]
    expected = [run(each, tmp_path / f"one{place}").sha256 for place, each in enumerate(experiments)]
    with ThreadPoolExecutor(4) as threads:
        results = list(threads.map(lambda place: run(experiments[place], tmp_path / f"many{place}"), range(4)))
    assert [result.sha256 for result in results] == expected


@pytest.mark.ci
@pytest.mark.parametrize("name", ["metrics.jsonl", "events.jsonl"])
def test_a_log_that_cannot_be_read_is_named(
    name: str, tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    folder = run_in(tiny()).folder
    (folder / name).unlink()
    (folder / name).mkdir()
    with pytest.raises(SettingError, match=f"{name} cannot be read .*restore the file from a copy"):
        resume(folder, rounds=5)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", r"resolved.toml has changed: .*restore the file from a copy, or start the run again: .*experiment.toml"),
        (
            "[data",
            r"resolved.toml is damaged or .* is not valid TOML: .*restore the file from a copy",
        ),
    ],
    ids=["empty", "broken"],
)
def test_a_damaged_plan_is_named_with_what_to_do(
    text: str, message: str, tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    folder = run_in(tiny()).folder
    (folder / "resolved.toml").write_text(text)
    with pytest.raises(SettingError, match=message):
        resume(folder, rounds=5)


@pytest.mark.parametrize(
    ("arguments", "recorded"),
    [
        (["/usr/bin/fedgen", "run", "a b.toml"], ["/usr/bin/fedgen", "run", "a b.toml"]),
        (["/src/fedgen/server/__main__.py", "run", "a.toml"], ["python", "-m", "fedgen.server", "run", "a.toml"]),
        (["study.py", "--seed", "3"], ["python", "study.py", "--seed", "3"]),
        ([], [""]),
    ],
)
def test_the_command_is_recorded_as_it_can_be_typed(arguments: list[str], recorded: list[str]) -> None:
    assert environment._command(arguments) == recorded


@pytest.mark.ci
@pytest.mark.parametrize(
    ("method", "remedy"), [("spsa", "raise federation.rounds or training.method.samples"), ("fedrep", "client_test")]
)
def test_a_method_with_nothing_set_learns_or_says_why_not(
    method: str, remedy: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fedgen.server.run.notes.after_training.LONG", 5)
    tables: dict[str, Any] = {"runtime": {"backend": "serial"}, "tracking": {"report": False}}
    result = run(Experiment(training={"method": method}, federation={"rounds": 5}, **tables), tmp_path / "run")
    assert result.state == "degraded"
    assert "1 model learned next to nothing" in result.message
    assert remedy in read_lines(result.folder / "events.jsonl")[-1]["reason"]


@pytest.mark.ci
@pytest.mark.parametrize(("method", "earlier_default"), [("spsa", {"eps": 0.001}), ("ggeur", {"penalty": 0.03})])
def test_a_run_keeps_its_value_if_the_default_has_become_auto(method, earlier_default, tmp_path):
    def experiment_with(parameters):
        choice = {"name": method, **parameters}
        return Experiment(
            data={"clients": 4},
            model={"name": "logistic"},
            training={"method": choice, "optimizer": {"lr": 0.004}} if method == "spsa" else {"wrappers": [choice]},
            federation={"rounds": 1, "cohort": 1.0},
            runtime={"backend": "serial"},
            tracking={"report": False},
        )

    run(experiment_with(earlier_default), tmp_path / "run")
    resumed = resume(tmp_path / "run", experiment=experiment_with({}), rounds=2)
    uninterrupted = run(experiment_with(earlier_default).replace(federation={"rounds": 2}), tmp_path / "whole")
    assert resumed.sha256 == uninterrupted.sha256


@pytest.mark.ci
def test_auto_does_not_stand_for_another_choice_of_a_stored_run(tiny, tmp_path):
    def experiment_with(policy):
        return tiny(aggregation={"wrappers": [{"name": "variance_correction", "policy": policy}]})

    run(experiment_with("paper"), tmp_path / "run")
    with pytest.raises(SettingError, match=r"began with aggregation\.wrappers"):
        resume(tmp_path / "run", experiment=experiment_with("auto"))
