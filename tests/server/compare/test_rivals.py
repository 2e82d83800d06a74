"""Which cells of a table compete, and what its caption says about the settings and results that it does not show."""

import re
from dataclasses import replace
from itertools import product

import pytest
from labelled_runs import run_of

from fedgen import sweep
from fedgen.server.cli import main
from fedgen.server.compare.paper_table import as_paper_table
from fedgen.server.compare.plots.figures import figures
from fedgen.server.compare.plots.scales import Sides
from fedgen.server.compare.reading import _merge_repeats, read_runs
from fedgen.server.compare.runs import with_settings
from fedgen.server.compare.selection.choose import choice_of
from fedgen.server.compare.table import table_of
from fedgen.server.compare.table_notes import remarks
from fedgen.server.store.stored_run import Index

RULE, ATTACK, OPTIMIZER, RATE = "aggregation.rule", "byzantine.attack", "training.optimizer", "training.optimizer.lr"


def table_of_cases(cases, metrics=("accuracy",)):
    """Each case is the tables of a run, whose accuracy in per cent is its position."""
    runs = [run_of(place, **{"training": {}, **case}) for place, case in enumerate(cases)]
    return table_of(with_settings(runs), metrics)


def body_of(text):
    body = text.partition("\\midrule\n")[2].partition("\\bottomrule")[0]
    return [line.removesuffix(r" \\") for line in body.splitlines()]


def sgd(lr, name="sgd"):
    return {"optimizer": {"name": name, "lr": lr}}


@pytest.mark.parametrize("axes", [[(RULE,), (ATTACK,)], []], ids=["study", "single runs"])
@pytest.mark.parametrize(
    ("rates", "sentence"),
    [
        ([0.1, 0.1, 0.1, 0.1, 0.3, 0.3], "0.3 for Krum; otherwise 0.1."),
        ([0.1, 0.1, 0.2, 0.2, 0.3, 0.3], "0.2 for median; 0.3 for Krum; otherwise 0.1."),
        ([0.1, 0.1, 0.1, 0.1, 0.1, 0.3], "0.3 for Krum with ALIE; otherwise 0.1."),
    ],
)
def test_a_rule_with_its_own_rate_competes_with_the_others(rates, sentence, axes):
    table = table_of_cases(
        {"training": sgd(lr), "aggregation": {"rule": rule}, "byzantine": {"attack": attack}}
        for lr, (rule, attack) in zip(rates, product(["mean", "median", "krum"], ["ipm", "alie"]), strict=True)
    )
    text = as_paper_table(table, axes)
    assert body_of(text) == [
        "mean & 0.00 & 1.00 & 0.00",
        "median & 2.00 & 3.00 & 2.00",
        r"Krum & \textbf{4.00} & \textbf{5.00} & \textbf{4.00}",
    ]
    assert f"Learning rate: {sentence}" in text
    assert len(figures(table, axes)) == 2  # one heat map, and the curves with a panel for each attack


def test_a_swept_rate_remains_a_condition():
    cases = product(["mean", "krum"], [0.1, 0.3])
    table = table_of_cases({"training": sgd(lr), "aggregation": {"rule": rule}} for rule, lr in cases)
    assert as_paper_table(table, [(RULE,), (RATE,)]).count(r"\textbf") == 2


def test_an_ablation_has_one_best_cell_in_each_group():
    table = table_of_cases(
        {"aggregation": {"rule": {"name": "mine:rule", "clip": clip, "halve": halve}}, "data": {"clients": clients}}
        for clients, clip, halve in product([5, 10], [True, False], [True, False])
    )
    text = as_paper_table(table, sides=Sides((f"{RULE}.clip",), (f"{RULE}.halve",)))
    assert re.findall(r"textbf\{(.*?)\}", text) == ["3.00", "7.00"]


@pytest.mark.parametrize(
    ("axes", "sides", "shape"),
    [
        ([(OPTIMIZER,), (RATE,)], Sides(), (3, 2)),
        ([(RATE,), (OPTIMIZER,)], Sides(), (3, 2)),
        ([(OPTIMIZER,), (RATE,)], Sides(rows=(OPTIMIZER,)), (2, 3)),
        ([], Sides((OPTIMIZER,), (RATE,)), (2, 3)),
        ([], Sides((RATE,), (OPTIMIZER,)), (3, 2)),
    ],
)
def test_a_component_by_its_parameter_is_a_full_grid(axes, sides, shape):
    table = table_of_cases({"training": sgd(lr, name)} for name, lr in product(["sgd", "adam"], [0.01, 0.1, 1.0]))
    text = as_paper_table(table, axes, sides)
    lines = body_of(text)
    assert {(len(lines), line.count("&")) for line in lines} in ({shape}, {shape[::-1]} if sides == Sides() else None)
    assert "& -" not in text
    assert "The best values for each " in text
    assert "accuracy-map-1" in [chart.name for chart in figures(table, axes, sides)]


@pytest.mark.parametrize("metric", ["consensus_distance", "last_2_consensus_distance"])
def test_the_smallest_consensus_distance_is_the_best(metric):
    runs = [
        replace(
            run_of(0, {}, gossip={"topology": name}, federation={"mode": "gossip"}),
            metrics={"consensus_distance": value},
            points={"consensus_distance": [(0, value), (1, value)]},
            evaluations=(0, 1),
        )
        for name, value in (("ring", 2.0), ("complete", 0.5))
    ]
    text = as_paper_table(table_of(with_settings(runs), [metric]))
    assert [float(value) for value in re.findall(r"textbf\{(.*?)\}", text)] == [0.5]
    assert "lower_is_better" not in text.replace("\\", "")


@pytest.mark.parametrize(
    ("modes", "byzantine", "is_told"),
    [
        (["star", "gossip"], {}, True),
        (["star", "gossip"], {"acts_on": "update"}, False),
        (["star", "gossip"], {"clients": 0}, False),
        (["gossip", "gossip"], {}, False),
    ],
)
def test_a_caption_with_both_modes_says_that_gossip_attacks_whole_models(modes, byzantine, is_told):
    attacked = {"attack": "ipm", "clients": 2, **byzantine}
    table = table_of_cases(
        {"training": sgd(lr), "federation": {"mode": mode}, "byzantine": attacked}
        for lr, mode in zip([0.1, 0.2], modes, strict=True)
    )
    assert ("whole models" in as_paper_table(table)) == ("whole models" in " ".join(remarks(table))) == is_told


@pytest.mark.parametrize(
    ("change", "told"),
    [
        ({"metrics": {"accuracy": 0.36, "loss": 1.0}}, "accuracy 36.00 % instead of 32.00 %"),
        ({"metrics": {"accuracy": 0.32, "loss": 2.0}}, "loss 2 instead of 1"),
        ({"metrics": {"loss": 1.0}, "broken": frozenset({"accuracy"})}, "instead of 32.00 %"),
        ({"state": "failed"}, "it failed"),
        ({"state": "killed", "metrics": {"accuracy": 0.1}}, ""),
        ({}, ""),
    ],
)
def test_a_repeat_with_another_result_is_shown(change, told):
    run = replace(run_of(0, {}), metrics={"accuracy": 0.32, "loss": 1.0})
    equal, other = (replace(run, folder=run.folder / name) for name in ("equal", "other"))
    table = table_of(_merge_repeats([equal, replace(other, **change), run]))
    notes = [remark for remark in remarks(table) if "another result" in remark]
    assert [str(other.folder) in note and told in note for note in notes] == [True] * bool(told)
    assert ("another result" in as_paper_table(table)) == bool(told)


@pytest.mark.release
def test_a_parameter_that_only_some_components_have_can_be_a_side(tiny, tmp_path):
    graphs = product(["k_regular", "small_world"], [2, 4])
    cases = [{"gossip.topology": "ring"}, *({"gossip.topology": a, "gossip.topology.degree": b} for a, b in graphs)]
    experiment = tiny(data={"clients": 6}, federation={"mode": "gossip"})
    study = sweep(experiment, list=cases, rows="topology", columns="degree", out=tmp_path / "study", runs_at_once=1)
    lines = body_of((study.folder / "paper.tex").read_text())
    assert [(line.count("&"), line.count("& -")) for line in lines] == [(3, 2), (3, 1), (3, 1)]
    assert list(study.folder.glob("figures/accuracy-map-*"))
    single_runs = map(str, (study.folder / "runs").iterdir())
    main(["compare", *single_runs, "--rows", "degree", "--columns", "topology", "--out", str(tmp_path / "own.html")])
    assert (tmp_path / "own.html").exists()


@pytest.mark.parametrize("is_swept", [False, True])
def test_a_revision_is_shown_if_it_was_swept(is_swept, tmp_path):
    key = "data.dataset.revision"
    points = {name: {"data.dataset.name": f"owner/{name}", key: name * 40} for name in "ab"}
    axis = ("data.dataset.name", key) if is_swept else ("data.dataset.name",)
    Index(folder=tmp_path, name="study", base=points["a"], axes=(axis,), runs=points, unlike=points).write()
    assert [key in run.settings for run in read_runs([tmp_path])] == [is_swept] * 2


def test_failed_candidates_of_one_seed_are_not_counted_as_seeds():
    rules = {"mean": "completed", "krum": "failed"}
    runs = [
        replace(run_of(place, sgd(lr), aggregation={"rule": rule}), state=rules[rule])
        for place, (rule, lr) in enumerate(product(rules, [0.1, 0.3]))
    ]
    runs = [replace(run, metrics={}) if run.state == "failed" else run for run in runs]
    assert "2 seeds" not in as_paper_table(table_of(choice_of(with_settings(runs), "validation_accuracy", [RATE])))
