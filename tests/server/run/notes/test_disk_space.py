"""The forecast of the disk space that the clients' state will take."""

import shutil
from types import SimpleNamespace

import pytest
from messages import missing

from fedgen.federation import Federation
from fedgen.server.run.notes.disk_space import disk_warning

MODEL_BYTES = 4 * 650
SCAFFOLD = {"training": {"method": "scaffold"}, "data": {"clients": 100}}


def first_two(candidates, count):
    return candidates.clients[:count]


@pytest.fixture
def free(monkeypatch):
    def report(size_bytes, total=10**12):
        monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=size_bytes, total=total))

    return report


@pytest.mark.parametrize(
    ("tables", "models"),
    [
        ({**SCAFFOLD, "federation": {"rounds": 5000, "cohort": 2}}, 100),
        ({**SCAFFOLD, "federation": {"rounds": 3, "cohort": 2}}, 5.88),
        ({**SCAFFOLD, "federation": {"rounds": 5000, "cohort": 2}, "faults": {"newcomers": [5000] * 60}}, 40),
        ({**SCAFFOLD, "federation": {"rounds": 5000, "cohort": 2, "selection": f"{__name__}:first_two"}}, 2),
        ({"federation": {"mode": "gossip"}}, 12),
    ],
    ids=["all", "few rounds", "late newcomers", "custom selection", "gossip"],
)
def test_it_counts_the_clients_that_the_run_reaches(tables, models, tiny, free, tmp_path):
    federation = Federation(tiny(**tables))
    free(1.01 * models * MODEL_BYTES)
    assert disk_warning(federation, tmp_path) == ""
    free(0.99 * models * MODEL_BYTES)
    assert not missing(disk_warning(federation, tmp_path), f"about {models:.0f} ", "disk")


@pytest.mark.parametrize(
    ("federation", "runtime", "copies"),
    [
        ({"mode": "gossip", "rounds": 500}, {"checkpoint_every": "auto"}, 4),
        ({"mode": "gossip", "rounds": 5}, {"checkpoint_every": "auto"}, 2),
        ({"mode": "gossip", "rounds": 25}, {"checkpoint_every": 10}, 3),
        ({"cohort": 1.0, "rounds": 500}, {"keep_checkpoints": 1}, 2),
    ],
)
def test_state_that_changes_in_every_round_counts_once_per_checkpoint(
    federation, runtime, copies, tiny, free, tmp_path
):
    training = {} if "mode" in federation else {"method": "ditto"}
    planned = Federation(tiny(training=training, federation=federation, runtime=runtime))
    free(1.01 * copies * 12 * MODEL_BYTES)
    assert disk_warning(planned, tmp_path) == ""
    free(0.99 * copies * 12 * MODEL_BYTES)
    assert not missing(disk_warning(planned, tmp_path), "about 12 ", "disk")


def test_a_run_is_warned_and_not_refused(tiny, run_in, free):
    free(0)
    result = run_in(tiny(**SCAFFOLD))
    assert result.state == "completed"
    assert "disk_space" in [warning.topic for warning in result.warnings]


def test_stateless_clients_a_disk_without_a_size_and_stored_state_give_no_warning(tiny, free, tmp_path):
    free(0)
    assert disk_warning(Federation(tiny()), tmp_path) == ""
    federation = Federation(tiny(**SCAFFOLD))
    free(0, total=0)
    assert disk_warning(federation, tmp_path) == ""
    free(0)
    (tmp_path / "checkpoints").mkdir()
    (tmp_path / "checkpoints/control.clients").write_bytes(bytes(8 * MODEL_BYTES))
    assert disk_warning(federation, tmp_path) == ""
