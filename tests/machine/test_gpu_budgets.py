"""What a round asks of the GPUs of several workers: syncs, models copied to or from the host, and copies in memory."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor
from tracer import Counts, Tracer

from fedgen import Experiment, resume, run
from fedgen.basics.leaves import RemoteRef, with_leaves
from fedgen.clients.remote_tensors import portable
from fedgen.clients.worker import Worker
from fedgen.federation import Federation
from fedgen.machine.device import on_host
from fedgen.rows import SLICE
from fedgen.server.pools.pool import TaskItems
from fedgen.server.rounds.gossip.loop import Gossip
from fedgen.server.rounds.star.loop import StarLoop
from fedgen.server.run.checkpointing import Recovery
from fedgen.server.run.runner import Runner
from fedgen.spsa import replica

Tiny = Callable[..., Experiment]


class Sent:
    """A tensor in Ray's object store, and whether a worker gets it on its GPU."""

    def __init__(self, tensor: Tensor) -> None:
        self.values = on_host(tensor).clone()
        self.device = tensor.device


class GpuCluster:
    """One worker on each node, in this process. All that leaves a worker passes through the host, as on Ray."""

    remote = True

    def __init__(self, federation: Federation, tracer: Tracer, workers: int) -> None:
        self.nodes = [f"node {number}" for number in range(workers)]
        self._tracer = tracer
        self._store: list[Any] = []
        self._workers = {node: Worker() for node in self.nodes}
        for tracer.role, worker in self._workers.items():
            worker.federation = Federation(federation.experiment, probe=federation.probe, on_host=False)
        tracer.role = "coordinator"

    def map(self, task: Any, items: Any, shared: Any, keep: int = 0) -> Iterator[Any]:
        shared = portable(shared)
        copies = {node: with_leaves(shared, Tensor, Tensor.clone) for node in self.nodes}
        places = items.nodes if isinstance(items, TaskItems) and items.nodes else [""] * len(items)
        for number, place in enumerate(places):
            node = self._tracer.role = place or self.nodes[number % len(self.nodes)]
            inputs = with_leaves((copies[node], portable(items[number])), RemoteRef, self._pulled)
            result = with_leaves(self._workers[node].run(task, *inputs), (RemoteRef, Tensor), self._stored)
            self._tracer.role = "coordinator"
            yield result

    def _stored(self, leaf: Any) -> Any:
        if isinstance(leaf, Tensor):
            return on_host(leaf).clone()
        self._store.append(with_leaves(leaf.value, Tensor, Sent))
        return RemoteRef(len(self._store) - 1, self._tracer.role)

    def _pulled(self, ref: RemoteRef[int]) -> RemoteRef[Any]:
        return RemoteRef(with_leaves(self._store[ref.value], Sent, lambda sent: sent.values.to(sent.device)))

    def fetch(self, ref: RemoteRef[int]) -> Any:
        return with_leaves(self._store[ref.value], Sent, lambda sent: sent.values)

    def close(self) -> None:
        self._store.clear()


class CountedError(BaseException):
    """Ends a run after the round that was counted."""


def counted(experiment: Experiment, folder: Path, workers: int) -> tuple[list[Counts], int]:
    """(the counts of the first two rounds, weights of the model); no workers: in the coordinator's process."""
    loop = Gossip if experiment.federation.mode == "gossip" else StarLoop
    original_run_round = loop.run_round
    rounds: list[Counts] = []
    sizes = []

    def counting_run_round(self: Any, session: Any, evaluate: bool) -> Any:
        sizes.append(session.federation.method.layout.size)
        with tracer.counting() as counts:
            record = original_run_round(self, session, False)
        assert not record.skipped
        assert not record.clients.failed
        rounds.append(counts)
        if len(rounds) == 2:
            raise CountedError
        return record

    backend = {"backend": "ray" if workers else "serial"}
    on_gpus = experiment.replace(training={"device": "cuda"}, runtime=backend, federation={"rounds": 20})
    with Tracer() as tracer, pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "run_round", counting_run_round)
        patch.setattr(Recovery, "retrieve", lambda *arguments: None)
        if workers:
            patch.setattr(Runner, "_start_pool", lambda runner, *others: GpuCluster(runner.federation, tracer, workers))
        with pytest.raises(CountedError):
            run(on_gpus, folder / "run")
    return rounds, sizes[0]


@pytest.mark.release
@pytest.mark.parametrize("workers", [3, 0])
@pytest.mark.parametrize("rule", ["flag", "mean"])
def test_a_round_of_15_clients_keeps_its_budget(rule: str, workers: int, tiny: Tiny, tmp_path: Path) -> None:
    n = 15
    experiment = tiny(
        data={"clients": n},
        model={"name": "resnet", "depth": 18},
        training={"batch_size": 4, "block": 1, "optimizer": {"lr": 0.01, "momentum": 0.9}},
        federation={"cohort": n},
        aggregation={"rule": rule},
    )
    (_, counts), size = counted(experiment, tmp_path, workers)
    assert counts.syncs <= 10 * n, counts.where("syncs")
    assert counts.models(size) <= (2 + 2 * n if workers else 1), (counts.where("uploaded"), counts.where("downloaded"))


@pytest.mark.release
def test_the_copies_of_gossip_grow_with_the_edges(tiny: Tiny, tmp_path: Path) -> None:
    for peers in (8, 16):
        experiment = tiny(
            data={"clients": peers},
            model={"name": "mlp", "hidden": [1000]},
            training={"block": 1, "engine": "sequential"},
            federation={"mode": "gossip"},
            gossip={"topology": {"name": "k_regular", "degree": 4}},
        )
        (_, counts), size = counted(experiment, tmp_path / str(peers), workers=4)
        assert counts.models(size) <= 1.05 * peers * (4 + 5), "each edge once, and each peer's model in and out twice"


SPSA = {"method": {"name": "spsa", "hash_every": 2}, "steps": None, "batch_size": 4}


@pytest.mark.release
@pytest.mark.parametrize("workers", [0, 2])
def test_spsa_holds_the_weights_once_on_each_gpu(
    workers: int, tiny: Tiny, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica, "CHUNK_SIZE", 1 << 19)  # as small beside this model as it is beside a large one
    monkeypatch.setattr(replica, "add_signs", lambda weights, *others: weights.add_(0))  # in place, as the kernel
    experiment = tiny(model={"name": "mlp", "hidden": [3000, 3000]}, training=SPSA, federation={"cohort": 2})
    rounds, size = counted(experiment, tmp_path, workers)
    assert max(counts.peak for counts in rounds) <= 1.2 * 4 * size
    assert not workers or not rounds[1].peaks["coordinator"]


@pytest.mark.release
def test_spsa_on_a_gpu_resumes_to_the_hash_of_the_host(tiny: Tiny, tmp_path: Path, gpu: torch.device) -> None:
    experiment = tiny(training={**SPSA, "engine": "sequential"}, federation={"rounds": 4})
    measured_on_gpu = run(experiment.replace(training={"device": "cuda"}), tmp_path / "measured on the gpu")
    assert measured_on_gpu.sha256 == run(experiment, tmp_path / "measured on the host").sha256
    experiment = experiment.replace(training={"optimizer": {"lr": 0.004}})  # which more rounds do not change
    on_cpu = run(experiment, tmp_path / "host")
    run(experiment.replace(training={"device": "cuda"}, federation={"rounds": 2}), tmp_path / "gpu")
    assert resume(tmp_path / "gpu", rounds=4).sha256 == on_cpu.sha256


@pytest.mark.ci
def test_blocks_and_slices_follow_the_budget_and_not_the_card(tiny: Tiny) -> None:
    def cut(capacity: int, **training: Any) -> tuple[Any, Any]:
        settings = {"device": "cuda", "engine": "sequential", **training}
        model = {"name": "mlp", "hidden": [4000]}
        with Tracer(capacity=capacity):
            federation = Federation(
                tiny(data={"clients": 24}, model=model, training=settings, federation={"cohort": 24})
            )
        return federation.experiment.training.block, federation.experiment.aggregation.slice

    assert cut(1 << 30) == cut(80 << 30) == (24, 56 * SLICE)
    assert cut(80 << 30, gpu_budget_mb=4) == (3, SLICE)
