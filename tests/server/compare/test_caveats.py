"""Every table of a study has the same rows and caveats."""

import csv
import re
from dataclasses import replace

import pytest
from studies import SMALL, play_here, run_of

import fedgen
from fedgen.basics.notes import Topic
from fedgen.server.compare.page import render
from fedgen.server.compare.paper_table import as_paper_table
from fedgen.server.compare.runs import with_settings
from fedgen.server.compare.table import table_of
from fedgen.server.compare.table_formats import as_csv, as_text


def table_with(tables=None, **changes):
    """Return a table of three methods with two seeds, with changes to one run of the best method, c."""
    scores = {"a": 0.5, "b": 0.6, "c": 0.9}
    runs = [run_of(0.1, seed, score, method=method) for method, score in scores.items() for seed in (0, 1)]
    common = {"federation": {"rounds": 9}, **(tables or {})}
    runs = [replace(run, config=run.config | common, skipped=(False,) * 9) for run in runs]
    return table_of(with_settings([*runs[:-1], replace(runs[-1], **changes)]))


def rows_with(mark, paper):
    return [line.partition(" &")[0] for line in paper.splitlines() if mark in line]


@pytest.mark.parametrize(
    ("changes", "words", "best"),
    [
        ({"state": "failed"}, "failed", "b"),
        ({"metrics": {}, "broken": frozenset({"accuracy"})}, "without", "b"),
        ({"has_stop_event": True, "skipped": (False,) * 4}, "ended early", "c"),
        ({"warnings": (Topic.NO_EPSILON.warning("it has no epsilon; add noise"),)}, "it has no epsilon", "c"),
        ({"warnings": (Topic.DISARMED.warning("the attack did not act; check it"),)}, "the attack did not act", "c"),
        ({"warnings": (Topic.NO_EFFECT.warning("no defence; use it", ["aggregation.rule"]),)}, "no defence", "c"),
    ],
)
def test_a_caveat_is_in_every_format_and_marks_only_its_cell(changes, words, best, tmp_path):
    table = table_with(**changes)
    paper = as_paper_table(table)
    for text in (as_text(table), as_csv(table), render(tmp_path, "", table, ()), paper.partition("(a)")[2]):
        assert words in text
    assert rows_with(r"\textsuperscript{a}", paper) == ["c"]
    assert rows_with(r"\textbf", paper) == [best]


def test_advice_is_only_a_comment_in_a_paper():
    table = table_with(warnings=(Topic.SMALL_COHORT.warning("the cohort\nis small; raise it"),))
    paper = as_paper_table(table)
    assert "textsuperscript" not in paper
    assert [line[:32] for line in paper.splitlines() if "small;" in line] == ["% Warning: the cohort is small; "]
    assert "the cohort is small" in as_csv(table)


@pytest.mark.parametrize("attackers", [2, [3, 7]])
def test_the_caption_has_the_attackers_and_the_rounds_that_were_run_but_no_hash(attackers):
    tables = {"data": {"dataset": "object:data-22207df72a51", "clients": 10}, "byzantine": {"clients": attackers}}
    paper = as_paper_table(table_with(tables, has_stop_event=True, skipped=(False,) * 4))
    assert "Custom data set, 10 clients, 2 attackers, 4 to 9 rounds." in paper


def test_a_long_name_is_not_cut():
    name = "a method with a name that is far longer than any legend of a figure"
    runs = [run_of(0.1, 0, 0.5, method=method) for method in (name, "b")]
    assert f"{name} &" in as_paper_table(table_of(with_settings(runs)))


@pytest.mark.ci
def test_auto_keeps_its_name_and_the_frame_has_the_rows_of_the_csv_file(tmp_path, monkeypatch, empty_pdfs):
    pytest.importorskip("pandas")
    play_here(monkeypatch)
    experiment = fedgen.Experiment(**SMALL, byzantine={"clients": 1, "attack": "sign_flip"})
    grid = {"aggregation.rule": ["trimmed_mean", "auto"], "training.proximal": [0.0, 0.1]}
    study = fedgen.sweep(experiment, out=tmp_path, grid=grid, select={"over": ["training.proximal"]})
    assert re.findall(r"(?m)^(.*) & .*\d", (tmp_path / "paper.tex").read_text()) == ["trimmed mean", "auto"]
    frame = study.frame()
    rows = list(csv.DictReader((tmp_path / "runs.csv").read_text("utf-8-sig").splitlines()))
    assert set(frame) == set(rows[0])
    for column in ("aggregation.rule", "chosen", "method_name", "caveats"):
        assert list(frame[column]) == [row[column] for row in rows]
    assert sorted(frame["chosen"]) == ["no", "no", "yes", "yes"]
    assert frame["aggregation.wrappers"].nunique() == 2, "what auto adds keeps its column"
    assert "aggregation.wrappers" in (tmp_path / "table.csv").read_text("utf-8-sig").splitlines()[0]
    assert set(frame["method_name"]) == {"FedAvg", "FedProx"}


@pytest.mark.release
def test_a_stress_test_marks_early_stops(tiny, tmp_path, monkeypatch, empty_pdfs):
    play_here(monkeypatch)
    monkeypatch.setattr(fedgen.Study, "write", lambda study: None)  # plots take seconds
    federation = {"rounds": 4, "cohort": 12, "stop": {"on": "validation_loss", "patience": 1}}
    attack = {"name": "ipm", "epsilon": 100.0}
    result = fedgen.stress(tiny(federation=federation), rules=["krum"], attacks=[attack], out=tmp_path)
    paper = (tmp_path / "paper.tex").read_text()
    for text in (str(result), result.page.read_text(), paper.partition("bottomrule")[2]):
        assert "ended early" in text
    assert "worst case" in rows_with(r"\textsuperscript", paper)


@pytest.mark.parametrize(
    ("metric", "best", "is_assumed"),
    [("accuracy", "b", False), ("client_deviation_accuracy", "a", False), ("mine:misses", "b", True)],
)
def test_a_ranking_says_if_it_assumes_the_direction_of_its_metric(metric, best, is_assumed, tmp_path):
    scores = {"a": 0.1, "b": 0.2}
    runs = [
        replace(run_of(0.1, 0, 0.5, method=method), metrics={metric: score}, directions={"accuracy": False})
        for method, score in scores.items()
    ]
    table = table_of(with_settings(runs), [metric])
    paper = as_paper_table(table)
    assert rows_with(r"\textbf", paper) == [best]
    for text in (as_text(table), render(tmp_path, "", table, ()), paper):
        assert ("assume" in text) == is_assumed
