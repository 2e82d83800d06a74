"""With `select.at`, candidates run only at some swept values, and each winner at all."""

import json
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from studies import SMALL, Here, play_here

from fedgen import Experiment, Study, sweep
from fedgen.errors import SettingError
from fedgen.files.keys import get
from fedgen.server.cli import main
from fedgen.server.study.planning.overrides import override_sweep
from fedgen.server.study.planning.plan import PlannedRun, count_executed_runs, plan_runs
from fedgen.server.study.planning.sweep_settings import parse_sweep
from fedgen.server.study.runner import StudyOptions
from fedgen.server.study.study import StudyStopped
from fedgen.server.study.sweep import run_sweep

pytestmark = pytest.mark.usefixtures("empty_pdfs")

LR, RULE, ATTACK, SEED = "training.optimizer.lr", "aggregation.rule", "byzantine.attack", "experiment.seed"
TABLES: dict[str, Any] = SMALL | {"byzantine": {"clients": 1}, "federation": {"rounds": 2, "cohort": 6}}
ATTACKS = ["sign_flip", "alie"]
SELECT = {"on": "validation_loss", "over": [LR], "at": {SEED: 0, ATTACK: "alie"}}


@pytest.fixture(autouse=True, scope="module")
def _here() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        play_here(patch)
        yield


def study(folder: Path, rates: list[float], seeds: int = 2, **select: Any) -> Study:
    grid = {RULE: ["median", "mean"], ATTACK: ATTACKS, LR: rates}
    return sweep(Experiment(**TABLES), out=folder, grid=grid, seeds=seeds, select=SELECT | select)


def rates_of(runs: Any) -> Counter[float]:
    return Counter(get(run.config, LR) for run in runs)


def end_times(folder: Path) -> dict[Path, int]:
    return {path: path.stat().st_mtime_ns for path in folder.glob("runs/*/result.json")}


@pytest.mark.ci
def test_candidates_run_at_one_place_and_winners_everywhere(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    done = study(tmp_path, [0.001, 0.1])
    assert done.state == "completed"
    assert rates_of(done.planned) == rates_of(done.runs) == {0.001: 2, 0.1: 8}
    losers = [run for run in done.runs if get(run.config, LR) == 0.001]
    assert {(run.seed, get(run.config, f"{ATTACK}.name")) for run in losers} == {(0, "alie")}
    rows = [(row.runs[0].labels[RULE], row.runs[0].labels[ATTACK], len(row.runs)) for row in done.table().rows]
    assert sorted(rows, key=lambda row: row[0]) == [(rule, each, 2) for rule in ("mean", "median") for each in ATTACKS]
    caption = "by validation loss with seed 0 and attack ALIE only."
    assert caption in (tmp_path / "paper.tex").read_text()
    assert main(["compare", str(tmp_path)]) == 0
    assert caption in capsys.readouterr().err


@pytest.mark.release
def test_a_study_extends_without_repeating_a_run(tmp_path: Path) -> None:
    study(tmp_path, [0.001, 0.01], seeds=1)
    before = end_times(tmp_path)
    grown = study(tmp_path, [0.001, 0.01, 0.1])
    assert before.items() < end_times(tmp_path).items()
    assert rates_of(grown.planned) == {0.001: 2, 0.01: 4, 0.1: 8}
    assert rates_of(grown.selected) == {0.1: 8}

    before = end_times(tmp_path)
    everywhere = study(tmp_path, [0.001, 0.1], seeds=1, at={})
    assert len(end_times(tmp_path).items() - before.items()) == 2
    assert "at" not in json.loads((tmp_path / "study.json").read_text())["select"]
    assert rates_of(everywhere.selected) == {0.1: 4}


@pytest.mark.release
@pytest.mark.parametrize("stops_after", [1, 5])
def test_a_stopped_study_resumes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stops_after: int) -> None:
    run_all = Here.run

    def run_some(pool: Here, interrupt: Any) -> None:
        remaining = stops_after - len(end_times(tmp_path))
        interrupt.requested = remaining < len(pool.jobs)
        pool.jobs = pool.jobs[:remaining]
        run_all(pool, interrupt)

    with monkeypatch.context() as patch:
        patch.setattr(Here, "run", run_some)
        with pytest.raises(StudyStopped):
            study(tmp_path, [0.001, 0.1], seeds=1)
    assert Study.open(tmp_path).state == "stopped"
    before = end_times(tmp_path)
    resumed = study(tmp_path, [0.001, 0.1], seeds=1)
    assert (resumed.state, rates_of(resumed.planned)) == ("completed", {0.001: 2, 0.1: 4})
    assert before.items() < end_times(tmp_path).items()


@pytest.mark.release
def test_winners_get_the_rounds_of_the_selection_everywhere(tmp_path: Path) -> None:
    for _ in range(2):
        done = study(tmp_path, [0.001, 0.1], seeds=1, rounds=3)
        assert Counter((get(run.config, LR), run.rounds_run) for run in done.runs) == {(0.001, 2): 2, (0.1, 3): 4}
        assert [run.rounds_run for run in done.selected] == [3] * 4


@pytest.mark.ci
def test_a_run_that_two_labels_share_is_shown_under_both(tmp_path: Path) -> None:
    grid = {"label": ["fixed", "tuned"], ATTACK: ATTACKS, LR: [0.001, 0.1]}
    when = {"case": {"label": "fixed"}, "set": {LR: 0.1}}
    done = sweep(Experiment(**TABLES), out=tmp_path, grid=grid, when=when, seeds=1, select=SELECT)
    assert rates_of(done.runs) == {0.001: 1, 0.1: 2}
    assert Counter(get(run.config, "experiment.label") for run in done.selected) == {"fixed": 2, "tuned": 2}


def test_the_parts_of_a_job_array_execute_the_trials(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    tables = TABLES | {"sweep": {"grid": {ATTACK: ATTACKS, LR: [0.001, 0.1]}, "seeds": 2, "select": SELECT}}
    for part in (1, 2):
        done = run_sweep(tables, "file", tmp_path / f"part-{part}", StudyOptions(part=(part, 2)))
        assert len(done.planned) == 1
        assert any("only the runs of sweep.select.at" in warning for warning in done.warnings)
    assert main(["compare", str(tmp_path)]) == 0
    assert "chosen from 0.001, 0.1" in capsys.readouterr().err


def plan(at: dict[str, Any], **keys: Any) -> list[PlannedRun]:
    grid = {LR: [0.01, 0.1, 1.0], **keys.pop("grid", {})}
    return plan_runs(TABLES, parse_sweep({"grid": grid, "select": {"over": [LR], "at": at}, **keys}, "file"), "file")


@pytest.mark.parametrize(
    ("at", "keys", "groups", "count"),
    [
        ({"seed": 0}, {"seeds": 3}, 1, 3 + 2),
        ({"experiment": {"seed": (0, 1)}}, {"seeds": 3, "grid": {ATTACK: ATTACKS}}, 2, 2 * (6 + 1)),
        ({ATTACK: "alie"}, {"zip": {ATTACK: ATTACKS, "byzantine.clients": [1, 2]}}, 1, 3 + 1),
        ({ATTACK: "alie"}, {"list": [{RULE: r, ATTACK: a} for r in ("mean", "median") for a in ATTACKS]}, 2, 2 * 4),
        ({"label": "b"}, {"list": [{"label": "a"}, {"label": "b", ATTACK: {"name": "alie", "z": 1.0}}]}, 1, 3 + 1),
    ],
)
def test_settings_that_follow_the_place_share_a_winner(
    at: dict[str, Any], keys: dict[str, Any], groups: int, count: int
) -> None:
    runs = plan(at, **keys)
    assert len({role.group for run in runs for role in run.roles}) == groups
    assert count_executed_runs(runs) == count


@pytest.mark.parametrize(
    ("at", "keys", "message"),
    [
        ({RULE: "mean"}, {}, "select.at: aggregation.rule does not vary"),
        ({LR: 0.1}, {}, "in both `over` and `at`"),
        ({ATTACK: ["alie", "ipm"]}, {}, "no run has byzantine.attack = 'ipm', only sign_flip, alie"),
        ({ATTACK: []}, {}, "expected a list of values"),
        ({ATTACK: "alie"}, {"skip": {ATTACK: "alie", LR: 1.0}}, "lr=1, attack=sign_flip has no run of its own"),
        ({ATTACK: "alie"}, {"when": {"case": {ATTACK: "alie"}, "set": {LR: 1.0}}}, "has no run of its own"),
    ],
)
def test_a_place_that_cannot_decide_is_refused(at: dict[str, Any], keys: dict[str, Any], message: str) -> None:
    with pytest.raises(SettingError, match=message):
        plan(at, grid={ATTACK: ATTACKS}, **keys)


@pytest.mark.parametrize(
    ("key", "value", "at"),
    [
        (ATTACK, "sign_flip", {ATTACK: "alie"}),
        (f"{ATTACK}.name", "sign_flip", {"attack": "alie"}),
        (ATTACK, "alie", {ATTACK: ATTACKS}),
        (SEED, 1, {"seed": 0}),
    ],
)
def test_one_value_from_the_command_does_not_move_the_tuning(key: str, value: object, at: dict[str, Any]) -> None:
    tables = {"sweep": {"grid": {ATTACK: ATTACKS, LR: [0.1, 1.0]}, "seeds": 2, "select": {"over": [LR], "at": at}}}
    with pytest.raises(SettingError, match=rf"--set {key}={value}: sweep\.select\.at"):
        override_sweep(tables, {key: [value]})


def test_the_command_may_fix_the_value_of_the_tuning() -> None:
    tables = {"sweep": {"grid": {ATTACK: ATTACKS, LR: [0.1, 1.0]}, "seeds": 2, "select": SELECT}}
    assert override_sweep(tables, {ATTACK: ["alie"], RULE: ["median"]})["sweep"]["select"]["at"] == {SEED: 0}
