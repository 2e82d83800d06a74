"""The pool of processes of one machine: the bits of one process, workers that die or hang, and what is left behind."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from itertools import islice
from pathlib import Path
from typing import Any

import forked
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from messages import missing
from paths import HELPERS
from process_pools import (
    copying,  # noqa: F401
    experiment,
    pool_of,
)

from fedgen import Experiment, Observer, Result, RoundRecord, run
from fedgen.basics.leaves import RemoteRef
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.server.pools import forks
from fedgen.server.pools.local import process_pool
from fedgen.server.pools.local.process_pool import ProcessPool
from fedgen.server.pools.local.shared_messages import LARGE, SharedMessage, receive, send
from fedgen.server.pools.pool import BlockFailure
from fedgen.server.store.logs import read_lines

# Records between processes.


@pytest.mark.ci
@given(st.integers(0, 3 * LARGE), st.sampled_from([torch.uint8, torch.float32, torch.bfloat16, torch.int64]))
@settings(max_examples=30, deadline=None)
def test_a_message_round_trips_through_a_socket(size: int, dtype: torch.dtype) -> None:
    import socket

    here, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    tensor = (torch.arange(size) % 200).to(dtype)
    inside = SharedMessage.of({"own": tensor[::2]})
    with here, there:
        send(here, ("text", tensor, [inside] * 300, torch.tensor(2.5)))
        text, found, parcels, number = receive(there)
    assert (text, float(number), len(parcels)) == ("text", 2.5, 300)
    assert torch.equal(found, tensor)
    assert torch.equal(parcels[-1].opened()["own"], tensor[::2])
    found.zero_()
    assert torch.equal(parcels[0].opened()["own"], tensor[::2]), "who writes has a copy of its own"


def test_shared_memory_works_in_a_python_without_memfd_create(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    message = SharedMessage.of(torch.arange(3))
    assert message.opened().tolist() == [0, 1, 2]
    assert not os.get_inheritable(message.file)


# The same bits.


CASES: dict[str, dict[str, Any]] = {
    "star": {},
    "sliced rows": {"aggregation": {"rule": "median"}, "byzantine": {"attack": "alie", "clients": 2}},
    "what clients keep": {"training": {"method": "scaffold"}},
    "gossip": {"federation": {"mode": "gossip"}},
    "virtual time": {"federation": {"mode": "gossip", "rounds": 30}, "gossip": {"clock": "events"}},
}


@pytest.mark.ci
@pytest.mark.release(unless=["star"])
@pytest.mark.parametrize("case", CASES)
def test_worker_processes_give_the_serial_hash(case: str, tmp_path: Path, copying: None) -> None:
    chosen = experiment(**CASES[case])
    found = run(chosen, tmp_path / "processes")
    alone = run(chosen.replace(runtime={"backend": "serial", "workers": "auto"}), tmp_path / "serial")
    assert (found.state, found.sha256) == ("completed", alone.sha256)


@pytest.mark.ci
def test_spawned_workers_give_the_serial_hash(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As where a user's module has threads of its own."""
    monkeypatch.setattr(process_pool, "can_fork", lambda threads: False)
    found = run(experiment(), tmp_path / "processes")
    alone = run(experiment(runtime={"backend": "serial", "workers": "auto"}), tmp_path / "serial")
    assert (found.state, found.sha256) == ("completed", alone.sha256)


@pytest.mark.release
@pytest.mark.parametrize("workers", [8, 16])
def test_more_workers_than_cores_all_get_work(
    workers: int, tmp_path: Path, copying: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And give the same hash."""
    working: set[int] = set()
    receive_result = ProcessPool._receive

    def seen(pool: ProcessPool, job: Any, seat: Any) -> None:
        working.add(seat.process.pid)
        receive_result(pool, job, seat)

    monkeypatch.setattr(ProcessPool, "_receive", seen)
    many = experiment(data={"clients": 32}, training={"block": 1}, federation={"cohort": 32, "rounds": 2})
    found = run(many.replace(runtime={"workers": workers}), tmp_path / "processes")
    alone = run(many.replace(runtime={"backend": "serial", "workers": "auto"}), tmp_path / "serial")
    assert (found.state, found.sha256) == ("completed", alone.sha256)
    assert len(working) == workers


# Workers that are lost.


def process(federation: Federation, pause_s: float, number: int) -> int:
    time.sleep(pause_s)
    return os.getpid()


class Killing(Observer):
    """Ends a worker after the second round, and no process that other tests began."""

    def __init__(self) -> None:
        self.others = {*workers_of(os.getpid())}

    def round(self, record: RoundRecord) -> None:
        if record.round == 1:
            os.kill(min({*workers_of(os.getpid())} - self.others), signal.SIGKILL)


def workers_of(parent: int) -> list[int]:
    return [int(each) for each in Path(f"/proc/{parent}/task/{parent}/children").read_text().split() if alive(each)]


@pytest.mark.ci
def test_a_killed_worker_does_not_change_the_hash(tmp_path: Path, copying: None) -> None:
    found = run(experiment(), tmp_path / "processes", observers=[Killing()])
    alone = run(experiment(runtime={"backend": "serial", "workers": "auto"}), tmp_path / "serial")
    assert (found.state, found.sha256) == ("completed", alone.sha256)
    [retried] = [event for event in read_lines(found.folder / "events.jsonl") if event["event"] == "retried"]
    assert not missing(retried["reason"], "SIGKILL", "memory", "computed again")


def dies(federation: Federation, deadly: int, number: int) -> int:
    if number == deadly:
        os._exit(7)
    return number


@pytest.mark.ci
def test_a_block_that_kills_its_workers_fails_alone(copying: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process_pool, "DEATHS", 1)
    with pool_of(2, experiment()) as (pool, messages):
        zero, failed, *others = pool.map(dies, range(6), 1)
        assert (zero, others) == (0, [2, 3, 4, 5])
    assert isinstance(failed, BlockFailure)
    assert "2 workers died while they computed it" in failed.reason
    assert ["exit code 7" in each for each in messages] == [True, True]


def waits(federation: Federation, stuck: int, number: int) -> int:
    """A block that works for long, and one that waits for ever."""
    began = time.process_time()
    while time.process_time() - began < 0.05:
        pass
    if number == stuck:
        signal.pause()
    return number


@pytest.mark.ci
def test_an_idle_block_times_out_and_a_busy_one_does_not(copying: None) -> None:
    with pool_of(2, experiment(runtime={"block_timeout_s": 1.5})) as (pool, messages):
        assert list(pool.map(waits, range(4), -1)) == [0, 1, 2, 3]
        assert messages == []
        zero, failed, *others = pool.map(waits, range(4), 1)
    assert (zero, others) == (0, [2, 3])
    assert failed == BlockFailure("2 workers did nothing for runtime.block_timeout_s = 1.5")


class Odd(Exception):
    def __init__(self, one: int, two: int) -> None:
        super().__init__(f"{one} and {two}")


def fails(federation: Federation, kind: str, number: int) -> int:
    raise Odd(1, 2) if kind == "odd" else FedgenError("said plainly")


@pytest.mark.ci
def test_errors_of_tasks_come_back(copying: None) -> None:
    with pool_of(1, experiment()) as (pool, _):
        with pytest.raises(FedgenError, match="said plainly"):
            list(pool.map(fails, range(3), ""))
        with pytest.raises(FedgenError, match="1 and 2"):
            list(pool.map(fails, range(3), "odd"))
        assert len({*pool.map(process, range(3), 0.0)}) == 1, "the worker goes on"


# Values that stay with the workers.


def keeps(federation: Federation, shared: torch.Tensor, number: int) -> RemoteRef[torch.Tensor]:
    return RemoteRef(shared + number)


def sums(federation: Federation, shared: None, item: tuple[RemoteRef[torch.Tensor], ...]) -> float:
    return float(sum(held.value.sum() for held in item))


@pytest.mark.ci
@pytest.mark.parametrize("sparing", [False, True])
def test_results_kept_on_a_worker_can_be_read_by_other_processes(sparing: bool, copying: None) -> None:
    with pool_of(3, experiment(), sparing=sparing) as (pool, _):
        for size in (3, 100_000):
            held = tuple(pool.map(keeps, range(5), torch.ones(size), keep=1))
            assert [float(pool.fetch(each)[0]) for each in held] == [1, 2, 3, 4, 5]
            assert list(pool.map(sums, [held, held[:1]], None)) == [15 * size, size]


# Only where it saves time.


@pytest.mark.ci
def test_small_blocks_stay_in_this_process(copying: None, monkeypatch: pytest.MonkeyPatch) -> None:
    with pool_of(2, experiment(), sparing=True) as (pool, _):
        monkeypatch.setattr(process_pool, "SENDING_S", 10.0)
        assert {*pool.map(process, range(9), 0.0)} == {os.getpid()}
    with pool_of(2, experiment(), sparing=True) as (pool, _):
        monkeypatch.setattr(process_pool, "SENDING_S", 0.001)
        mixed = list(pool.map(process, range(9), 0.05))
        assert mixed[0] == os.getpid(), "nothing else was known of such blocks"
        assert len({*mixed[1:]} - {os.getpid()}) == 2


@pytest.mark.ci
def test_workers_start_once_the_time_saved_would_cover_their_startup(
    copying: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process_pool.BlockCosts, "saved_s", lambda *costs: 0.3 * process_pool.START_S)
    with pool_of(2, experiment(), sparing=True) as (pool, _):
        here = [{*islice(pool.map(process, range(4), 0.0), 4)} == {os.getpid()} for _ in range(5)]
    assert here == [True, True, True, False, False]


# Nothing is left.


ENDLESS = """
import sys
sys.path.insert(0, {tests!r})
from process_pools import experiment
from fedgen import run
from fedgen.server.pools.local import process_pool
if {anew}:
    process_pool.can_fork = lambda threads: False
run(experiment(federation={{"rounds": 100_000}}), {folder!r})
"""


@pytest.mark.ci
@pytest.mark.release(unless=["9-False"])
@pytest.mark.parametrize(
    ("number", "anew"), [(signal.SIGKILL, False), (signal.SIGKILL, True), (signal.SIGINT, False), (signal.SIGINT, True)]
)
def test_workers_end_with_the_run(number: int, anew: bool, tmp_path: Path) -> None:
    code = ENDLESS.format(tests=str(HELPERS), folder=str(tmp_path / "run"), anew=anew)
    child = subprocess.Popen([sys.executable, "-c", code], stderr=subprocess.DEVNULL)
    while len(read_lines(tmp_path / "run" / "metrics.jsonl")) < 3:
        assert child.poll() is None
        time.sleep(0.05)
    workers = workers_of(child.pid)
    assert len(workers) == 2
    shared = {*os.listdir("/dev/shm")}
    child.send_signal(number)
    child.wait()
    deadline = time.monotonic() + 10
    while any(alive(worker) for worker in workers):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    assert not [name for name in {*os.listdir("/dev/shm")} - shared if "fedgen" in name]


def alive(process: int | str) -> bool:
    try:
        return "\nState:\tZ" not in Path(f"/proc/{process}/status").read_text()
    except OSError:
        return False


@pytest.mark.release
def test_auto_takes_processes_once_they_save_time(
    tiny: Callable[..., Experiment], run_in: Callable[..., Result], monkeypatch: pytest.MonkeyPatch, copying: None
) -> None:
    monkeypatch.setattr("fedgen.server.run.pool_factory.default_workers", lambda: 2)
    monkeypatch.setattr("fedgen.server.run.backend.cores", lambda: 2)
    hired: list[int] = []
    monkeypatch.setattr(process_pool, "fork", lambda work, others: hired.append(1) or forks.fork(work, others))
    monkeypatch.setattr(process_pool, "SENDING_S", 0.0)
    monkeypatch.setattr(process_pool, "START_S", 0.0)
    quick = run_in(tiny(training={"block": 1}, runtime={"backend": "auto"}), "auto")
    assert len(hired) == 2
    assert quick.sha256 == run_in(tiny(training={"block": 1}), "serial").sha256


BUSY = """
import os, sys, time
from fedgen import Experiment
from fedgen.federation import Federation
from fedgen.server.pools.local import process_pool
from fedgen.server.pools.pool import Interrupt
sys.path.insert(0, {tests!r})
from process_pools import busy, experiment
process_pool.can_fork = lambda threads: not {anew}
pool = process_pool.ProcessPool(Federation(experiment()), lambda: 1, Interrupt(), ({tests!r},))
list(pool.map(busy, [0], {file!r}))
"""


@pytest.mark.ci
@pytest.mark.release(only=["True"])
@pytest.mark.parametrize("anew", [False, True])
def test_a_block_does_not_outlive_a_killed_run(anew: bool, tmp_path: Path) -> None:
    file = tmp_path / "worker"
    code = BUSY.format(tests=str(HELPERS), file=str(file), anew=anew)
    with forked.killed_at_exit(code, tmp_path) as is_running:
        while not (file.exists() and file.read_text()):
            assert is_running()
            time.sleep(0.05)
    deadline = time.monotonic() + 10
    while alive(file.read_text()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
