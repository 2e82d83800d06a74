"""Client state in files: the same bits as in memory, whatever happens to the run, its folder or the disk."""

import os
import resource
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from killed import Acting, killed_run
from safetensors.torch import load_file

from fedgen import Experiment, Observer, Result, resume, run
from fedgen.errors import FedgenError
from fedgen.server.memory_plan import client_placement
from fedgen.server.run.result import RunFailed
from fedgen.server.store import checkpoint
from fedgen.server.store.checkpoint import CheckpointInfo, RunState
from fedgen.server.store.per_client import client_store

ROUNDS = 7
LARGE = "from fedgen.server.store.per_client import client_store; client_store.IN_MEMORY_BYTES = 0; "
NO_ROOM = "from fedgen.server.memory_plan import client_placement; client_placement.free_bytes = lambda: 0; "
MODES: dict[str, dict[str, Any]] = {
    "star": {"federation": {"cohort": 4}, "training": {"steps": 1, "method": "scaffold"}},
    "gossip": {
        "federation": {"mode": "gossip"},
        "training": {"steps": 1, "optimizer": {"name": "sgd", "momentum": 0.5}},
        "faults": {"churn": 0.2, "away": 2},
    },
}


def tables(mode: str, rounds: int = ROUNDS) -> dict[str, dict[str, Any]]:
    """Clients keep control variates, peers keep momentum."""
    return {
        "data": {"clients": 12, "partition": "iid"},
        "model": {"name": "logistic"},
        **MODES[mode],
        "federation": {**MODES[mode]["federation"], "rounds": rounds},
        "runtime": {"backend": "serial", "checkpoint_every": 2, "keep_checkpoints": 2},
        "tracking": {"report": False},
    }


def hashes(result: Result) -> tuple[str, str | None]:
    assert result.client_sha256 is not None
    return result.sha256, result.client_sha256


@pytest.fixture
def large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_store, "IN_MEMORY_BYTES", 0)


@pytest.fixture
def in_files(large: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_placement, "free_bytes", lambda: 0)


@pytest.fixture(scope="module", params=MODES)
def whole(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> tuple[str, Result]:
    """(mode, a run that keeps everything in memory)."""
    result = run(Experiment(**tables(request.param)), tmp_path_factory.mktemp("whole") / "run")
    assert not list(result.folder.rglob("*.clients"))
    return request.param, result


@pytest.mark.ci
def test_client_state_in_files_gives_the_same_hashes_as_in_memory(
    whole: tuple[str, Result], in_files: None, tmp_path: Path
) -> None:
    mode, expected = whole
    result = run(Experiment(**tables(mode)), tmp_path / "run")
    assert hashes(result) == hashes(expected)
    assert list(result.folder.rglob("*.clients"))


@pytest.mark.ci
def test_state_is_written_as_soon_as_the_memory_gets_short(
    whole: tuple[str, Result], large: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mode, expected = whole
    has_files = []

    class Shortening(Observer):
        def round(self, record: Any) -> None:
            has_files.append(any((tmp_path / "run").rglob("*.clients")))
            monkeypatch.setattr(client_placement, "free_bytes", lambda: 0 if record.round == 1 else 1 << 30)

    seldom_saved = Experiment(**tables(mode)).replace(runtime={"checkpoint_every": 5})
    assert hashes(run(seldom_saved, tmp_path / "run", observers=[Shortening()])) == hashes(expected)
    assert has_files[:3] == [False, False, True]


@pytest.mark.ci
def test_a_run_moves_to_files_and_its_folder_to_another_place(
    whole: tuple[str, Result], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its state grew too large after the fourth round; the sixth is played from a copy of the folder."""
    mode, expected = whole
    run(Experiment(**tables(mode, 3)), tmp_path / "run")
    monkeypatch.setattr(client_store, "IN_MEMORY_BYTES", 0)
    resume(tmp_path / "run", rounds=5)
    shutil.copytree(tmp_path / "run", tmp_path / "copy")
    shutil.rmtree(tmp_path / "run")
    assert hashes(resume(tmp_path / "copy", rounds=ROUNDS)) == hashes(expected)


@pytest.mark.ci
@pytest.mark.release(only=["0-written_rounds1"])
@pytest.mark.parametrize(("room", "written_rounds"), [(1 << 30, {1, 3, 5, 6}), (0, set(range(ROUNDS)))])
def test_state_with_room_is_written_only_by_checkpoints_and_every_moment_can_be_resumed(
    room: int, written_rounds: set[int], large: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A copy of the folder is what a kill would leave: after each round, and after each write to a file of state."""
    monkeypatch.setattr(client_placement, "free_bytes", lambda: room)
    write, finished, written, copies = client_store.RowFile.write, [], set(), []

    def copy_folder() -> None:
        copies.append(shutil.copytree(tmp_path / "run", tmp_path / f"copy {len(copies)}"))

    def write_and_copy(*arguments: Any) -> None:
        write(*arguments)
        written.add(len(finished))
        copy_folder()

    class Copying(Observer):
        def round(self, record: Any) -> None:
            finished.append(record)
            copy_folder()

    with monkeypatch.context() as patch:
        patch.setattr(client_store.RowFile, "write", write_and_copy)
        result = run(Experiment(**tables("star")), tmp_path / "run", observers=[Copying()])
    assert written == written_rounds
    assert {hashes(resume(copy)) for copy in copies} == {hashes(result)}


@pytest.mark.ci
@pytest.mark.release(unless=["room-gossip", "no room-star"])
@pytest.mark.parametrize("mode", ["star", "gossip"])
@pytest.mark.parametrize("before", [LARGE, LARGE + NO_ROOM], ids=["room", "no room"])
def test_a_killed_run_resumes_to_the_same_hash(mode: str, before: str, large: None, tmp_path: Path) -> None:
    rounds = killed_run(tables(mode), tmp_path / "killed", after=9, more=3, before=before)
    resumed = resume(tmp_path / "killed")
    assert hashes(resumed) == hashes(run(Experiment(**tables(mode, rounds)), tmp_path / "whole"))


@pytest.mark.ci
def test_damaged_client_state_invalidates_the_checkpoints_that_need_it(
    whole: tuple[str, Result], in_files: None, tmp_path: Path
) -> None:
    mode, expected = whole
    folder = run(Experiment(**tables(mode)), tmp_path / "run").folder / "checkpoints"
    file = min(folder.glob("*.clients"))
    before, newest = (set(load_file(path)[f"client/{file.stem}#places"].tolist()) for path in sorted(folder.glob("r*")))
    data = bytearray(file.read_bytes())
    data[min(newest - before) * len(data) // len(before | newest)] ^= 1
    file.write_bytes(data)
    result = resume(tmp_path / "run")
    assert (result.state, hashes(result)) == ("degraded", hashes(expected))
    assert "round-000007.safetensors is damaged" in result.message
    assert f"{file} is damaged" in result.message
    file.unlink()
    with pytest.raises(FedgenError, match=rf"no checkpoint .* can be read: .*{file.name} cannot be read: No such file"):
        resume(tmp_path / "run")


@pytest.mark.ci
def test_a_row_that_is_damaged_during_the_run_ends_it(in_files: None, tmp_path: Path) -> None:
    folder = tmp_path / "run" / "checkpoints"

    def damage() -> None:
        for path in folder.glob("*.clients"):
            path.write_bytes(bytes(path.stat().st_size))

    with pytest.raises(RunFailed, match=r"is damaged.*client"):
        run(Experiment(**tables("star", 30)), tmp_path / "run", observers=[Acting(damage)])


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("room", [0, 1, 3])
def test_a_disk_that_is_full_loses_nothing(
    room: int, whole: tuple[str, Result], in_files: None, tmp_path: Path, full_disk: Callable[[int], None]
) -> None:
    """room: rows that still fit. In gossip the checkpoint is larger and does not fit."""
    mode, expected = whole

    def fill() -> None:
        full_disk(max(path.stat().st_size for path in (tmp_path / "run").rglob("*.clients")) + room * 2600)

    with pytest.raises(RunFailed, match=r"cannot be written: .*File too large"):
        run(Experiment(**tables(mode)), tmp_path / "run", observers=[Acting(fill)])
    full_disk(resource.RLIM_INFINITY)
    assert hashes(resume(tmp_path / "run")) == hashes(expected)


def test_a_damaged_checkpoint_of_a_later_round_is_not_kept(tmp_path: Path) -> None:
    """It would take the place of the only good one."""
    folder = tmp_path / "checkpoints"
    folder.mkdir()
    (folder / "round-000009.safetensors").write_bytes(b"damaged")
    (folder / "round-000008.tmp").write_bytes(b"left by a killed run")
    checkpoint.save(tmp_path, RunState(4, {"model": torch.ones(3)}), CheckpointInfo({}, "", 0.0), keep=1)
    assert [path.name for path in folder.iterdir()] == ["round-000004.safetensors"]


@pytest.mark.ci
@pytest.mark.parametrize("spills", [False, True])
def test_state_of_many_tensors_needs_few_open_files(spills, large, tmp_path):
    state = {f"tensor{number}": torch.full((2, 3), float(number)) for number in range(300)}
    store, clients = client_store.ClientStore(tmp_path), torch.arange(2)
    store.commit(clients, state)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (len(os.listdir("/dev/fd")) + 100, limits[1]))
    try:
        if spills:
            store.settle()
        restored = client_store.ClientStore.restore(store.tensors(), tmp_path)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    torch.testing.assert_close(restored.take(clients), state)
