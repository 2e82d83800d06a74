"""`fedgen run` tries a study: it plays the first of its runs."""

import tomllib
from pathlib import Path
from typing import Any

import pytest

from fedgen.server.cli import main

STUDY = """
[data]
clients = 6
partition = "iid"
[model]
name = "logistic"
[training]
steps = 1
[federation]
rounds = 1
cohort = 6
[sweep]
seeds = [4, 5]
select = { over = ["training.optimizer.lr"] }
[sweep.grid]
aggregation.rule = ["median", { name = "multi_krum", select = 3 }]
training.optimizer.lr = [0.2, 0.1]
[sweep.zip]
label = ["plain", "near"]
training.proximal = [0.0, 0.5]
"""


def tried(folder: Path, *settings: str) -> tuple[Any, ...]:
    """Seed, rule, learning rate and label of the run."""
    file = folder / "study.toml"
    file.write_text(STUDY)
    options = [word for setting in settings for word in ("--set", setting)]
    assert main(["run", str(file), "--out", str(folder / "run"), *options]) == 0
    tables = tomllib.loads((folder / "run/resolved.toml").read_text())
    rule = tables["aggregation"]["rule"]
    return (
        tables["experiment"]["seed"],
        rule if isinstance(rule, str) else rule["name"],
        tables["training"]["optimizer"]["lr"],
        tables["experiment"]["label"],
    )


@pytest.mark.ci
def test_the_first_run_of_a_study_is_executed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert tried(tmp_path) == (4, "median", 0.2, "plain")
    note = "the first run of study.toml: rule=median, lr=0.2, label=plain, proximal=0, seed=4; --set chooses another"
    assert note in capsys.readouterr().err.replace(f"{tmp_path}/", "")


@pytest.mark.ci
def test_settings_choose_another_run(tmp_path: Path) -> None:
    settings = ("aggregation.rule=multi_krum", "experiment.seed=7", "training.optimizer.lr=0.3")
    assert tried(tmp_path, *settings) == (7, "multi_krum", 0.3, "plain")


def test_an_empty_study_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "study.toml"
    file.write_text(f"{STUDY}[[sweep.skip]]\ntraining.optimizer.lr = [0.1, 0.2]\n")
    assert main(["run", str(file)]) == 2
    assert "sweep.skip leaves no run" in capsys.readouterr().err
