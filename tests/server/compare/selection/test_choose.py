"""Hyperparameters are selected by a validation metric."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
from compared_runs import run_of

from fedgen.errors import SettingError
from fedgen.server.cli import main
from fedgen.server.compare.runs import Run, with_settings
from fedgen.server.compare.selection.choose import choice_of
from fedgen.server.compare.table import table_of
from fedgen.server.store.stored_run import Index


def tuned(optimizer: str, lr: float, validated: float) -> Run:
    run = run_of(0.1, "sgd", 0, [0.5])
    config = {
        "training": {"optimizer": {"name": optimizer, "lr": lr, **({"beta1": 0.9} if optimizer == "adam" else {})}}
    }
    return replace(run, config=config, metrics={"accuracy": 0.5, "validation_accuracy": validated})


def test_a_parameter_that_all_components_have_is_compared_and_selected_for_each() -> None:
    runs = with_settings(
        [tuned("sgd", 0.1, 0.8), tuned("sgd", 0.01, 0.7), tuned("adam", 0.1, 0.2), tuned("adam", 0.01, 0.9)]
    )
    assert [row.labels for row in table_of(runs).rows] == [
        ["sgd", "0.01"],
        ["sgd", "0.1"],
        ["adam", "0.01"],
        ["adam", "0.1"],
    ]
    chosen = choice_of(runs, "validation_accuracy", ["training.optimizer.lr"])
    assert [row.labels for row in table_of(chosen).rows] == [["sgd", "0.1"], ["adam", "0.01"]]


def test_a_setting_with_the_same_selected_value_everywhere_is_shown() -> None:
    runs = with_settings(
        [tuned("sgd", 0.1, 0.8), tuned("sgd", 0.01, 0.7), tuned("adam", 0.1, 0.3), tuned("adam", 0.01, 0.2)]
    )
    chosen = choice_of(runs, "validation_accuracy", ["training.optimizer.lr"])
    assert [row.labels for row in table_of(chosen).rows] == [["sgd", "0.1"], ["adam", "0.1"]]


def test_selection_by_a_test_metric_is_refused() -> None:
    with pytest.raises(SettingError, match="name a validation metric"):
        choice_of(with_settings([tuned("sgd", 0.1, 0.8)]), "accuracy", ["training.optimizer.lr"])


@pytest.fixture
def tuned_study(tmp_path: Path) -> Path:
    """The folder of a study that chooses one of two learning rates for each of two methods."""
    names = []
    for method, lr, validated in (("a", 0.1, 0.5), ("a", 1.0, 0.7), ("b", 0.1, 0.9), ("b", 1.0, 0.2)):
        folder = tmp_path / "runs" / f"{method}-{lr}"
        folder.mkdir(parents=True)
        names.append(folder.name)
        config = f'[training]\nmethod = {{ name = "{method}" }}\noptimizer = {{ name = "sgd", lr = {lr} }}\n'
        (folder / "resolved.toml").write_text(config)
        (folder / "environment.json").write_text('{"lower_is_better": {"validation_accuracy": false}}')
        result = {"state": "completed", "metrics": {"accuracy": 0.5, "validation_accuracy": validated}}
        (folder / "result.json").write_text(json.dumps(result))
    select = {"on": "validation_accuracy", "over": ["training.optimizer.lr"]}
    Index(tmp_path, "tuned", {}, (("training.method",),), {name: {} for name in names}, select=select).write()
    return tmp_path


def test_compare_shows_what_a_study_has_chosen(tuned_study: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["compare", str(tuned_study)]) == 0
    output = capsys.readouterr()
    assert [line.split()[:2] for line in output.out.splitlines()[1:]] == [["a", "1"], ["b", "0.1"]]
    assert "learning rate: chosen by validation accuracy" in output.err
    assert main(["compare", str(tuned_study / "runs")]) == 0
    assert len(capsys.readouterr().out.splitlines()) == 5


def test_select_accepts_the_column_names_of_the_table(tuned_study: Path, capsys: pytest.CaptureFixture[str]) -> None:
    runs = str(tuned_study / "runs")
    assert main(["compare", runs, "--select", "lr"]) == 0
    assert len(capsys.readouterr().out.splitlines()) == 3
    assert main(["compare", runs, "--select", "epochs"]) == 2
    assert "--select epochs: no such setting differs" in capsys.readouterr().err
