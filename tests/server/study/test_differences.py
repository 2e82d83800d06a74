"""A study shows what the rounds have logged, and tests its rows against a reference."""

import csv
from statistics import fmean

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from scipy import stats

import fedgen
from fedgen.errors import SettingError
from fedgen.server.cli import main
from fedgen.server.compare.significance.paired_tests import holm

pytestmark = pytest.mark.ci

METRICS = ["accuracy", "exclusion_recall", "threshold", "aggregate_seconds"]


def halving(updates, round):
    """Report a number in every second round."""
    return updates.median(0).values / 2, {"threshold": round} if round % 2 == 0 else {}


GRID = {"aggregation.rule": ["mean", "multi_krum", halving], "byzantine.attack": ["sign_flip", "gaussian"]}


@pytest.fixture(scope="module")
def sweep(tiny, tmp_path_factory):
    folder = tmp_path_factory.mktemp("differences") / "study"
    experiment = tiny(data={"clients": 8}, federation={"rounds": 3, "cohort": 1.0}, byzantine={"clients": 2})

    def run(out=folder, grid=GRID, seeds=2, **options):
        return fedgen.sweep(experiment, out=out, grid=grid, seeds=seeds, metrics=METRICS, runs_at_once=1, **options)

    return run


@pytest.fixture(scope="module")
def study(sweep):
    """The reference is added to a finished study, which must not train anything again."""
    before = {file: file.stat().st_mtime_ns for file in sweep().folder.glob("runs/*/metrics.jsonl")}
    study = sweep(reference="mean")
    assert {file: file.stat().st_mtime_ns for file in study.folder.glob("runs/*/metrics.jsonl")} == before
    return study


def accuracies(row):
    return [run.metrics["accuracy"] for run in sorted(row.runs, key=lambda run: run.seed)]


def test_differences_are_those_of_scipy_under_each_attack(study):
    differences = fedgen.Study.open(study.folder).differences("accuracy")
    assert len(differences) == 4
    for difference in differences:
        assert difference.reference.settings["byzantine.attack"] == difference.settings["byzantine.attack"]
        own, reference = accuracies(difference.row), accuracies(difference.reference)
        test = stats.ttest_rel(own, reference)
        assert difference.mean == pytest.approx(fmean(own) - fmean(reference))
        assert (difference.low, difference.high) == pytest.approx(test.confidence_interval(0.95))
        assert difference.p == pytest.approx(test.pvalue)

        smaller, larger = sorted(each.p for each in differences if each.reference == difference.reference)
        expected = 2 * smaller if difference.p == smaller else max(2 * smaller, larger)
        assert difference.adjusted_p == pytest.approx(min(expected, 1))


@given(st.lists(st.floats(0, 1, allow_subnormal=False), max_size=8), st.sampled_from([0.01, 0.05, 0.5]))
def test_holm_rejects_what_the_sequential_procedure_rejects(p_values, level):
    rejected = []
    for rank, p in enumerate(sorted(p_values)):
        if (len(p_values) - rank) * p > level:
            break
        rejected.append(p)
    assert sorted(p for p, adjusted in zip(p_values, holm(p_values), strict=True) if adjusted <= level) == rejected


def test_the_printed_table_and_the_paper_show_the_differences_and_name_the_test(study):
    first = study.differences()[0]
    for text in (str(study), (study.folder / "paper.tex").read_text()):
        assert f"{abs(100 * first.mean):.2f}" in text
        assert "p (Holm)" in text
        assert "two-sided paired t-test" in text


def test_a_table_has_the_mean_over_the_rounds_in_which_a_number_is_defined(study):
    with (study.folder / "runs.csv").open(encoding="utf-8-sig") as file:
        rows = list(csv.DictReader(file))
    assert sorted({row["threshold"] for row in rows}) == ["", "1.0"]  # of the rounds 0 and 2
    assert all(float(row["aggregate_seconds"]) > 0 for row in rows)

    text = str(study)
    assert "The mean over the rounds in which it is defined" in text
    assert "A dash means" in text
    assert "shared the machine" not in text


def test_logged_numbers_have_curves(study):
    run = next(run for run in study.runs if "exclusion_recall" in run.logged)
    assert len(study.curves("exclusion_recall")) == 2
    assert list(run.logged["exclusion_recall"]) == fedgen.Result.open(run.folder).history["exclusion_recall"].tolist()


def test_only_numbers_with_a_known_direction_are_ranked(study):
    table = study.table()
    assert [table.is_ranked(metric) for metric in METRICS] == [True, True, False, True]
    assert "Rankings assume" not in str(study)


def test_compare_takes_a_reference_and_logged_numbers(study, tmp_path, capsys):
    options = [
        "--reference",
        "Multi-Krum",
        "--metric",
        "accuracy",
        "--metric",
        "honest_cosine",
        "--out",
        str(tmp_path / "out"),
    ]
    assert main(["compare", str(study.folder), *options]) == 0
    printed = " ".join("".join(capsys.readouterr()).split())
    assert "from Multi-Krum" in printed
    assert "honest cosine" in printed


def test_one_seed_gives_a_difference_but_no_test(sweep, tmp_path):
    grid = {"aggregation.rule": ["multi_krum", halving], "byzantine.attack": ["sign_flip"]}
    study = sweep(tmp_path / "study", grid, seeds=1, reference=halving)
    (difference,) = study.differences()
    assert np.isfinite(difference.mean)
    assert np.isnan([difference.low, difference.p, difference.adjusted_p]).all()
    assert "Nothing can be tested" in str(study)


def test_an_unknown_reference_is_refused_before_any_run(sweep, tmp_path):
    with pytest.raises(SettingError, match="reference 'multikrum' is no label or swept value"):
        sweep(tmp_path / "study", reference="multikrum")
    assert not list(tmp_path.glob("study/runs/*"))


def test_a_reference_that_is_a_bare_number_is_named_with_its_setting(tiny, tmp_path):
    grid = {"training.optimizer.lr": [0.1, 0.5]}
    study = fedgen.sweep(tiny(), out=tmp_path / "study", grid=grid, reference=0.1, runs_at_once=1)
    assert "in accuracy from learning rate 0.1" in str(study)
