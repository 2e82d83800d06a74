"""A test loop may give its accuracy in per cent, and gets a warning if it ignores its loader."""

import csv
import re

import pytest
import torch

import fedgen
from fedgen.basics.notes import Topic
from fedgen.federation import Federation
from fedgen.server.screen.run_view import end_line
from fedgen.server.store.shown_run import ShownRun

X, Y = torch.rand(50, 1, 8, 8, generator=torch.Generator().manual_seed(0)), torch.arange(50) % 10


def accuracy_in(unit):
    def evaluate(model, loader, context):
        correct = sum(int((model(x).argmax(1) == y).sum()) for x, y in loader)
        return {"accuracy": unit * correct / len(loader.dataset)}

    return evaluate


@pytest.mark.ci
def test_per_cent_is_shown_like_a_fraction(tiny, tmp_path, capsys):
    def shown(unit):
        experiment = tiny(training={"evaluate": accuracy_in(unit)}, tracking={"report": True})
        result = fedgen.run(experiment, tmp_path / str(unit))
        texts = capsys.readouterr().err.splitlines()[-1], end_line(result), result.report.read_text()
        return result.metrics["accuracy"], [re.findall(r"\d+\.\d\d %", text) for text in texts]

    (fraction, expected), (per_cent, percentages) = shown(1), shown(100)
    assert per_cent == pytest.approx(100 * fraction)
    assert percentages == expected
    assert all(expected)


def rising(model, loader, context):
    return {"accuracy": 0.5 if not context.round else 40.0}


@pytest.mark.ci
def test_a_value_below_one_has_the_unit_of_its_run(tiny, run_in):
    run = ShownRun(run_in(tiny(training={"evaluate": rising})).folder)
    assert [value for _, value in run.points["accuracy"]] == pytest.approx([0.005, 0.4])
    assert run.result["initial_metrics"]["accuracy"] == pytest.approx(0.005)


@pytest.mark.parametrize(("unit", "expected"), [(1, set()), (100, {"accuracy"})])
def test_the_trial_finds_the_unit_of_a_small_accuracy(tiny, unit, expected):
    test_x = Federation(tiny()).dataset.test_x

    def evaluate(model, loader, context):  # one of the 360 test samples is correct
        correct = sum(int((x == test_x[120]).flatten(1).all(1).sum()) for x, _ in loader)
        return {"accuracy": unit * correct / len(loader.dataset)}

    assert Federation(tiny(training={"evaluate": evaluate})).units.in_per_cent == expected


def own_test_set(model, loader, context):
    return {"error": torch.nn.functional.cross_entropy(model(X), Y)}


def own_sets_by_split(model, loader, context):
    return {"error": torch.nn.functional.cross_entropy(model(X), Y if context.split == "test" else Y.flip(0))}


def constant(model, loader, context):
    return {"error": float(len(next(iter(loader))))}


@pytest.mark.ci
@pytest.mark.parametrize(
    ("evaluate", "data", "warns"),
    [
        (own_test_set, {}, True),
        (own_test_set, {"validation": 0.0, "client_test": 0.2}, True),
        (own_test_set, {"validation": 0.0}, False),
        (own_sets_by_split, {}, False),
        (constant, {}, False),
    ],
)
def test_ignoring_the_loader_warns_if_several_sets_have_one_score(tiny, run_in, evaluate, data, warns):
    result = run_in(tiny(data=data, training={"evaluate": evaluate}))
    assert (Topic.IGNORED_LOADER in [warning.topic for warning in result.warnings]) == warns


@pytest.mark.release
def test_a_table_has_one_unit_for_all_rows(tiny, tmp_path):
    grid = {"training.evaluate": [accuracy_in(1), accuracy_in(100)]}
    study = fedgen.sweep(tiny(), grid=grid, out=tmp_path / "study", progress=False)
    per_cent = max(fedgen.Result.open(run.folder).metrics["accuracy"] for run in study.runs)
    assert str(study).count(f"{per_cent:.2f}") == 2
    for metric in ("accuracy", "last_1_accuracy"):
        assert [row.estimates[metric].mean for row in study.table(metric).rows] == pytest.approx([per_cent] * 2)
    assert [curve.mean[-1] for curve in study.curves("accuracy")] == pytest.approx([per_cent] * 2)
    assert [run.metrics["accuracy"] for run in (*study.runs, *study.selected)] == pytest.approx([per_cent] * 4)
    with (tmp_path / "study" / "runs.csv").open() as file:
        assert [float(row["accuracy"]) for row in csv.DictReader(file)] == pytest.approx([per_cent] * 2)
