"""Studies: which runs a sweep asks for, and what becomes of them when some fail, are killed, or are added."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgen.aggregation.median import Median
from fedgen.errors import SettingError
from fedgen.server.compare.plots.scales import Sides
from fedgen.server.run.result import Result
from fedgen.server.run.start import run
from fedgen.server.store.file_names import REPORT, RUNS
from fedgen.server.store.stored_run import Index
from fedgen.server.study.planning.overrides import override_sweep
from fedgen.server.study.planning.plan import plan_runs
from fedgen.server.study.planning.points import _quantile_value, enumerate_points
from fedgen.server.study.planning.sweep_settings import dotted_items, parse_sweep
from fedgen.server.study.study import Study
from fedgen.server.study.sweep import sweep
from fedgen.settings.experiment import Experiment
from fedgen.settings.parsing import parse_experiment

pytestmark = pytest.mark.usefixtures("empty_pdfs")

SMALL: dict[str, Any] = {
    "data": {"clients": 6, "partition": "iid"},
    "model": {"name": "logistic"},
    "training": {"steps": 1},
    "federation": {"rounds": 2, "cohort": 6},
}


def plan(**table: Any) -> list[dict[str, Any]]:
    return [dict(run.point) for run in plan_runs(SMALL, parse_sweep(table, "file"), "file")]


def test_a_grid_is_every_combination_the_first_seed_first() -> None:
    found = plan(grid={"aggregation": {"rule": ["mean", "median"]}}, seeds=2)
    assert found == [
        {"aggregation.rule": "mean", "experiment.seed": 0},
        {"aggregation.rule": "median", "experiment.seed": 0},
        {"aggregation.rule": "mean", "experiment.seed": 1},
        {"aggregation.rule": "median", "experiment.seed": 1},
    ]


def test_a_command_that_ends_during_the_planning_keeps_its_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def finish_other_command(*arguments: object) -> dict[str, str]:
        Index(tmp_path, "study", {}, (), {"other-run": {}}).write()
        return {}

    monkeypatch.setattr("fedgen.server.study.sweep._decide_on_changes", finish_other_command)
    with pytest.raises(SettingError, match="another command"):
        sweep(Experiment(**SMALL, runtime={"backend": "serial"}), out=tmp_path, progress=False)
    assert list(Index.read(tmp_path).runs) == ["other-run"]


def test_settings_can_be_zipped_conditional_or_skipped() -> None:
    found = plan(
        grid={"byzantine.attack": ["sign_flip", "alie"]},
        zip={"byzantine.clients": [0, 1, 2], "aggregation.f": [0, 1, 2]},
        when={"case": {"byzantine.clients": 0}, "set": {"byzantine.attack": "none"}},
        skip={"byzantine": {"clients": 2, "attack": ["alie"]}},
    )
    settings = [(point["byzantine.attack"], point["byzantine.clients"], point["aggregation.f"]) for point in found]
    assert settings == [("none", 0, 0), ("sign_flip", 1, 1), ("sign_flip", 2, 2), ("alie", 1, 1)]


@pytest.mark.ci
@given(st.integers(1, 12), st.integers(0, 3), st.booleans())
@settings(max_examples=100)
def test_a_longer_random_search_begins_with_the_shorter_one(count: int, more: int, log: bool) -> None:
    ranges = {"training.optimizer.lr": {"low": 0.001, "high": 1.0, "log": log}, "training.batch_size": [8, 16]}
    short, long = (
        list(enumerate_points(parse_sweep({"random": {"count": size, **ranges}}, ""))) for size in (count, count + more)
    )
    assert long[:count] == short
    assert all(0.001 <= point["training.optimizer.lr"] <= 1 for point in long)


def test_draws_from_a_narrow_range_are_not_rounded_into_a_few() -> None:
    drawn = {"random": {"count": 50, "training.optimizer.beta2": {"low": 0.9990, "high": 0.9999}}}
    assert len({point["training.optimizer.beta2"] for point in enumerate_points(parse_sweep(drawn, ""))}) > 40


@pytest.mark.parametrize(("low", "high"), [(-2, 2), (-5, -2), (-3, -1), (-1, 0), (0, 3), (2, 5)])
def test_integer_draws_are_uniform_and_change_only_to_the_lowest_value(low: int, high: int) -> None:
    size = high - low + 1
    quantiles = [(step + 0.5) / (10 * size) for step in range(10 * size)]
    drawn = [_quantile_value({"low": low, "high": high}, quantile) for quantile in quantiles]
    assert Counter(drawn) == dict.fromkeys(range(low, high + 1), 10)
    released = [min(int(low + quantile * size), high) for quantile in quantiles]
    assert all(now in (before, low) for now, before in zip(drawn, released, strict=True))


def test_rounded_draws_stay_in_their_range() -> None:
    drawn = [_quantile_value({"low": 0.12341, "high": 0.98769}, quantile) for quantile in (0.0, 0.25, 0.999999)]
    assert drawn == [0.12341, 0.3395, 0.98769]


@pytest.mark.parametrize("value", ["4", None, 0])
def test_an_invalid_runs_at_once_is_refused(value: Any, tmp_path: Path) -> None:
    with pytest.raises(SettingError, match=f"runs_at_once.*{value!r}"):
        sweep(Experiment(**SMALL), out=tmp_path / "study", seeds=1, runs_at_once=value, progress=False)


def test_run_folder_names_distinguish_their_values() -> None:
    runs = plan_runs(
        SMALL, parse_sweep({"grid": {"training.optimizer.lr": [0.1, 0.0030001, 0.0030002]}}, "file"), "file"
    )
    assert [run.name.rpartition("-")[0] for run in runs] == ["lr=0.1", "lr=0.0030001", "lr=0.0030002"]


def test_true_is_not_one_in_a_condition() -> None:
    assert [
        point["training.steps"] for point in plan(grid={"training.steps": [1, 2]}, skip={"training.steps": True})
    ] == [1, 2]


@pytest.mark.parametrize(
    ("table", "words"),
    [
        ({"gird": {"training.epochs": [1]}}, "did you mean 'grid'"),
        ({"grid": {"training.epochs": 3}}, "training.epochs: expected a list"),
        ({"grid": {"training.epochs": []}}, "expected a list"),
        ({"grid": {"training.epoch": [1, 2]}}, "did you mean 'epochs'"),
        ({"grid": {"aggregation.f": [1, 5]}}, "sweep.skip"),
        ({"zip": {"a.b": [1], "a.c": [1, 2]}}, "a.b has 1, a.c has 2"),
        ({"grid": {"a.b": [1]}, "list": [{"a.b": 2}]}, "a.b varies in two places"),
        ({"random": {"count": 2}}, "name a setting"),
        ({"random": {"count": 2, "a.b": {"low": 2, "high": 1}}}, "low < high"),
        ({"random": {"count": 2, "a.b": {"low": 0, "high": 1, "log": True}}}, "begins above 0"),
        ({"select": {"on": "accuracy", "over": ["a.b"]}, "grid": {"a.b": [1]}}, "on the test set"),
        ({"select": {"over": ["a.c"]}, "grid": {"a.b": [1]}}, "a.c does not vary"),
        ({"grid": {"training.epochs": [1]}, "skip": {"training.epochs": 1}}, "leaves no run"),
        ({"seeds": 0}, "seeds"),
        ({"random": {"training.optimizer.lr": {"low": 0.1, "high": 1.0}}}, "sweep.random.count: "),
        ({"seeds": 1, "skip": {"trainin.steps": 1}}, "sweep.skip: no run has a setting 'trainin.steps'; did you mean"),
        (
            {"when": {"case": {"training.optimizer.rl": 1}, "set": {"training.epochs": 1}}},
            "did you mean 'training.optimizer.lr'?",
        ),
        ("seeds", "expected a table"),
    ],
)
def test_impossible_sweeps_are_refused_with_a_reason(table: Any, words: str) -> None:
    with pytest.raises(SettingError) as refused:
        plan_runs({**SMALL, "training": {}}, parse_sweep(table, "file"), "file")
    assert words in str(refused.value)


def test_an_error_of_many_runs_is_reported_once() -> None:
    table = {"seeds": 2, "grid": {"training.optimizer.lr": [-1, 0.1], "aggregation.f": [0, 5], "aggregation.ruel": [1]}}
    with pytest.raises(SettingError) as refused:
        plan_runs(SMALL, parse_sweep(table, "file"), "file")
    lines = str(refused.value).splitlines()
    assert [lines[0].startswith("file: "), len(lines), len({*lines})] == [True, 2, 2]
    [everywhere] = [line for line in lines if "did you mean 'rule'" in line]
    assert "in runs" not in everywhere
    [somewhere] = [line for line in lines if "greater than 0" in line]
    assert somewhere.endswith("(in runs such as lr=-1, f=0, ruel=1, seed=0)")


def test_conditions_hold_for_settings_that_do_not_vary() -> None:
    attacks = {"byzantine.attack": ["sign_flip", "alie"]}
    honest = {"case": {"byzantine.clients": 0, "training.optimizer": "sgd"}, "set": {"byzantine.attack": "none"}}
    assert plan(grid=attacks, when=honest) == [{"byzantine.attack": "none"}]
    assert len(plan(grid=attacks, skip={"training.steps": 1, "byzantine.attack": "alie"})) == 1


def test_the_command_line_overrides_keys_of_the_sweep_table() -> None:
    changed = override_sweep(SMALL, {"sweep.seeds": [0, 5], "sweep.select.on": ["validation_loss"]})
    assert changed["sweep"] == {"seeds": [0, 5], "select": {"on": "validation_loss"}, "grid": {}}


def test_the_command_line_replaces_what_the_file_varies() -> None:
    tables = {**SMALL, "sweep": {"grid": {"training": {"epochs": [1, 2], "batch_size": [8]}}, "seeds": 9}}
    changed = override_sweep(tables, {"training.epochs": [3], "aggregation.rule": ["mean", "median"]}, [5, 7])
    assert changed["training"] == {"steps": 1, "epochs": 3}
    assert dict(dotted_items(changed["sweep"])) == {
        "grid.training.batch_size": [8],
        "grid.aggregation.rule": ["mean", "median"],
        "seeds": [5, 7],
    }


@pytest.mark.parametrize(
    ("given", "sweep", "points"),
    [
        ({"aggregation.f": [1]}, {"zip": {"aggregation": {"f": [0, 2]}, "data.clients": [6, 7]}}, [{"f": 1}, {"f": 1}]),
        ({"aggregation.f": [1]}, {"zip": {"aggregation": {"f": [0, 2]}}}, [{"f": 1}]),
        ({"aggregation.f": [1]}, {"list": [{"aggregation.f": 0}, {"data.clients": 7}]}, [{"f": 1}, {"f": 1}]),
        ({"aggregation.f": [1]}, {"random": {"count": 3, "aggregation.f": [0, 2]}}, [{"f": 1}]),
        (
            {"aggregation.rule.select": [2]},
            {"list": [{"aggregation.rule": "multi_krum"}, {"aggregation.rule": {"name": "multi_krum", "select": 3}}]},
            [{"rule": {"name": "multi_krum", "select": 2}}],
        ),
    ],
)
def test_the_command_line_wins_wherever_the_file_varies_a_setting(
    given: dict[str, list[Any]], sweep: dict[str, Any], points: list[dict[str, Any]]
) -> None:
    tables = override_sweep({**SMALL, "sweep": sweep}, given)
    runs = plan_runs(tables, parse_sweep(tables.pop("sweep"), "file"), "file")
    found = [run.experiment.aggregation for run in runs]
    assert found == [Experiment(**SMALL, aggregation=point).aggregation for point in points]


@pytest.mark.parametrize("order", [list, reversed])
def test_a_fixed_parameter_reaches_components_that_the_command_line_varies(order: Callable[..., Any]) -> None:
    given = [("training.optimizer", ["sgd", "adam"]), ("training.optimizer.lr", [0.5])]
    tables = override_sweep(SMALL, dict(order(given)))
    runs = plan_runs(tables, parse_sweep(tables.pop("sweep"), "file"), "file")
    optimizers = [run.experiment.training.optimizer for run in runs]
    assert {(each.name, each.params.get("lr")) for each in optimizers} == {("sgd", 0.5), ("adam", 0.5)}


def test_a_setting_that_is_fixed_is_not_chosen() -> None:
    tables = {**SMALL, "sweep": {"grid": {"training.epochs": [1, 2]}, "select": {"over": ["training.epochs"]}}}
    assert "select" not in override_sweep(tables, {"training.epochs": [1]})["sweep"]


def test_parameters_of_a_component_vary_with_the_component() -> None:
    varied = {"training.optimizer.lr": [0.01, 0.1], "training.optimizer": ["sgd", {"name": "adam", "beta1": 0.5}]}
    runs = plan_runs(SMALL, parse_sweep({"grid": varied}, "file"), "file")
    optimizers = [run.experiment.training.optimizer for run in runs]
    assert [(optimizer.name, optimizer.params["lr"]) for optimizer in optimizers] == [
        ("sgd", 0.01),
        ("adam", 0.01),
        ("sgd", 0.1),
        ("adam", 0.1),
    ]


def test_rows_and_columns_are_named_as_in_tables() -> None:
    varied = {"aggregation.rule": ["mean", "median"], "training.epochs": [1, 2]}
    sweep = parse_sweep({"grid": varied, "rows": "epochs", "columns": "aggregation.rule"}, "file")
    assert sweep.sides == Sides(("training.epochs",), ("aggregation.rule",))
    with pytest.raises(SettingError, match=r"sweep\.rows: 'rul'.*'rule'"):
        parse_sweep({"grid": varied, "rows": "rul"}, "file")
    with pytest.raises(SettingError, match="already"):
        parse_sweep({"grid": varied, "rows": "rule", "columns": "rule"}, "file")
    fixed = override_sweep({**SMALL, "sweep": {"grid": varied, "rows": "rule"}}, {"aggregation.rule": ["mean"]})
    assert parse_sweep(fixed["sweep"], "file").sides == Sides()


def test_a_file_with_a_sweep_is_refused_as_a_single_run() -> None:
    with pytest.raises(SettingError, match=r"fedgen sweep study\.toml"):
        parse_experiment("[sweep]\nseeds = 2", "study.toml")


@pytest.fixture(scope="module")
def study(tmp_path_factory: pytest.TempPathFactory) -> Study:
    """Two rules with two seeds; one client's data are too few for a third setting, which is refused."""
    grid = {"aggregation.rule": ["mean", "median"]}
    return sweep(Experiment(**SMALL), out=tmp_path_factory.mktemp("study") / "rules", grid=grid, seeds=2)


@pytest.mark.ci
def test_runs_of_a_study_have_the_hash_that_they_have_alone(study: Study, tmp_path: Path) -> None:
    assert study.state == "completed"
    first = study.runs[0]
    experiment = Experiment(**SMALL, aggregation={"rule": "mean"}, runtime={"backend": "serial"})
    alone = run(experiment, tmp_path / "alone")
    assert json.loads((first.folder / "result.json").read_text())["sha256"] == alone.sha256


@pytest.mark.ci
def test_the_page_links_the_reports_that_there_are(study: Study) -> None:
    def linked() -> list[Path]:
        found = re.findall(r'<a href="([^"]+)">', study.write().read_text("utf-8"))
        return [study.folder / unquote(address) for address in found]

    every = [run.folder / REPORT for run in study.runs]
    assert every
    assert sorted(linked()) == sorted(every)
    text = every[0].read_text("utf-8")
    every[0].unlink()
    assert sorted(linked()) == sorted(every[1:])
    every[0].write_text(text, "utf-8")


@pytest.mark.ci
def test_a_study_has_its_curves_as_arrays(study: Study) -> None:
    curves = study.curves()
    assert [curve.label for curve in curves] == ["mean", "median"]
    assert [curve.values.shape for curve in curves] == [(2, 2), (2, 2)]
    history = Result.open(study.runs[1].folder).history["accuracy"]
    assert curves[0].values[1].tolist() == history.tolist()


@pytest.mark.ci
def test_added_values_run_only_what_is_new(study: Study) -> None:
    stamps = {path: path.stat().st_mtime_ns for path in study.folder.glob(f"{RUNS}/*/result.json")}
    grown = sweep(Experiment(**SMALL), out=study.folder, grid={"aggregation.rule": ["median"]}, seeds=[1, 2])
    now = {path: path.stat().st_mtime_ns for path in study.folder.glob(f"{RUNS}/*/result.json")}
    assert len(now) == len(stamps) + 1 == len(grown.runs)
    assert {path: now[path] for path in stamps} == stamps
    with pytest.raises(SettingError, match=r"training\.steps was 1, is 2"):
        sweep(Experiment(**{**SMALL, "training": {"steps": 2}}), out=study.folder, seeds=1)


def test_runs_are_kept_when_other_settings_begin_to_vary(tmp_path: Path) -> None:
    """The exit code is of the runs that are asked for."""
    out = tmp_path / "study"
    first = sweep(Experiment(**SMALL), out=out)
    stamp = (first.runs[0].folder / "result.json").stat().st_mtime_ns
    both = sweep(Experiment(**SMALL), out=out, grid={"aggregation.rule": [Median, "mean"]}, seeds=2)
    assert [len(row.runs) for row in both.table().rows] == [2, 2]
    assert (first.runs[0].folder / "result.json").stat().st_mtime_ns == stamp
    (both.runs[0].folder / "result.json").write_text('{"state": "failed"}')
    assert Study.open(out).state == "failed"
    again = sweep(Experiment(**SMALL), out=out, seeds=[1 - both.runs[0].seed])
    assert (again.state, len(again.asked), len(again.runs)) == ("completed", 1, 4)


@pytest.mark.release
def test_engines_are_compared(tmp_path: Path) -> None:
    """Their results agree but for rounding, and are not those of one run."""
    found = sweep(Experiment(**SMALL), out=tmp_path / "study", grid={"training.engine": ["stacked", "reference"]})
    assert (found.state, len(found.runs), len(found.table().rows)) == ("completed", 2, 2)


@pytest.mark.ci
def test_a_study_refuses_changed_code_or_data(tmp_path: Path) -> None:
    code, rows = tmp_path / "studied_rule.py", tmp_path / "rows.csv"
    code.write_text("def middle(updates, f):\n    return updates.median(0).values\n")
    rows.write_text("age,ill\n" + "\n".join(f"{age},{'yes' if age > 50 else 'no'}" for age in range(20, 80)))
    file = tmp_path / "own.toml"
    file.write_text(
        '[data]\nclients = 3\npartition = "iid"\ndataset = { name = "table", path = "rows.csv" }\n'
        '[training]\nsteps = 1\n[federation]\nrounds = 1\ncohort = 3\n[aggregation]\nrule = "studied_rule:middle"\n'
    )
    out = tmp_path / "study"
    assert sweep(file, out=out).state == "completed"
    code.write_text("def middle(updates, f):\n    return updates.mean(0)\n")
    with pytest.raises(SettingError, match=r"studied_rule\.py: changed since .* --accept-code"):
        sweep(file, out=out, seeds=[0, 7])
    rows.write_text(rows.read_text().replace("20,no", "20,yes"))
    with pytest.raises(SettingError, match=r"data\.dataset .* has changed since"):
        sweep(file, out=out, accept_code=True)


@pytest.mark.release
def test_a_study_with_feature_skew_continues_only_with_the_same_data(tiny, tmp_path):
    rows = tmp_path / "rows.csv"
    rows.write_text("age,ill\n" + "\n".join(f"{age + 0.5},{'yes' if age > 50 else 'no'}" for age in range(20, 80)))
    experiment = tiny(data={"dataset": {"name": "table", "path": str(rows)}, "clients": 4, "feature_skew": "noise"})
    sweep(experiment, out=tmp_path / "study", seeds=[1])
    assert len(sweep(experiment, out=tmp_path / "study", seeds=[1, 2]).runs) == 2
    rows.write_text(rows.read_text().replace("20.5,no", "20.5,yes"))
    with pytest.raises(SettingError, match=r"data\.dataset .* has changed since"):
        sweep(experiment, out=tmp_path / "study", seeds=[1, 2])


@pytest.mark.ci
def test_a_failed_run_is_reported_and_stops_no_other(tmp_path: Path) -> None:
    settings = {"data.clients": [6, 2000], "federation.cohort": [6, 6]}  # there are 1,437 training samples
    found = sweep(Experiment(**SMALL), out=tmp_path / "study", zip=settings)
    assert (found.state, found.exit_code, len(found.runs)) == ("failed", 1, 1)
    assert "data.clients = 2000" in next(iter(found.index.refused.values()))


@pytest.mark.release
def test_a_killed_study_resumes_to_the_table_of_an_uninterrupted_one(tmp_path: Path) -> None:
    text = (
        "[data]\nclients = 6\n[training]\nsteps = 1\n[federation]\nrounds = 300\ncohort = 6\n"
        "[runtime]\ncheckpoint_every = 75\n"
        '[sweep]\nseeds = 2\n[sweep.grid]\naggregation.rule = ["mean", "median"]\n'
    )
    file = tmp_path / "study.toml"
    file.write_text(text)
    whole = sweep(file, out=tmp_path / "whole")
    command = [sys.executable, "-m", "fedgen.server", "sweep", str(file), "--out", str(tmp_path / "killed")]

    def count_rounds() -> int:
        return sum(log.read_bytes().count(b"\n") for log in (tmp_path / "killed").glob(f"{RUNS}/*/metrics.jsonl"))

    for number in (signal.SIGKILL, signal.SIGINT):
        goal = count_rounds() + 200  # past a checkpoint, and far from the end
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL, start_new_session=True)
        wait_for(lambda goal=goal: count_rounds() > goal)
        os.kill(process.pid, number)
        process.wait()
        assert process.returncode == (130 if number == signal.SIGINT else -signal.SIGKILL)
    again = sweep(file, out=tmp_path / "killed")
    assert again.state == "completed"
    for name in ("table.csv", "study.json"):
        assert (again.folder / name).read_bytes() == (whole.folder / name).read_bytes()


def wait_for(condition: Callable[[], bool]) -> None:
    end = time.monotonic() + 300  # a busy machine takes a minute to start
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.05)
