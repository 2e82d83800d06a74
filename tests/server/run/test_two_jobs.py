"""Where locks do not reach another job, the newer one takes a folder over, and the older one writes nothing more."""

import fcntl
import os
from unittest.mock import patch

import pytest
from studies import play_here

import fedgen
from fedgen.files.shared.ownership import OWNER, TakenOver, signer
from fedgen.server.compare.listing import list_runs
from fedgen.server.run.signals import LostRun
from fedgen.server.run.start import conclude
from fedgen.server.store import run_folder
from fedgen.server.store.logs import read_rounds


def experiment(rounds=6, **tables):
    return fedgen.Experiment(
        data={"clients": 4, "partition": "iid"},
        model={"name": "logistic"},
        training={"steps": 1, "method": "scaffold"},
        federation={"rounds": rounds},
        runtime={"backend": "serial", "checkpoint_every": 2},
        tracking={"report": False},
    )


class After(fedgen.Observer):
    def __init__(self, round, action):
        self.after, self.action = round, action

    def round(self, record):
        if record.round == self.after:
            self.action()


def files_in(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file() and path.name != ".lock"}


@pytest.fixture
def no_locks(monkeypatch):
    monkeypatch.setattr(fcntl, "flock", lambda *arguments: None)
    monkeypatch.setattr("fedgen.server.store.per_client.client_store.PACKED_BYTES", 0)


@pytest.mark.ci
@pytest.mark.parametrize("round", [2, 4, 5], ids=["before a round", "before a checkpoint", "before the result"])
def test_the_older_job_ends_and_leaves_the_newer_ones_files(no_locks, tmp_path, round):
    folder, written = tmp_path / "run", {}

    def second_job():
        fedgen.resume(folder, rounds=7, progress=False)
        written.update(files_in(folder))

    with pytest.raises(TakenOver, match=str(folder)):
        fedgen.run(experiment(), folder, observers=[After(round, second_job)], progress=False)
    assert files_in(folder) == written
    assert [each.round for each in read_rounds(folder)] == [*range(7)]
    assert fedgen.Result.open(folder).sha256 == fedgen.run(experiment(7), tmp_path / "alone", progress=False).sha256


@pytest.mark.ci
def test_a_refused_job_and_the_commands_that_read_end_no_job(no_locks, tmp_path):
    folder = tmp_path / "run"

    def others():
        with pytest.raises(fedgen.SettingError, match="holds a run"):
            fedgen.run(experiment(), folder)
        with pytest.raises(fedgen.SettingError, match=r"training\.steps"):
            fedgen.resume(folder, overrides={"training.steps": 2})
        last_check = patch("fedgen.server.run.start._check_planned_rounds", side_effect=fedgen.SettingError("no"))
        with last_check, pytest.raises(fedgen.SettingError):
            fedgen.resume(folder, progress=False)
        list_runs(tmp_path)
        fedgen.Result.open(folder).model()

    assert fedgen.run(experiment(), folder, observers=[After(2, others)], progress=False).state == "completed"
    assert [each.round for each in read_rounds(folder)] == [*range(6)]


def test_a_killed_job_does_not_block_its_successor(tmp_path):
    folder = fedgen.run(experiment(2), tmp_path / "run", progress=False).folder
    (folder / OWNER).write_text("another-host 1 0123")
    assert fedgen.resume(folder, rounds=3, progress=False).state == "completed"
    assert not (folder / OWNER).exists()


def test_the_parent_of_a_killed_job_does_not_take_the_folder_back(tmp_path):
    folder = fedgen.run(experiment(2), tmp_path / "run", progress=False).folder
    (folder / OWNER).write_text("another-host 1 0123")
    before = files_in(folder)
    with pytest.raises(TakenOver):
        conclude(LostRun(folder, "killed", os.getpid()), [])
    assert files_in(folder) == before
    (folder / OWNER).write_bytes(signer(os.getpid()))
    assert conclude(LostRun(folder, "killed", os.getpid()), []).state == "failed"


def test_a_reader_that_holds_the_lock_for_a_moment_refuses_no_job(tmp_path):
    with (tmp_path / ".lock").open("wb") as reader:
        fcntl.flock(reader, fcntl.LOCK_SH)
        with patch.object(run_folder, "sleep", lambda seconds: reader.close()), run_folder.lock_folder(tmp_path):
            assert run_folder.is_in_use(tmp_path)


@pytest.mark.ci
def test_an_older_study_begins_no_further_run(no_locks, tmp_path, monkeypatch):
    from fedgen.server.study.execution import process_loop

    play_here(monkeypatch)
    monkeypatch.setattr("fedgen.server.study.study.Study.write", lambda study: None)
    options, written = {"out": tmp_path, "seeds": 2, "progress": False}, {}
    start = process_loop._start_or_resume

    def after_second_job(job, sender):
        monkeypatch.setattr(process_loop, "_start_or_resume", start)
        fedgen.sweep(experiment(3), rerun_changed=True, **options)
        written.update(files_in(tmp_path))
        return start(job, sender)

    monkeypatch.setattr(process_loop, "_start_or_resume", after_second_job)
    with pytest.raises(TakenOver):
        fedgen.sweep(experiment(3), **options)
    assert files_in(tmp_path) == written


@pytest.mark.ci
def test_only_the_ray_folder_of_a_dead_process_is_removed(tmp_path):
    folder = fedgen.run(experiment(2), tmp_path / "run", progress=False).folder
    of_original = run_folder.ray_home.__wrapped__()  # as if a copy of its run were resumed
    of_killed = tmp_path / f"{run_folder.PREFIX}killed"
    of_killed.mkdir()
    (of_killed / run_folder.LOCK).touch()
    for rounds, home in enumerate((of_original, of_killed), 3):
        (folder / run_folder.LOCK).write_text(str(home))
        fedgen.resume(folder, rounds=rounds, progress=False)
    assert (of_original.exists(), of_killed.exists()) == (True, False)
