"""`fedgen run --check`, before a run, and `fedgen runs --sort`, after many."""

import tomllib
from pathlib import Path

import pytest

from fedgen import run
from fedgen.machine.native.library import missing
from fedgen.server.cli import main
from fedgen.settings.experiment import Experiment

SMALL = '[data]\nclients = 6\n[model]\nname = "logistic"\n[federation]\nrounds = 2\n'


@pytest.mark.ci
def test_a_check_prints_every_setting_and_runs_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "small.toml"
    file.write_text(SMALL)
    assert main(["run", str(file), "--check", "--set", "training.batch_size=7"]) == 0
    settings = tomllib.loads(capsys.readouterr().out)
    assert settings["training"]["batch_size"] == 7
    assert settings["training"]["engine"] == ("stacked" if missing() else "native")
    assert [path.name for path in tmp_path.iterdir()] == ["small.toml"]
    again = tmp_path / "again.toml"
    again.write_text(SMALL.replace("logistic", "no_such"))
    assert main(["run", str(again), "--check"]) == 2


@pytest.mark.ci
def test_runs_are_listed_the_best_first(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for name, rate in {"a": 1e-9, "b": 0.5, "c": 0.01}.items():
        experiment = Experiment(
            data={"clients": 4, "partition": "iid"}, model={"name": "logistic"}, federation={"rounds": 3, "cohort": 4},
            training={"optimizer": {"lr": rate}}, runtime={"backend": "serial"}, tracking={"report": False},
        )  # fmt: skip
        run(experiment, tmp_path / name)
    for metric in ("accuracy", "loss"):
        capsys.readouterr()
        assert main(["runs", str(tmp_path), "--sort", metric]) == 0
        lines = capsys.readouterr().out.splitlines()
        assert [line.split()[2] for line in lines] == ["b", "c", "a"]
        assert all(f"{metric} " in line for line in lines)
