"""A run that repeats rounds says so, and its epsilon counts every release."""

import errno
import os
import shutil
from unittest.mock import patch

import pytest
from studies import play_here

import fedgen
from fedgen.files.atomic import Unwritable
from fedgen.server.store.logs import Journal


def experiment(rounds=4, **privacy):
    return fedgen.Experiment(
        data={"clients": 6, "partition": "iid", "standardise": False},
        model={"name": "logistic"},
        training={"steps": 1},
        federation={"rounds": rounds, "cohort": 1.0},
        privacy=privacy,
        runtime={"backend": "serial", "checkpoint_every": 1},
        tracking={"report": False},
    )


def count_releases(result):
    return sum(release["times"] for release in result.privacy["releases"])


def delete_checkpoints(folder):
    shutil.rmtree(folder / "checkpoints")


def delete_logs_too(folder):
    delete_checkpoints(folder)
    for log in folder.glob("*.jsonl"):
        log.unlink()


def damage_newest(folder):
    max(folder.glob("checkpoints/round-*")).write_bytes(b"damaged")


def test_a_run_without_checkpoints_says_that_it_starts_again(tmp_path):
    first = fedgen.run(experiment(), tmp_path, progress=False)
    delete_checkpoints(tmp_path)
    again = fedgen.resume(tmp_path, progress=False)
    assert again.sha256 == first.sha256
    assert [warning for warning in again.warnings if warning.topic == "lost_files" and "4 rounds" in warning]


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("unit", ["participant", "sample"])
@pytest.mark.parametrize(("lose", "repeated"), [(delete_checkpoints, 4), (delete_logs_too, 4), (damage_newest, 1)])
def test_repeated_releases_count_once_more_each_time(tmp_path, lose, repeated, unit):
    first = fedgen.run(experiment(epsilon=2.0, epsilon_budget=100.0, unit=unit), tmp_path, progress=False)
    for losses in (1, 2):
        lose(tmp_path)
        again = fedgen.resume(tmp_path, progress=False)
        assert count_releases(again) == count_releases(first) + losses * repeated
        assert "privacy_cost" in {warning.topic for warning in again.warnings}
    assert again.privacy["epsilon"][unit] > first.privacy["epsilon"][unit]
    assert count_releases(fedgen.resume(tmp_path, rounds=4, progress=False)) == count_releases(again)


@pytest.mark.ci
def test_lost_releases_still_count_after_a_kill_before_the_next_checkpoint(tmp_path):
    fedgen.run(experiment(epsilon=2.0, epsilon_budget=100.0), tmp_path, progress=False)
    delete_checkpoints(tmp_path)
    with patch("fedgen.server.run.runner.Runner.run", side_effect=SystemExit), pytest.raises(SystemExit):
        fedgen.resume(tmp_path, progress=False)
    assert count_releases(fedgen.resume(tmp_path, progress=False)) == 8


def test_a_run_that_cannot_afford_to_start_again_keeps_its_files(tmp_path):
    fedgen.run(experiment(epsilon=2.0), tmp_path, progress=False)
    delete_checkpoints(tmp_path)
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    with pytest.raises(fedgen.SettingError, match=r"privacy\.epsilon_budget"):
        fedgen.resume(tmp_path, progress=False)
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


@pytest.mark.ci
def test_repeatable_noise_is_not_counted_again(tmp_path):
    first = fedgen.run(experiment(epsilon=2.0, noise="repeatable"), tmp_path, progress=False)
    delete_checkpoints(tmp_path)
    again = fedgen.resume(tmp_path, progress=False)
    assert (again.sha256, again.privacy) == (first.sha256, first.privacy)


@pytest.mark.ci
def test_a_study_still_counts_a_private_run_that_it_cannot_resume(tmp_path, monkeypatch):
    play_here(monkeypatch)
    monkeypatch.setattr("fedgen.server.study.study.Study.write", lambda study: None)
    monkeypatch.setattr("fedgen.server.rounds.loop.Loop.resumable", False)  # as that of a Flower app
    options = {"out": tmp_path, "seeds": 1, "progress": False}
    run = fedgen.sweep(experiment(epsilon=2.0), **options).runs[0].folder
    (run / "result.json").unlink()
    (again,) = fedgen.sweep(experiment(epsilon=2.0), **options).runs
    assert again.state == "completed"
    assert [record["epsilon"] for record in again.superseded_privacy.values()] == [again.privacy["epsilon"]]


def test_a_log_is_closed_at_every_sync_and_a_failed_sync_is_not_repeated(tmp_path):
    journal = Journal(tmp_path)
    files = [*journal._files.values()]
    journal.sync()
    assert all(file.closed for file in files)
    with patch("os.fsync", side_effect=[OSError(errno.EIO, os.strerror(errno.EIO)), None, None]) as fsync:
        for _ in range(2):
            with pytest.raises(Unwritable):
                journal.sync()
    journal.close()
    assert fsync.call_count == 1


@pytest.mark.ci
def test_ticks_without_a_release_cost_nothing_after_a_kill(tmp_path):
    class Copy(fedgen.Observer):
        def round(self, record):
            if record.round == 4:
                shutil.copytree(tmp_path / "whole", tmp_path / "killed")

    idle = experiment(12, epsilon=8.0, unit="sample").replace(
        federation={"mode": "gossip"}, gossip={"clock": "events"}, runtime={"checkpoint_every": 3}
    )
    whole = fedgen.run(idle, tmp_path / "whole", observers=[Copy()], progress=False)
    assert not any(record.bytes.up for record in whole.records[:5])
    resumed = fedgen.resume(tmp_path / "killed", progress=False)
    assert (resumed.rounds, resumed.privacy["epsilon"]) == (whole.rounds, whole.privacy["epsilon"])
    assert "privacy_cost" not in {warning.topic for warning in resumed.warnings}
