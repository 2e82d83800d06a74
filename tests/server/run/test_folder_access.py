"""A run's folder after a kill during its first files, beside another job, and without file locks."""

import errno
from unittest.mock import patch

import pytest

from fedgen import SettingError, run
from fedgen.server.pools.pool import Interrupt
from fedgen.server.pools.verification import verdicts
from fedgen.server.run import start


@pytest.mark.ci
def test_a_run_works_without_file_locks(tiny, tmp_path):
    with patch("fcntl.flock", side_effect=OSError(errno.ENOSYS, "Function not implemented")):
        assert run(tiny(), tmp_path / "run").state == "completed"


def test_a_study_shares_its_verdicts_without_file_locks(tmp_path):
    token = verdicts.VERDICT_FOLDER.set(tmp_path)
    try:
        with patch("fcntl.lockf", side_effect=OSError(errno.ENOLCK, "No locks available")):
            assert [verdicts.verify_once("code", verify, Interrupt()) for verify in ("a".upper, "b".upper)] == [
                "A",
                "A",
            ]
    finally:
        verdicts.VERDICT_FOLDER.reset(token)


@pytest.mark.ci
def test_a_run_that_was_killed_among_its_first_files_starts_again(tiny, tmp_path):
    with patch.object(start, "partition_record", side_effect=SystemExit), pytest.raises(SystemExit):
        run(tiny(), tmp_path / "run", resume=True)
    assert (tmp_path / "run/experiment.toml").exists()
    assert run(tiny(), tmp_path / "run", resume=True).state == "completed"


def test_the_users_own_files_are_not_taken_for_those(tiny, tmp_path):
    for name in ("environment.json", "experiment.toml"):
        (tmp_path / name).write_text("{}")
    with pytest.raises(SettingError, match="would overwrite"):
        run(tiny(), tmp_path, resume=True)
    assert (tmp_path / "experiment.toml").read_text() == "{}"


@pytest.mark.ci
def test_a_slow_job_leaves_a_run_alone_that_has_finished_meanwhile(tiny, tmp_path):
    make_folder = start.run_folder.make
    logs = []

    def after_another_job(folder, named):
        with patch.object(start.run_folder, "make", make_folder):
            run(tiny(), folder)
        logs.append((folder / "metrics.jsonl").read_text())
        return make_folder(folder, named)

    is_refused = pytest.raises(SettingError, match=r"^the folder .* holds a run")
    with patch.object(start.run_folder, "make", after_another_job), is_refused:
        run(tiny(), tmp_path / "run")
    assert [(tmp_path / "run/metrics.jsonl").read_text()] == logs
