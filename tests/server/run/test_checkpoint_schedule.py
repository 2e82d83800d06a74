"""When a run saves: by time unless it names a number of rounds."""

import numpy as np
import pytest

from fedgen import Experiment, RunFailed, run, sweep
from fedgen.files.atomic import Unwritable
from fedgen.server.run.checkpoint_schedule import CheckpointSchedule
from fedgen.server.store import checkpoint
from fedgen.server.store.stored_run import StoredRun


def saved_at(rounds, round_s, checkpoint_s, first_round=0, earlier_s=0.0):
    """Simulate a run. Return the rounds before which it saves, and the times at which these checkpoints begin."""
    now = [earlier_s]
    schedule = CheckpointSchedule("auto", lambda: now[0])
    saved = {}
    for round in range(first_round + 1, rounds + 1):
        now[0] += round_s
        if schedule.due(round):
            saved[round] = now[0]
            with schedule.writing():
                now[0] += checkpoint_s
    return list(saved), list(saved.values())


TIMES = [(0.01, 0.02), (1, 5), (30, 1), (2, 0.5), (45, 0.1), (600, 20), (5, 100)]


@pytest.mark.parametrize(("round_s", "checkpoint_s"), TIMES)
def test_automatic_checkpoints_take_under_a_tenth_of_the_time(round_s, checkpoint_s):
    _, times = saved_at(1000, round_s, checkpoint_s)
    assert len(times) > 2
    assert np.diff(times).min() > 10 * checkpoint_s


@pytest.mark.parametrize(("round_s", "checkpoint_s"), TIMES)
def test_a_kill_loses_a_minute_or_a_round_or_twelve_checkpoints(round_s, checkpoint_s):
    rounds, _ = saved_at(20_000, round_s, checkpoint_s)
    rounds_for_twelve = np.ceil(12 * checkpoint_s / round_s)
    assert np.diff(rounds).max() * round_s <= max(60, round_s, rounds_for_twelve * round_s) + 1e-6


def test_the_interval_grows_with_the_run_up_to_a_minute():
    _, times = saved_at(100_000, 0.1, 0.01)
    intervals = np.diff(times)
    assert intervals[0] == pytest.approx(1.2, abs=0.15)
    assert intervals[-1] == pytest.approx(60, abs=0.15)
    assert len(times) < 10_000 / 60 + 50


def test_a_resumed_run_keeps_its_interval():
    _, times = saved_at(5000, 1, 0.01, first_round=4000, earlier_s=4000)
    assert times[0] == pytest.approx(4060, abs=1)


def test_a_run_saves_after_its_setup_and_its_first_round():
    assert saved_at(10, 0.001, 0.001, first_round=-3)[0] == [0, 1]


SMALL = {"data": {"clients": 4}, "model": {"name": "logistic"}, "tracking": {"report": False}}


def experiment(rounds, **runtime):
    return Experiment(**SMALL, federation={"rounds": rounds}, runtime={"backend": "serial", **runtime})


def schedule_of(folder):
    return StoredRun(folder).setting("runtime", "checkpoint_every")


@pytest.mark.ci
def test_by_default_a_run_saves_after_its_first_and_its_last_round(run_in):
    result = run_in(experiment(2), "auto")
    names = sorted(path.name for path in (result.folder / "checkpoints").iterdir())
    assert (schedule_of(result.folder), names) == ("auto", ["round-000001.safetensors", "round-000002.safetensors"])
    assert result.sha256 == run_in(experiment(2, checkpoint_every=10), "numbered").sha256


def test_a_run_that_cannot_save_fails_in_its_first_round(tmp_path, monkeypatch):
    def refuse(path, *_):
        raise Unwritable(f"{path} cannot be written")

    monkeypatch.setattr(checkpoint, "save_tensors", refuse)
    with pytest.raises(RunFailed, match="round-000001"):
        run(experiment(500), tmp_path / "run")


@pytest.mark.ci
def test_a_stored_run_keeps_its_number_unless_another_schedule_is_written(tmp_path):
    run(experiment(1, checkpoint_every=10), tmp_path)  # as the default was
    run(experiment(2).replace(runtime={"keep_checkpoints": 2}), tmp_path, resume=True)
    assert schedule_of(tmp_path) == 10
    run(experiment(3, checkpoint_every="auto"), tmp_path, resume=True)
    assert schedule_of(tmp_path) == "auto"


@pytest.mark.ci
def test_a_stored_study_keeps_its_runs_and_their_number_and_new_runs_follow_time(tmp_path):
    (first,) = sweep(experiment(1, checkpoint_every=25), out=tmp_path, seeds=[0]).runs
    run_id = StoredRun(first.folder).environment["run_id"]
    folders = [each.folder for each in sweep(experiment(2), out=tmp_path, seeds=[0, 1]).runs]
    assert [*map(schedule_of, folders)] == [25, "auto"]
    assert StoredRun(folders[0]).environment["run_id"] == run_id
