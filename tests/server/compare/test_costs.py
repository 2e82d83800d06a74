"""Metrics against bytes and simulated time, and the cost of a target, in comparisons and reports."""

import csv
from collections.abc import Callable
from pathlib import Path
from statistics import fmean

import pytest
from messages import missing

from fedgen import Experiment, Result, run
from fedgen.server.cli import main
from fedgen.server.compare.plots.metric_curves import curve_of
from fedgen.server.compare.reading import read_runs

Runs = tuple[Path, dict[str, list[Result]]]


@pytest.fixture(scope="module")
def runs(tiny: Callable[..., Experiment], tmp_path_factory: pytest.TempPathFactory) -> Runs:
    """Two seeds each of a dense run with a clock, and of a slow compressed one without."""
    folder = tmp_path_factory.mktemp("costs")
    base = tiny(federation={"rounds": 12, "evaluate_every": 2}, training={"steps": 4, "optimizer": {"lr": 0.5}})
    experiments = {
        "dense": base.replace(virtual_time={"step_s": "exponential"}),
        "sparse": base.replace(training={"compression": {"name": "random_k", "fraction": 0.002}}),
    }
    return folder, {
        name: [
            run(each.replace(experiment={"seed": seed, "label": name}), folder / f"{name}-{seed}") for seed in (0, 1)
        ]
        for name, each in experiments.items()
    }


@pytest.mark.release
def test_compare_tabulates_the_cost_of_a_target(runs: Runs, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder, results = runs
    assert main(["compare", str(folder), "--target", "0.7", "--out", str(tmp_path)]) == 0
    dense, sparse = csv.DictReader((tmp_path / "table.csv").read_text().splitlines())
    first = [
        next(each for each in result.records if (each.metrics.get("accuracy") or 0) >= 0.7)
        for result in results["dense"]
    ]
    rounds = fmean(record.round + 1 for record in first)
    assert {name: float(value) for name, value in dense.items() if name.endswith("_to_target")} == pytest.approx(
        {
            "rounds_to_target": rounds,
            "updates_to_target": 4 * rounds,
            "upload_MB_to_target": 4 * 2600 * rounds / 1e6,
            "total_MB_to_target": 8 * 2600 * rounds / 1e6,
            "simulated_seconds_to_target": fmean(record.simulated_s or 0 for record in first),
        }
    )
    assert (sparse["rounds_to_target"], sparse["remark"]) == ("", "2 missed the target")
    assert "test accuracy of at least 70.00 %" in capsys.readouterr().err
    assert not missing((tmp_path / "paper.tex").read_text(), "target", "at least 70.00")
    drawn = {path.stem.partition("-curves")[0] for path in (tmp_path / "figures").glob("*curves*.pdf")}
    assert drawn == {"accuracy", "accuracy-by-upload", "accuracy-by-bytes", "accuracy-by-time"}


@pytest.mark.ci
def test_a_curve_has_the_mean_cost_of_its_seeds(runs: Runs) -> None:
    folder, results = runs
    curve = curve_of(read_runs([folder / "dense-0", folder / "dense-1"]), "loss")
    assert curve is not None
    seconds = [
        fmean(result.records[round].simulated_s or 0 for result in results["dense"]) for round in range(1, 12, 2)
    ]
    assert curve.costs["time"].tolist() == pytest.approx(seconds)


@pytest.mark.ci
def test_a_report_draws_any_metric_against_a_cost(runs: Runs) -> None:
    folder = runs[0] / "dense-0"
    assert main(["report", str(folder)]) == 0
    assert "Accuracy by simulated time (s)" in (folder / "report.html").read_text()
    assert main(["report", str(folder), "--metric", "loss", "--against", "bytes", "--target", "9"]) == 0
    page = (folder / "report.html").read_text()
    assert "total traffic (MB)" in (folder / "figures" / "metric-loss-by-bytes.svg").read_text()
    assert not missing(page, "at most 9", "first reached")
    assert ">41.6 kB<" in page


@pytest.mark.ci
@pytest.mark.parametrize("command", ["compare", "report"])
@pytest.mark.parametrize(
    ("options", "message"),
    [(["--target", "90"], "a fraction from 0 to 1"), (["--against", "time"], "no run has simulated time")],
)
def test_options_that_do_not_fit_are_refused(
    command: str, options: list[str], message: str, runs: Runs, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([command, str(runs[0] / "sparse-0"), *options]) == 2
    assert message in capsys.readouterr().err
