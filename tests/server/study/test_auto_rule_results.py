"""Every result says what the rule `auto` stood for, with its version and parameters."""

import json

import pytest
from messages import missing

import fedgen

MEANING = ("version 3", "voices", "radius = 2.0", "history", "threshold = 5.0", "f = 2", "beta = 0.9")
EVERYONE = {"rounds": 1, "cohort": 1.0}


@pytest.fixture(scope="module")
def result(tiny, tmp_path_factory):
    experiment = tiny(aggregation={"rule": "auto"}, federation=EVERYONE, tracking={"report": True})
    return fedgen.run(experiment, tmp_path_factory.mktemp("auto") / "run")


@pytest.mark.ci
def test_a_run_and_its_report_describe_the_auto_rule_also_after_a_resume(result):
    resumed = fedgen.resume(result.folder, rounds=2)
    assert resumed.auto_rule == result.auto_rule == fedgen.Result.open(result.folder).auto_rule
    assert not missing(result.auto_rule, *MEANING)
    assert json.loads((result.folder / "result.json").read_text())["auto_rule"] == result.auto_rule
    assert not missing((result.folder / "report.html").read_text(), "The rule auto is version 3")


@pytest.mark.ci
def test_an_export_describes_the_auto_rule(result, tmp_path):
    fedgen.export(result.folder, tmp_path / "model")
    assert json.loads((tmp_path / "model" / "card.json").read_text())["training"]["auto_rule"] == result.auto_rule
    assert not missing((tmp_path / "model" / "README.md").read_text(), *MEANING)


@pytest.mark.ci
def test_every_table_of_a_sweep_describes_the_auto_rule(tiny, tmp_path):
    rules = ["mean", "auto"]
    study = fedgen.sweep(tiny(federation=EVERYONE), grid={"aggregation.rule": rules}, out=tmp_path, runs_at_once=1)
    names = ("table.txt", "table.md", "table.csv", "runs.csv", "paper.tex", "compare.html")
    for text in (str(study), *((tmp_path / name).read_text() for name in names)):
        assert not missing(text, *MEANING)


@pytest.mark.release
def test_a_stress_test_describes_the_auto_rule(tiny, tmp_path):
    result = fedgen.stress(tiny(federation=EVERYONE), rules=["auto"], attacks=["none"], out=tmp_path, runs_at_once=1)
    for text in (str(result), *((tmp_path / name).read_text() for name in ("stress.html", "stress.json", "paper.tex"))):
        assert not missing(text, *MEANING)
