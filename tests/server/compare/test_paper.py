"""What a study writes for a paper: names, a table with a caption, pictures as wide as a column; and later rounds."""

import json
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from compared_runs import run_of
from labelled_runs import run_of as attacked_run
from messages import missing
from scipy.stats import t as student
from scipy.stats import ttest_rel
from studies import play_here
from studies import run_of as chosen_run

from fedgen import Study, sweep
from fedgen.server.cli import main
from fedgen.server.compare.labels import value_name
from fedgen.server.compare.paper_table import as_paper_table
from fedgen.server.compare.plots.figures import figures
from fedgen.server.compare.plots.scales import Sides
from fedgen.server.compare.runs import with_settings
from fedgen.server.compare.selection.choose import choice_of
from fedgen.server.compare.table import table_of
from fedgen.server.drawing.canvas import COLOURS
from fedgen.settings.experiment import Experiment

SMALL = Experiment(
    data={"clients": 6, "partition": "iid"}, model={"name": "logistic"}, training={"steps": 2},
    federation={"rounds": 3, "cohort": 4},
)  # fmt: skip
ALPHA = "data.partition.alpha"
CASES = {
    "experiment.label": ["FedAvg", "Prox & co_1", "SCAFFOLD"],
    "training.method": ["sgd", "sgd", "scaffold"],
    "training.proximal": [0.0, 5.0, 0.0],
}


@pytest.fixture(autouse=True, scope="module")
def _here() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        play_here(patch)
        yield


@pytest.fixture(scope="module")
def first(_here: None, tmp_path_factory: pytest.TempPathFactory) -> Study:
    return study(tmp_path_factory.mktemp("paper") / "study")


def study(
    folder: Path,
    rounds: int = 3,
    seeds: int = 2,
    cases: dict[str, list[object]] = CASES,
    alphas: tuple[float, ...] = (0.1, 100.0),
) -> Study:
    experiment = SMALL.replace(federation={"rounds": rounds}, data={"partition": "dirichlet"})
    return sweep(experiment, out=folder, grid={ALPHA: [*alphas]}, zip=cases, seeds=seeds)


@pytest.mark.release
def test_labels_stand_for_their_settings_and_the_best_of_each_condition_is_bold(first: Study) -> None:
    table = first.table()
    assert [*table.names.values()] == ["label", "alpha"]
    text = (first.folder / "paper.tex").read_text()
    assert r"\caption{Accuracy (\%), mean and standard deviation over 2 seeds. Data set digits, " in text
    assert " digits, model logistic regression, 6 clients, 3 rounds. The best" in text
    lines = [line for line in text.splitlines() if line.startswith(("0.1 &", "100 &"))]
    assert len(lines) == 2
    assert r"Dirichlet $\alpha$ & FedAvg & Prox \& co\_1 & SCAFFOLD \\" in text
    for line, alpha in zip(lines, ("0.1", "100"), strict=True):
        means = [row.estimates["accuracy"].mean for row in table.rows if alpha in row.labels]
        bold = re.findall(r"\\textbf\{([\d.]+)", line)
        assert {*bold} == {f"{100 * max(means):.2f}"}


@pytest.mark.parametrize("seeds", [2, 3, 10])
@pytest.mark.parametrize("p_value", [0.049, 0.051])
def test_the_dagger_appears_at_the_significance_level(p_value, seeds):
    noise = np.linspace(-0.01, 0.01, seeds)
    gap = student.isf(p_value / 2, seeds - 1) * noise.std(ddof=1) / np.sqrt(seeds)
    values = {"sgd": np.linspace(0.5, 0.3, seeds), "scaffold": np.linspace(0.5, 0.3, seeds) + gap + noise}
    assert ttest_rel(*values.values()).pvalue == pytest.approx(p_value)
    runs = [run_of(1.0, name, seed, [value]) for name, each in values.items() for seed, value in enumerate(each)]
    (line,) = [line for line in as_paper_table(table_of(with_settings(runs))).splitlines() if line.startswith("FedAvg")]
    assert ("dagger" in line) == (p_value > 0.05)


def test_a_dagger_marks_values_that_the_paired_test_of_scipy_cannot_distinguish_from_the_best() -> None:
    draws = np.random.default_rng(0)
    outcomes = set()
    for gap in (0.0, 0.01, 0.02, 0.05, 0.1):
        common = draws.normal(0.5, 0.1, 5)  # good and bad seeds, which a test without pairs would drown in
        values = {"sgd": common, "scaffold": common + gap + draws.normal(0, 0.02, 5)}
        runs = [run_of(1.0, name, seed, [value]) for name, each in values.items() for seed, value in enumerate(each)]
        (line,) = [
            line
            for line in as_paper_table(table_of(with_settings(runs))).splitlines()
            if line.startswith(("FedAvg", "SCAFFOLD")) and "textbf" not in line
        ]
        unclear = bool(ttest_rel(*values.values()).pvalue >= 0.05)
        assert ("dagger" in line) is unclear
        outcomes.add(unclear)
    assert outcomes == {True, False}
    assert "could not be tested" not in as_paper_table(table_of(with_settings(runs)))
    one_seed = [run for run in runs if run.seed == 0]
    assert "Significance could not be tested" in as_paper_table(table_of(with_settings(one_seed)))


@pytest.mark.release
def test_changed_labels_rerun_nothing(first: Study) -> None:
    runs = {run.folder for run in first.runs}
    again = study(first.folder, cases={**CASES, "experiment.label": ["a", "b", "c"]})
    assert {run.folder for run in again.runs} == runs
    assert {label for row in again.table().rows for label in row.labels} == {"0.1", "100", "a", "b", "c"}


@pytest.mark.ci
def test_figures_are_as_wide_as_a_column_with_fonts_that_journals_accept(first: Study) -> None:
    found = {path.stem: path for path in (first.folder / "figures").glob("*.pdf")}
    assert found.keys() == {"accuracy-map-1", "accuracy-curves-1-alpha-0.1", "accuracy-curves-2-alpha-100"}
    for path in found.values():
        pdf = path.read_bytes()
        assert re.search(rb"/MediaBox \[ 0 0 240 ", pdf)
        assert b"/Type3" not in pdf
        assert b"/CIDFontType2" in pdf
        svg = path.with_suffix(".svg").read_text()
        assert 'width="240pt"' in svg
        assert not {COLOURS["paper"], COLOURS["muted"]} & {*re.findall(r"#\w{6}", svg)}  # no background, black words


@pytest.mark.release
def test_an_extended_study_equals_one_that_began_with_all_rounds(tmp_path: Path) -> None:
    """Also where some runs had their last rounds in an earlier command than others."""
    one = {"alphas": (1.0,)}
    study(tmp_path / "grown", **one)
    study(tmp_path / "grown", rounds=4, seeds=1, **one)
    grown, whole = (study(tmp_path / name, rounds=6, **one) for name in ("grown", "whole"))
    hashes = [
        sorted(json.loads((run.folder / "result.json").read_text())["sha256"] for run in each.runs)
        for each in (grown, whole)
    ]
    assert hashes[0] == hashes[1]
    assert len(hashes[0]) == 6
    assert (grown.folder / "table.csv").read_text() == (whole.folder / "table.csv").read_text()


def test_methods_have_their_published_names() -> None:
    names = [value_name("training.method", name, {}) for name in ("sgd", "scaffold", "mine:FedCM")]
    assert names == ["FedAvg", "SCAFFOLD", "FedCM"]
    assert value_name("training.method", "sgd", {"training": {"proximal": 0.1}}) == "FedProx"
    assert value_name("training.method", "sgd", {"federation": {"mode": "gossip"}}) == "local SGD"


@pytest.mark.release
def test_tables_show_only_the_runs_of_the_current_sweep(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Earlier runs are in no table or picture, but on the page, and one line says how to see them."""
    cases = {name: [values[0], values[2]] for name, values in CASES.items()}
    study(tmp_path / "study", seeds=1, alphas=(1.0,))
    less = study(tmp_path / "study", seeds=1, alphas=(1.0,), cases=cases)
    plain = study(tmp_path / "plain", seeds=1, alphas=(1.0,), cases=cases)
    assert (len(less.runs), len(plain.runs)) == (3, 2)
    for name in ("paper.tex", "table.csv", "table.tex", "runs.csv", "figures/accuracy-curves-1.svg"):
        assert (less.folder / name).read_text() == (plain.folder / name).read_text(), name
    assert "Prox &amp; co_1" in less.page.read_text()
    assert not missing(str(less), "1 run of earlier commands", f"`fedgen compare {less.folder}/runs`")
    assert main(["compare", str(less.folder)]) == main(["compare", str(less.folder / "runs")]) == 0
    assert capsys.readouterr().out.count("Prox & co_1") == 1
    again = study(tmp_path / "study", seeds=1, alphas=(1.0,))
    assert len(again.table().rows) == 3


def test_a_caption_says_what_was_chosen_and_a_comment_what_was_not_compared() -> None:
    runs = [chosen_run(rate, seed, 0.5, method=method) for rate in (0.1, 0.2) for seed in (0, 1) for method in "ab"]
    table = table_of(choice_of(with_settings(runs[:-1]), "validation_accuracy", ["training.lr"]))
    above, _, below = as_paper_table(table).partition(r"\begin{table}")
    assert "Learning rate chosen from 0.1, 0.2 by validation accuracy" in below
    assert not missing(above, "% b:", "seed 0 alone", "learning rate 0.2", "seed 1")
    assert "compared by" not in below


@pytest.mark.ci
def test_rules_are_compared_under_each_attack_and_the_worst_of_them() -> None:
    """clients and f change together: they are one condition, and on an axis with another setting no cell is empty."""
    runs = [
        attacked_run(
            10 * place + 7 * (rule == "multi_krum") * (attack == "ipm") + f,
            {"method": "sgd"},
            aggregation={"rule": rule, "f": f},
            byzantine={"attack": attack, "clients": f},
        )
        for rule in ("median", "multi_krum")
        for place, attack in enumerate(["ipm", "alie", "sign_flip"])
        for f in (2, 4)
    ]
    table = table_of(with_settings(runs), ["accuracy"])
    lines = as_paper_table(table).splitlines()
    assert r"rule & IPM & ALIE & sign flip & worst \\" in lines
    first = lines.index(r"\multicolumn{5}{l}{\emph{f 2}} \\")
    assert lines[first + 1 : first + 5] == [
        r"median & 2.00 & \textbf{12.00} & \textbf{22.00} & 2.00 \\",
        r"Multi-Krum & \textbf{9.00} & \textbf{12.00} & \textbf{22.00} & \textbf{9.00} \\",
        r"\midrule",
        r"\multicolumn{5}{l}{\emph{f 4}} \\",
    ]
    sides = Sides(("aggregation.rule",), ("byzantine.attack", "aggregation.f"))
    wide = as_paper_table(table, sides=sides)
    assert r"rule & IPM, f 2 & IPM, f 4 & ALIE, f 2 & ALIE, f 4 & sign flip, f 2 & sign flip, f 4 & worst \\" in wide
    assert r"\multicolumn{7}{c}{attack, f}" in wide
    assert "& - " not in wide


def test_settings_that_follow_from_rows_and_columns_do_not_split_the_table() -> None:
    """The baseline trains longer on one data set, and the size of the images goes with their folder."""
    cats = {"dataset": {"name": "images", "path": "cats", "size": 32}, "partition": "iid"}
    dogs = {"dataset": {"name": "images", "path": "dogs", "size": 64}, "partition": "domains"}
    cases = [("ours", cats, 1), ("ours", dogs, 1), ("baseline", cats, 1), ("baseline", dogs, 5)]
    runs = [
        attacked_run(place, {"method": "sgd", "epochs": epochs}, experiment={"label": label}, data=data)
        for place, (label, data, epochs) in enumerate(cases)
    ]
    table, sides = table_of(with_settings(runs)), Sides(("experiment.label",), ("data.dataset", "data.partition"))
    lines = as_paper_table(table, sides=sides).splitlines()
    body = lines[lines.index(r"\midrule") - 1 : lines.index(r"\bottomrule")]
    assert body[0] == r" & cats, IID & dogs, domains \\"
    assert [line.partition(" & ")[0] for line in body[2:]] == ["ours", "baseline"]
    assert [picture.name for picture in figures(table, [], sides) if "-map-" in picture.name] == ["accuracy-map-1"]


def test_a_table_wider_than_one_column_spans_both_columns() -> None:
    """In a paper of one column, `table*` is the same as `table`."""
    for attacks, environment in ((["ipm"], "table"), (["ipm", "alie", "sign_flip", "min_max"], "table*")):
        runs = [
            attacked_run(
                place + seed, {"method": "sgd"}, seed, aggregation={"rule": rule}, byzantine={"attack": attack}
            )
            for place, attack in enumerate(attacks)
            for rule in ("median", "multi_krum")
            for seed in (0, 1)
        ]
        lines = as_paper_table(table_of(with_settings(runs), ["accuracy"])).splitlines()
        assert (lines[0], lines[-1]) == (rf"\begin{{{environment}}}[t]", rf"\end{{{environment}}}")


def test_methods_are_named_without_the_key_that_distinguishes_fedprox_from_fedavg() -> None:
    pairs = (("sgd", 0.0), ("sgd", 0.1), ("scaffold", 0.0))
    runs = [attacked_run(place, {"method": name, "proximal": mu}) for place, (name, mu) in enumerate(pairs)]
    together = as_paper_table(table_of(with_settings(runs)), axes=[("training.method", "training.proximal")])
    assert [line.partition(" & ")[0] for line in together.splitlines()[9:12]] == ["FedAvg", "FedProx", "SCAFFOLD"]
    apart = as_paper_table(table_of(with_settings([*runs, attacked_run(3, {"method": "scaffold", "proximal": 0.1})])))
    assert r"method & 0 & 0.1 \\" in apart
    assert re.findall(r"^(?!method)[\w ]+(?= & .*\d\.)", apart, re.MULTILINE) == ["local SGD", "SCAFFOLD"], (
        "not FedAvg, as one is FedProx"
    )


def test_method_rows_have_published_names_with_their_changed_parameters() -> None:
    """Whatever makes them: the method, its wrappers, or a proximal term."""
    whole = {"target": 100, "rank": 32, "upload": "packed", "start": "ridge"}  # as runs store them
    ggeur = {"method": "sgd", "proximal": 0.0, "wrappers": [{"name": "ggeur", **whole}]}
    methods = {
        "FedAvg": {"method": "sgd", "proximal": 0.0, "wrappers": []},
        "FedProx": {"method": "sgd", "proximal": 0.1, "wrappers": []},
        "GGEUR variant (start ridge)": ggeur,
        "GGEUR variant (start ridge, target 50)": {**ggeur, "wrappers": [{"name": "ggeur", **whole, "target": 50}]},
        "SCAFFOLD + worker momentum": {
            "method": "scaffold", "proximal": 0.0, "wrappers": [{"name": "worker_momentum", "beta": 0.9}]
        },
        "SCAFFOLD": {"method": "scaffold", "proximal": 0.0, "wrappers": []},
    }  # fmt: skip
    runs = [
        attacked_run(10 * place + f, method, aggregation={"f": f})
        for place, method in enumerate(methods.values())
        for f in (1, 2)
    ]
    table = table_of(with_settings(runs))
    sides = Sides(rows=("training.method",))
    rows = re.findall(r"^(.+?) & [^&]*\d\.", as_paper_table(table, sides=sides), re.MULTILINE)
    assert {*rows} == methods.keys()
    for picture in figures(table, [], sides):
        if "-curves-" in picture.name:
            assert all(f">{name}</text>" in picture.svg for name in methods)


def test_a_smaller_distance_to_the_honest_mean_is_better() -> None:
    runs = [
        replace(attacked_run(place, {"method": "sgd"}, aggregation={"rule": rule}), metrics={"honest_distance": value})
        for place, (rule, value) in enumerate({"krum": 1.5, "median": 0.25}.items())
    ]
    text = as_paper_table(table_of(with_settings(runs), ["honest_distance"]))
    assert re.findall(r"^(.*) & .*textbf", text, re.MULTILINE) == ["median"]
