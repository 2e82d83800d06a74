"""Comparisons of stored runs show what distinguishes them, and the numbers that papers report."""

import csv
import json
from statistics import fmean

import pytest
from studies import play_here

from fedgen import Experiment, SettingError, Study, resume, run, sweep
from fedgen.server.cli import main
from fedgen.server.compare.paper_table import as_paper_table
from fedgen.server.compare.reading import read_runs
from fedgen.server.compare.table import table_of
from fedgen.server.compare.table_formats import FORMATS, runs_as_csv
from fedgen.server.compare.table_notes import remarks

OPTIONS = {"scale": 1.0}


def scaled(updates):
    return OPTIONS["scale"] * updates.mean(0)


@pytest.fixture(autouse=True)
def in_this_process(tmp_path, monkeypatch):
    play_here(monkeypatch)
    monkeypatch.setattr(Study, "write", lambda self: None)
    monkeypatch.chdir(tmp_path)


@pytest.mark.ci
def test_runs_that_read_other_values_are_no_repeats(tiny, tmp_path, monkeypatch):
    for number, scale in enumerate((0.5, 0.5, 5.0)):
        monkeypatch.setitem(OPTIONS, "scale", scale)
        run(tiny(aggregation={"rule": scaled}), f"runs/{number}")
    table = table_of(read_runs([tmp_path / "runs"]))
    assert [len(each.repeats) for each in table.runs] == [1, 0]
    assert any("different code" in remark and "OPTIONS['scale']" in remark for remark in remarks(table))


@pytest.mark.ci
def test_every_form_of_a_table_has_an_automatic_cohort_that_differs():
    experiment = Experiment(model="logistic", federation={"rounds": 1}, training={"steps": 1})
    table = sweep(experiment, out="study", grid={"data.clients": [10, 50]}).table()
    for text in (FORMATS[".txt"](table), FORMATS[".md"](table), FORMATS[".tex"](table), as_paper_table(table)):
        assert "all clients" in text
    for text in (FORMATS[".csv"](table), runs_as_csv(table)):
        assert [float(row["federation.cohort"]) for row in csv.DictReader(text.splitlines())] == [1.0, 0.1]


@pytest.mark.ci
def test_a_table_shows_the_rate_that_another_optimiser_brings(tiny):
    grid = {"training.optimizer": ["sgd", "adam"]}
    table = sweep(tiny(training={"optimizer": {"lr": 0.3}}), out="study", grid=grid).table()
    assert [row.labels for row in table.rows] == [["sgd", "0.3"], ["adam", "0.001"]]


@pytest.mark.ci
def test_studies_keep_the_labels_of_their_experiments(tiny, tmp_path):
    for label, steps in (("short", 1), ("first name", 2), ("long", 2)):
        sweep(tiny(experiment={"label": label}, training={"steps": steps}), out=f"runs/{steps}")
    assert [row.labels for row in table_of(read_runs([tmp_path / "runs"])).rows] == [["short"], ["long"]]


@pytest.mark.ci
def test_the_zero_f_of_an_earlier_rule_auto_splits_no_row(tiny, tmp_path):
    for seed in (0, 1):
        run(tiny(experiment={"seed": seed}, federation={"cohort": 12}, aggregation={"rule": "auto"}), f"runs/{seed}")
    environment, written = tmp_path / "runs/0/environment.json", tmp_path / "runs/0/experiment.toml"
    environment.write_text(
        json.dumps({k: v for k, v in json.loads(environment.read_text()).items() if k != "automatic"})
    )
    written.write_text(written.read_text().replace('f = "auto"', "f = 0"))
    assert len(table_of(read_runs([tmp_path / "runs"])).rows) == 1


@pytest.mark.ci
def test_the_parts_of_a_job_array_are_compared_as_their_study(tmp_path):
    (tmp_path / "study.toml").write_text(
        'data.clients = 4\nmodel.name = "logistic"\nfederation.rounds = 1\ntracking.report = false\n[sweep]\n'
        'metrics = ["loss"]\nselect.over = ["training.optimizer.lr"]\ngrid.training.optimizer.lr = [0.1, 1.0]\n'
    )
    for part in (1, 2):
        assert main(["sweep", "study.toml", "--part", f"{part}/2", "--out", f"parts/part-{part}"]) == 0
    assert main(["compare", "parts", "--out", "parts.csv"]) == 0
    assert (tmp_path / "parts.csv").read_text() == FORMATS[".csv"](sweep("study.toml", out="whole").table())


@pytest.mark.ci
def test_the_mean_of_the_last_evaluations_ignores_where_a_run_was_continued(tiny, tmp_path):
    alone = run(tiny(federation={"rounds": 5, "evaluate_every": 2}), "alone")
    expected = fmean(alone.records[round].metrics["loss"] for round in (1, 3, 4))
    resume(run(tiny(federation={"rounds": 3, "evaluate_every": 2}), "continued").folder, rounds=5)
    for name in ("alone", "continued"):
        table = table_of(read_runs([tmp_path / name]), ["last_3_loss"])
        assert table.rows[0].estimates["last_3_loss"].mean == pytest.approx(expected)
        assert table.lower_is_better("last_3_loss")
    with pytest.raises(SettingError, match="no run has 4 evaluations"):
        table_of(table.runs, ["last_4_loss"])


@pytest.mark.ci
def test_a_study_writes_the_mean_of_the_last_evaluations(tiny, tmp_path, monkeypatch):
    monkeypatch.undo()
    play_here(monkeypatch)
    study = sweep(tiny(), out=tmp_path / "study", grid={"training.steps": [1, 2]}, metrics=["last_2_accuracy"])
    mean = fmean(value for _, value in study.runs[0].points["accuracy"])
    assert f"{100 * mean:.2f}" in (study.folder / "paper.tex").read_text()
    assert study.curves()[0].mean.tolist() == [pytest.approx(mean)]
    with pytest.raises(SettingError, match="last_3_accuracy"):
        sweep(tiny(), out=tmp_path / "short", metrics=["last_3_accuracy"])
    assert not (tmp_path / "short").exists()


@pytest.mark.ci
def test_the_chosen_round_is_not_the_end_of_a_shorter_plan(tiny, tmp_path):
    attack = {"clients": 4, "attack": {"name": "sign_flip", "scale": 20.0}, "start": 2}
    short = tiny(federation={"evaluate_every": 5, "cohort": 12}, byzantine=attack)
    resume(run(short, "continued").folder, rounds=7)
    run(short.replace(federation={"rounds": 7}), "alone")
    continued, alone = (read_runs([tmp_path / name])[0] for name in ("continued", "alone"))
    assert continued.chosen("accuracy") == alone.chosen("accuracy")


@pytest.mark.ci
def test_runs_whose_other_samples_differ_are_no_repeats(tiny, tmp_path):
    for name in ("a", "b"):
        file = run(tiny(), f"runs/{name}").folder / "environment.json"
        environment = json.loads(file.read_text())
        environment["data"]["all_samples_sha256"] = name
        file.write_text(json.dumps(environment))
    assert [row.remark for row in table_of(read_runs([tmp_path / "runs"])).rows] == ["different data"]
