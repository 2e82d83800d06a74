"""Recorded steps: the same bits as steps that are not, whatever becomes of a recording."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from torch import Tensor

from fedgen.server.run.result import Result
from fedgen.settings.experiment import Experiment
from fedgen.training.engines import cuda_graphs as graphs
from fedgen.training.engines.cuda_graphs import Captured, Recordings

Work = Callable[[], Tensor]


class Graphs:
    """CUDA graphs on the CPU: computes anew, in the same memory, whenever a recording is launched."""

    def __init__(self) -> None:
        self.recorded = self.launched = 0

    def captured(self, work: Work, memory: Any) -> Captured:
        self.recorded += 1
        returned = work()
        returned.fill_(torch.nan)

        def launch() -> None:
            self.launched += 1
            returned.copy_(work())

        return Captured(returned, launch, self)


@pytest.fixture
def pretended(monkeypatch: pytest.MonkeyPatch) -> Iterator[Graphs]:
    made = Graphs()
    monkeypatch.setattr(graphs, "DEVICES", ("cpu",))
    monkeypatch.setattr(graphs, "capture_graph", made.captured)
    return made


def refused(work: Work, memory: Any) -> Captured:
    raise RuntimeError("operation not permitted when stream is capturing")


def stale(work: Work, memory: Any) -> Captured:
    """Kernels whose numbers stay those of the recording."""
    return Captured(work() + 1, lambda: None)


def empty(work: Work, memory: Any) -> Captured:
    """Kernels on a stream that is not captured, which run at once."""
    return Captured(work(), lambda: None)


@pytest.fixture
def played(tiny: Callable[..., Experiment], run_in: Callable[..., Result]) -> Callable[[str], str]:
    """played(name) -> the hash of three rounds of three steps, some of them with fewer samples."""
    training = {"engine": "vmap", "batch_size": 7, "steps": 3, "optimizer": {"name": "adam"}}
    return lambda name: run_in(tiny(training=training, federation={"rounds": 3}), name).sha256


def test_recorded_steps_give_the_hash_of_others(played: Callable[[str], str], pretended: Graphs) -> None:
    with pytest.MonkeyPatch.context() as without:
        without.setattr(graphs, "DEVICES", ())
        expected = played("plain")
    assert pretended.recorded == 0
    assert played("recorded") == expected
    assert pretended.launched > pretended.recorded > 0


@pytest.mark.parametrize("captured", [refused, stale, empty])
def test_a_step_that_cannot_be_recorded_runs_without_a_graph(
    captured: Callable[[Work, Any], Captured], pretended: Graphs, monkeypatch: pytest.MonkeyPatch
) -> None:
    tried = []
    monkeypatch.setattr(graphs, "capture_graph", lambda work, memory: (tried.append(work), captured(work, memory))[1])
    recordings = Recordings()
    for number in range(5):
        x, out = torch.full((3,), float(number)), torch.empty(3)
        assert recordings("double", double, [x], out).tolist() == [3.0 * number]
        assert out.tolist() == [2.0 * number] * 3
    assert len(tried) == 1


def double(x: Tensor, out: Tensor) -> Tensor:
    torch.mul(x, 2, out=out)
    return x.sum(0, keepdim=True)


def test_a_step_is_recorded_for_its_shapes_unless_it_is_large(
    pretended: Graphs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(graphs, "LARGEST", 100)
    recordings = Recordings()
    for _ in range(3):
        for size in (2, 4, 8, 16):  # the last one has more than 100 bytes
            x, out = torch.ones(size), torch.empty(size)
            assert recordings("double", double, [x], out).item() == size
    assert pretended.recorded == 3


def test_a_failed_recording_leaves_the_streams_of_a_gpu_as_they_were(monkeypatch: pytest.MonkeyPatch) -> None:
    """Torch's own context manager of recordings, over a GPU that is not there."""
    now = ["of the run"]

    class Stream:
        def __init__(self, name: str) -> None:
            self.name = name

        def __enter__(self) -> None:
            self.before, now[0] = now[0], self.name

        def __exit__(self, *raised: object) -> None:
            now[0] = self.before

    class Graph:
        def capture_begin(self, *options: Any, **more: Any) -> None: ...

        def capture_end(self) -> None:
            raise RuntimeError("operation failed due to a previous error during capture")

    replaced = {
        "CUDAGraph": Graph, "stream": Stream, "current_device": lambda: 0,
        "current_stream": lambda: now[0], "set_stream": lambda stream: now.__setitem__(0, stream),
        "synchronize": lambda: None, "empty_cache": lambda: None,
    }  # fmt: skip
    for name, value in replaced.items():
        monkeypatch.setattr(torch.cuda, name, value)
    for name in ("_cuda_clearCublasWorkspaces", "_host_emptyCache"):
        monkeypatch.setattr(torch._C, name, lambda: None, raising=False)
    monkeypatch.setattr(graphs, "_capture_stream", lambda gpu: "of recordings")
    with pytest.raises(RuntimeError, match="previous error"):
        graphs.capture_graph(lambda: torch.ones(1), None)
    assert now == ["of the run"]


@pytest.mark.gpu
@pytest.mark.skipif(not torch.cuda.is_available(), reason="torch sees no GPU")
def test_a_gpu_repeats_the_bits_of_a_recorded_step() -> None:
    recordings = Recordings()
    for number in range(5):
        x, out = torch.full((3,), float(number), device="cuda"), torch.empty(3, device="cuda")
        assert recordings("double", double, [x], out).tolist() == [3.0 * number]
        assert out.tolist() == [2.0 * number] * 3
    assert all(recordings.known.values())
