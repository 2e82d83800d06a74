"""Memory that is used again, and into which workers write the models of peers."""

import gc
import os
import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from process_pools import copying, experiment, pool_of  # noqa: F401

from fedgen import run
from fedgen.clients.gossip import peer_tasks
from fedgen.federation import Federation
from fedgen.server.pools.local import process_pool, shared_memory
from fedgen.server.pools.local.shared_memory import Memory, ReusableBuffers, is_in_shared_memory
from fedgen.server.store.logs import read_lines

pytestmark = pytest.mark.usefixtures("copying")

ROWS = torch.zeros(40, 1000)


@pytest.mark.parametrize("common", [False, True])
def test_memory_is_used_again_when_its_last_view_has_gone(common: bool) -> None:
    spare = ReusableBuffers(common)
    first = spare.empty_like(ROWS).fill_(1)
    address, view = first.data_ptr(), first[3:5].numpy()
    assert (first.shape, address % 64, is_in_shared_memory(first[3:])) == (ROWS.shape, 0, common)
    del first
    second = spare.empty_like(ROWS).fill_(2)
    assert (view == 1).all()
    del view
    narrow = spare.empty_like(ROWS, columns=999)
    assert narrow.shape == (40, 999)
    assert address not in (second.data_ptr(), narrow.data_ptr())
    assert spare.empty_like(ROWS).data_ptr() == address
    assert not is_in_shared_memory(second.clone())


def writes(federation: Federation, rows: torch.Tensor, number: int) -> tuple[float, int]:
    """(what was there, how much the worker has mapped)."""
    before = float(rows[number, 0])
    rows[number] = number
    return before, len(shared_memory._MAPPED)


@pytest.mark.ci
@pytest.mark.release(only=["True"])
@pytest.mark.parametrize("anew", [False, True])
def test_workers_read_and_write_in_place(anew: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process_pool, "can_fork", lambda threads: not anew)
    spare = ReusableBuffers(common=True)
    with pool_of(1, experiment()) as (pool, _):
        for value in (-1, -2, -3):
            rows = spare.empty_like(ROWS).fill_(value)
            assert list(pool.map(writes, range(3), rows[10:])) == [(value, 1)] * 3, "what was cleared is mapped no more"
            assert rows[9:14, -1].tolist() == [value, 0, 1, 2, value]
            del rows
            spare.clear()


@pytest.mark.ci
def test_cleared_memory_is_released_even_if_a_worker_has_mapped_it() -> None:
    spare = ReusableBuffers(common=True)
    kept, dropped = (spare.empty_like(ROWS).fill_(7) for _ in range(2))
    parcel = shared_memory.Window.of(dropped).message
    with pool_of(1, experiment()) as (pool, _):
        list(pool.map(writes, [0], dropped))
        assert os.fstat(parcel.file).st_blocks > 0
        del dropped
        spare.clear()
        assert os.fstat(parcel.file).st_blocks == 0
    assert (kept == 7).all()


GOSSIP: dict[str, dict[str, Any]] = {
    "plain": {},
    "momentum of the merge": {"federation": {"server_optimizer": {"momentum": 0.5}}},
    "what peers keep": {"training": {"optimizer": {"momentum": 0.9}}, "runtime": {"checkpoint_every": 2}},
    "variance correction": {"aggregation": {"wrappers": ["variance_correction"]}},
    "attack": {"aggregation": {"rule": "median"}, "byzantine": {"attack": "sign_flip", "clients": 2}},
    "attack that knows all": {"byzantine": {"attack": "alie", "clients": 2}},
    "faults": {"faults": {"loss": 0.2, "late": 0.2}},
    "virtual time": {"gossip": {"clock": "events"}, "virtual_time": {"training_ticks": [1, 1]}},
}


def gossip(case: str, **runtime: Any) -> Any:
    return experiment(federation={"mode": "gossip"}).replace(**GOSSIP[case]).replace(runtime=runtime)


@pytest.mark.release
@pytest.mark.parametrize("case", GOSSIP)
def test_gossip_in_shared_memory_gives_the_serial_result(case: str, tmp_path: Path) -> None:
    found = run(gossip(case), tmp_path / "processes")
    alone = run(gossip(case, backend="serial", workers="auto"), tmp_path / "serial")
    assert (found.state, found.sha256, found.metrics) == ("completed", alone.sha256, alone.metrics)


@pytest.mark.ci
@pytest.mark.parametrize("backend", ["serial", "processes"])
def test_three_arrays_of_all_models_serve_every_round(
    backend: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the garbage collector: no cycle keeps one."""
    made: list[bool] = []
    monkeypatch.setattr(shared_memory, "Memory", lambda size, common: made.append(common) or Memory(size, common))
    gc.disable()
    try:
        run(gossip("plain", backend=backend, workers="auto", checkpoint_every=2), tmp_path / "run")
    finally:
        gc.enable()
    assert made == [backend == "processes"] * 3


@pytest.mark.ci
@pytest.mark.parametrize("write", [1, 6])
def test_a_worker_that_dies_while_writing_does_not_change_the_hash(
    write: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first writes of a worker are those of training, the seventh is that of a merge."""
    place_rows, written = peer_tasks.place_rows, []

    def deadly(target: torch.Tensor, places: torch.Tensor, rows: torch.Tensor) -> None:
        if len(written) == write and not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            place_rows(target, places, torch.full_like(rows, torch.nan))
            os.kill(os.getpid(), signal.SIGKILL)
        written.append(1)
        place_rows(target, places, rows)

    monkeypatch.setattr(peer_tasks, "place_rows", deadly)
    found = run(gossip("plain", workers=1), tmp_path / "processes")
    alone = run(gossip("plain", backend="serial", workers="auto"), tmp_path / "serial")
    assert (found.state, found.sha256) == ("completed", alone.sha256)
    assert [event["event"] for event in read_lines(found.folder / "events.jsonl")].count("retried") == 1
