"""A GPU with too little memory: fewer workers share it, then fewer clients train at once; no client is to blame."""

import json
import re
from collections import deque
from collections.abc import Callable
from itertools import count
from math import inf
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pretended
import pytest
import torch
from messages import missing
from tracer import Tracer

import fedgen.server.pools.on_ray.ray_cluster
import fedgen.server.pools.on_ray.ray_workers
from fedgen.clients.worker import WorkerStartup
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.machine.device import GpuLost, OutOfMemory, Stack
from fedgen.server.pools.on_ray.ray_broadcast import SharedInput
from fedgen.server.pools.on_ray.ray_pool import RayPool
from fedgen.server.pools.on_ray.ray_supervisor import SentBlock, WorkerSlot
from fedgen.server.pools.on_ray.ray_workers import CpuProgress, WorkerPlaces, fitting_workers
from fedgen.server.pools.pool import Interrupt, Usage
from fedgen.server.pools.worker_records import MapJob
from fedgen.server.run.result import Result, RunFailed
from fedgen.server.run.start import run
from fedgen.settings.experiment import Experiment
from fedgen.training.engine_interface import Task, Trained
from fedgen.training.engines.stacked import Stacked
from fedgen.training.engines.vmap import Vmap

RunIn = Callable[..., Result]
Tiny = Callable[..., Experiment]
Lacking = Callable[[int], None]


@pytest.fixture
def lacking(monkeypatch: pytest.MonkeyPatch) -> Lacking:
    """lacking(most): memory for no more clients at once."""
    train = Stacked.train

    def lack(most: int) -> None:
        def limited(self: Stacked, task: Task) -> Trained:
            if len(task.start) > most:
                raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB.")
            return train(self, task)

        monkeypatch.setattr(Stacked, "train", limited)

    return lack


def notes(result: Result, event: str) -> list[str]:
    lines = (result.folder / "events.jsonl").read_text().splitlines()
    return [line["reason"] for line in map(json.loads, lines) if line.get("event") == event]


@pytest.mark.ci
@pytest.mark.parametrize("mode", ["star", "gossip"])
def test_fewer_clients_train_at_once_and_all_of_them_take_part(
    mode: str, tiny: Tiny, run_in: RunIn, lacking: Lacking
) -> None:
    tables: dict[str, Any] = {
        "federation": {"mode": mode, **({"cohort": 8} if mode == "star" else {})},
        "training": {"engine": "stacked", "block": 8},
    }
    whole = run_in(tiny(**tables), "whole")
    lacking(3)
    result = run_in(tiny(**tables), "short")
    assert result.metrics == pytest.approx(whole.metrics, rel=1e-5)
    reasons = notes(result, "memory")
    assert [re.search(r"train (\d+) clients", reason)[1] for reason in reasons] == ["8", "4"]
    assert not notes(result, "failed")


@pytest.mark.ci
def test_a_gpu_without_memory_for_one_client_ends_the_run(tiny: Tiny, run_in: RunIn, lacking: Lacking) -> None:
    lacking(0)
    with pytest.raises(RunFailed, match=r"one client.*training\.batch_size"):
        run_in(tiny(training={"engine": "stacked"}), "none")


@pytest.mark.ci
@pytest.mark.parametrize("work", ["fedgen.aggregation.median.Median.aggregate", "fedgen.models.model.Model.evaluate"])
def test_out_of_memory_outside_training_ends_the_run_with_advice(
    work: str, tiny: Tiny, run_in: RunIn, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lacking(*args: Any, **settings: Any) -> None:
        raise torch.OutOfMemoryError("CUDA out of memory.")

    monkeypatch.setattr(work, lacking)
    with pytest.raises(RunFailed, match=r"too little memory; lower training\.batch_size"):
        run_in(tiny(aggregation={"rule": "median"}), "none")


@pytest.mark.parametrize(
    ("raised", "expected"),
    [
        (torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB."), OutOfMemory),
        (torch.AcceleratorError("CUDA error: out of memory"), OutOfMemory),
        (RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`"), OutOfMemory),
        (
            RuntimeError("cusolver error: CUSOLVER_STATUS_INTERNAL_ERROR, when calling `cusolverDnCreate()`"),
            OutOfMemory,
        ),
        (RuntimeError("cuDNN error: CUDNN_STATUS_ALLOC_FAILED"), OutOfMemory),
        (torch.AcceleratorError("CUDA error: an illegal memory access was encountered"), GpuLost),
    ],
)
def test_a_gpu_error_is_not_blamed_on_clients(
    raised: Exception, expected: type[FedgenError], tiny: Tiny, run_in: RunIn, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It fails where a method computes, outside of an engine."""

    def failing(*args: Any, **settings: Any) -> None:
        raise raised

    monkeypatch.setattr("fedgen.methods.sgd.LocalSgd.client_update", failing)
    with pytest.raises(RunFailed) as failure:
        run_in(tiny(training={"engine": "stacked"}), "failed")
    assert isinstance(failure.value.__cause__, expected)
    assert "clients failed" not in str(failure.value)


def test_a_worker_that_finds_no_memory_at_its_start_makes_room(monkeypatch: pytest.MonkeyPatch) -> None:
    pool = object.__new__(RayPool)
    pool._ray = SimpleNamespace(
        get=lambda ref: WorkerStartup(1, failure="the GPU has too little memory", out_of_memory=True)
    )
    pool._connection = SimpleNamespace(own=True)  # type: ignore[assignment]
    pool._room = WorkerPlaces(pool._ray, 0, 4)
    pool._slots = [WorkerSlot("actor", f"startup {number}") for number in range(4)]
    pool._on_event = lambda event, reason: reasons.append(reason)
    reasons: list[str] = []
    hired: list[int] = []
    monkeypatch.setattr(pool, "_end_worker", lambda seat: [])
    monkeypatch.setattr(pool, "_start_workers", hired.append)
    monkeypatch.setattr(pool, "_fetch_output", lambda slot: None)
    pool._greet(pool._slots[0])
    assert (pool._room.per_gpu, hired) == (2, [2])
    (note,) = reasons
    assert not missing(note, "4 workers", "2 share")
    pool._room = WorkerPlaces(pool._ray, 0, 1)
    with pytest.raises(FedgenError, match=r"Ray worker.*too little memory"):
        pool._greet(pool._slots[0])


def test_the_limit_of_clients_at_once_never_grows() -> None:
    stack = Stack()
    stack.halve(OutOfMemory(9))
    stack.halve(OutOfMemory(64))
    assert stack.most == 4


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize(("capacity", "workers"), [(8_000_000_000, 11), (1_000_000_000, 1), (700_000, 1)])
@pytest.mark.parametrize("method", ["sgd", "spsa"])
def test_workers_per_gpu_follow_from_the_memory_of_the_method(
    method: str, capacity: int, workers: int, tiny: Tiny
) -> None:
    """SPSA computes no gradients in the trial."""
    training = {"device": "cuda", "block": 4, "method": method, **({"steps": None} if method == "spsa" else {})}
    with Tracer() as tracer:
        federation = Federation(tiny(model={"name": "mlp", "hidden": [2000]}, training=training))
        tracer.cuda.capacity = capacity
        with tracer.counting() as counts:
            assert fitting_workers(federation, None, None) == workers
    trained = any(line.startswith("fedgen.training.engines.vmap") for line in counts.lines["launches"])
    assert trained == (method == "sgd" and capacity > 700_000)


def test_the_progress_counter_stops_while_the_gpu_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    """The process spins meanwhile, so that its CPU time goes on."""
    monkeypatch.setattr(fedgen.server.pools.on_ray.ray_workers, "process_time", count(1).__next__)
    pulse = CpuProgress()
    with pretended.PretendedGpu() as mock:
        assert [pulse.worked_s() for _ in range(2)] == [1, 2]
        mock.cuda.hangs = True
        assert [pulse.worked_s() for _ in range(2)] == [2, 2]
        mock.cuda.hangs = False
        assert pulse.worked_s() == 3


def test_blocks_of_replaced_workers_are_requeued_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Both blocks of a worker lack memory at a time: the second answer comes from a worker that is gone."""

    class Failed(Exception):
        cause = OutOfMemory(2)

    def get(ref: str) -> None:
        raise Failed

    pool = object.__new__(RayPool)
    pool._ray = SimpleNamespace(get=get, kill=lambda actor: None, exceptions=SimpleNamespace(RayTaskError=Failed))
    pool._room = WorkerPlaces(pool._ray, 0, 4)
    pool._interrupt = Interrupt()
    pool._on_event = lambda event, reason: None
    pool._supervised_at = inf
    pool._usage = Usage()
    monkeypatch.setattr(pool, "_ready", lambda: {"first", "second"})
    monkeypatch.setattr(pool, "_send", lambda job: None)
    monkeypatch.setattr(pool, "_start_workers", lambda workers: None)
    monkeypatch.setattr(pool, "_fetch_output", lambda slot: None)
    job = MapJob([0, 1], SharedInput(b"", {}), 0, deque())
    flights = deque(SentBlock(job, number, ref, []) for number, ref in enumerate(("first", "second")))
    pool._slots = [WorkerSlot("actor", None, running=flights)]
    pool._step(job)
    assert (list(job.waiting), pool._room.per_gpu) == ([1, 0], 2)


LACKING = """
import torch

from fedgen.training.engines.vmap import Vmap

def limited(self, task, train=Vmap.train):
    if len(task.start) > 1:
        raise torch.OutOfMemoryError("CUDA out of memory.")
    return train(self, task)

Vmap.train = limited
"""


@pytest.mark.release
def test_workers_restart_with_more_memory_each(
    user_module: Callable[[str, str], Path],
    tiny: Tiny,
    two_gpus: None,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    """First fewer share a GPU, then each trains fewer clients at once."""
    monkeypatch.setattr(Vmap, "train", Vmap.train)
    user_module("pretending", pretended.IN_WORKERS + LACKING)
    experiment = tiny(
        data={"dataset": "pretending:OnGpus"},
        training={"device": "cuda", "block": 2},
        federation={"cohort": 8},
        runtime={"backend": "ray", "workers": 4, "workers_per_gpu": 2},
    )
    result = run(experiment, tmp_path / "run", search_path=(str(tmp_path), str(Path(pretended.__file__).parent)))
    assert result.state == "completed"
    assert [re.search(r"\d+ \w+", reason)[0] for reason in notes(result, "memory")] == ["2 workers", "2 clients"]
