"""Where a folder cannot be renamed, a run is moved aside by copying, which may be killed at any point."""

import errno
import shutil
from itertools import count
from pathlib import Path
from unittest.mock import patch

import pytest
from failing_files import Faults

from fedgen.server.store.superseded import finish_interrupted_moves, supersede, superseded_runs

FILES = {name: name.encode() for name in ("resolved.toml", "privacy.json", "result.json", "checkpoints/round-1")}


class Kill(Faults):
    """No operation succeeds from that of `number` on."""

    def note(self, name, path):
        self.operations.append(name)
        if len(self.operations) > self.number:
            raise SystemExit


def counted_runs(study):
    return [*(path.parent for path in study.glob("runs/*/resolved.toml")), *superseded_runs(study)]


def contents_of(run):
    return {name: (run / name).read_bytes() for name in FILES}


@pytest.mark.ci
def test_a_run_counts_once_and_is_whole_after_a_kill_at_any_point(tmp_path):
    study = tmp_path / "study"
    for number in count():
        shutil.rmtree(study, ignore_errors=True)
        (study / "runs/a/checkpoints").mkdir(parents=True)
        for name, contents in FILES.items():
            (study / "runs/a" / name).write_bytes(contents)
        with patch.object(Path, "rename", side_effect=OSError(errno.ENOTSUP, "Operation not supported")):
            try:
                with Kill(study, number).active():
                    supersede(study, ["a"])
                break
            except SystemExit:
                assert [*map(contents_of, counted_runs(study))] == [FILES]
            finish_interrupted_moves(study)
            supersede(study, [run.name for run in study.glob("runs/*")])
        assert [*map(contents_of, counted_runs(study))] == [FILES]
        assert [*study.glob("runs/*"), *study.rglob(".copying")] == []
    assert number > 20
    assert counted_runs(study) == [study / "superseded/1/a"]
