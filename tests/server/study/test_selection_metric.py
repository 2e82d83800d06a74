"""A `select.on` that no run has is refused before the candidates have trained."""

import pytest
from studies import SMALL, play_here

from fedgen import Experiment, SettingError, sweep
from fedgen.server.cli import main

pytestmark = pytest.mark.usefixtures("empty_pdfs")

LR = "training.optimizer.lr"


def study(folder, on, grid=None, **tables):
    grid = {**(grid or {}), LR: [0.01, 0.1, 1.0]}
    experiment = Experiment(**SMALL).replace(**tables)
    return sweep(experiment, out=folder, grid=grid, select={"on": on, "over": [LR]}, runs_at_once=1, progress=False)


def evaluate(model, loader, context):
    x, y = next(iter(loader))
    return {"hits": float((model(x).argmax(1) == y).float().mean())}


evaluate.lower_is_better = {"hits": False}


@pytest.mark.parametrize(
    ("on", "validation", "remedy"),
    [
        ("validation_f1", 0.1, "model.metrics"),
        ("validation_acuracy", 0.1, "'validation_accuracy'"),
        ("validation_accuracy", 0.0, "data.validation"),
    ],
)
def test_the_study_and_its_check_refuse_before_any_run(on, validation, remedy, tmp_path, capsys):
    with pytest.raises(SettingError, match=f"{on}.*{remedy}"):
        study(tmp_path / "study", on, data={"validation": validation})
    assert not (tmp_path / "study").exists()
    (file := tmp_path / "study.toml").write_text(
        f'data.validation = {validation}\n[sweep]\nselect = {{ on = "{on}", over = ["{LR}"] }}\ngrid.{LR} = [0.1, 1.0]'
    )
    assert main(["sweep", str(file), "--check"]) == 2
    assert remedy in capsys.readouterr().err


@pytest.mark.ci
def test_a_metric_of_some_cases_is_accepted(tmp_path, monkeypatch):
    play_here(monkeypatch)
    done = study(
        tmp_path, "validation_p10_accuracy", {"federation.mode": ["star", "gossip"]}, federation={"cohort": "auto"}
    )
    assert done.state == "completed"


@pytest.mark.release
def test_a_study_with_custom_metrics_stops_at_its_first_run(tmp_path):
    with pytest.raises(SettingError, match=r"validation_hit .*'validation_hits'"):
        study(tmp_path, "validation_hit", training={"evaluate": evaluate})
    assert len([*tmp_path.glob("runs/*")]) == 1
    assert study(tmp_path, "validation_hits", training={"evaluate": evaluate}).state == "completed"


@pytest.mark.release
@pytest.mark.parametrize("option", ["rerun_changed", "accept_code"])
def test_a_study_continues_once_its_metric_declares_a_direction(option, tmp_path, monkeypatch):
    experiment = Experiment(**SMALL).replace(training={"evaluate": evaluate})
    arguments = {"grid": {LR: [0.1, 1.0]}, "select": {"on": "validation_hits", "over": [LR]}, "runs_at_once": 1}
    monkeypatch.delattr(evaluate, "lower_is_better")
    with pytest.raises(SettingError, match="lower_is_better"):
        sweep(experiment, out=tmp_path, progress=False, **arguments)
    evaluate.lower_is_better = {"hits": False}
    assert sweep(experiment, out=tmp_path, progress=False, **arguments, **{option: True}).state == "completed"
