"""Which passes get a graph, and that results stay the same whatever becomes of it. They run on the mock GPU."""

import random
from collections import Counter, UserDict
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from pretended import GPU, PretendedGpu
from torch import nn
from torch.nn.utils.rnn import pack_sequence

from fedgen.basics.debugging import debugging
from fedgen.machine.device import OutOfMemory
from fedgen.machine.gpu_notes import take_gpu_notes
from fedgen.training.graphs import capture, memory
from fedgen.training.graphs.step import GraphStep
from fedgen.training.graphs.step_graphs import StepGraphs


@pytest.fixture(autouse=True)
def mock_gpu():
    take_gpu_notes()
    with PretendedGpu(graphs=True) as gpu:
        yield gpu
    take_gpu_notes()


class Doubling:
    """Runs a step that doubles its input and adds it to a total. `calls` counts its Python passes by size."""

    def __init__(self, extra=lambda: None, code=()):
        self.graphs, self.calls, self.extra = StepGraphs(), Counter(), extra
        self.total, self.expected_total = torch.zeros((), device=GPU), 0
        self.step = GraphStep("double", nn.Identity(), code, written=[self.total])

    def compute(self, x):
        self.calls[len(x)] += 1
        self.extra()
        self.total.add_(x.sum())
        return (x.mul_(2),)

    def run(self, *sizes):
        for number, size in enumerate(sizes):
            x = torch.full((size,), float(number), device=GPU)
            assert self.graphs.run(self.step, self.compute, (x,))[0].tolist() == [2.0 * number] * size
            self.expected_total += size * number
            assert (x.tolist(), self.total.item()) == ([number] * size, self.expected_total)


def test_shapes_are_recorded_when_they_recur():
    doubling = Doubling()
    doubling.run(2, 3, 2, 2, 2, 2)
    assert doubling.calls == {2: 3, 3: 1}  # twice as usual, and once in the capture
    assert take_gpu_notes() == ()


@pytest.mark.parametrize("draw", [lambda: torch.rand(1), np.random.rand, random.random])
def test_a_step_that_draws_on_the_host_gets_no_extra_pass(draw):
    doubling = Doubling(draw)
    doubling.run(*[2] * 5, *[3] * 3)
    assert doubling.calls == {2: 5, 3: 3}
    [note] = take_gpu_notes()
    assert "random numbers" in note


def refused(work, pool):
    raise RuntimeError("operation not permitted when stream is capturing")


def lacking_memory(work, pool):
    raise torch.OutOfMemoryError("CUDA out of memory")


def escaped(work, pool):
    """Kernels on a stream that is not captured, which run at once."""
    return capture.Captured(work(), lambda: None)


@pytest.mark.parametrize(
    ("captured", "reason"), [(refused, "not permitted"), (lacking_memory, "memory"), (escaped, "other results")]
)
def test_a_step_whose_recording_fails_runs_without_a_graph(captured, reason, monkeypatch):
    tried = []
    with monkeypatch.context() as patch:
        patch.setattr(capture, "capture_graph", lambda work, pool: (tried.append(work), captured(work, pool))[1])
        Doubling().run(*[3] * 5, *[4] * 3)
    [note] = take_gpu_notes()
    assert len(tried) == 1
    assert reason in note


def test_large_kernels_get_no_graph(mock_gpu):
    doubling = Doubling(lambda: vars(mock_gpu._activity).update(mean_tensor_bytes=1e9))
    doubling.run(*[2] * 5)
    assert doubling.calls == {2: 5}
    assert "busy" in take_gpu_notes()[0]


def test_the_most_frequent_shapes_keep_their_graphs(monkeypatch):
    monkeypatch.setattr(memory, "MOST_GRAPHS", 2)
    doubling = Doubling()
    doubling.run(1, 1, 2, 2, *[3, 4, 4, 5, 5] * 12)
    doubling.calls.clear()
    doubling.run(1, 2, 3, 4, 5)
    assert doubling.calls[1] == doubling.calls[2] == 1
    assert len(doubling.calls) == 3
    assert doubling.calls[4] + doubling.calls[5] <= 1


def test_graphs_stay_within_their_share_of_the_memory(mock_gpu):
    mock_gpu.cuda.capacity = 4000
    doubling = Doubling()
    doubling.run(*[300] * 4, *[100] * 4, *[50] * 4, *[10] * 4)  # the share is 250 values, and is full from 125
    assert doubling.calls == {300: 5, 100: 3, 50: 4, 10: 3}


def test_work_that_lacks_memory_is_repeated_once_without_graphs():
    doubling, attempts = Doubling(), []

    def work():
        attempts.append(None)
        raise torch.OutOfMemoryError("CUDA out of memory")

    doubling.run(2, 2, 2)
    with pytest.raises(OutOfMemory):
        doubling.graphs.release_if_needed(work)
    doubling.run(2, 2, 2)
    assert (len(attempts), doubling.calls) == (2, {2: 6})
    with pytest.raises(OutOfMemory):
        doubling.graphs.release_if_needed(work)
    assert len(attempts) == 3


def test_debug_mode_uses_no_graphs():
    doubling = Doubling()
    with debugging():
        doubling.run(*[2] * 5)
    assert (doubling.calls, take_gpu_notes()) == ({2: 5}, ())


def test_custom_code_is_compared_in_each_round_that_repeats_it():
    doubling = Doubling(code=[lambda: None])
    calls = []
    for round, steps in enumerate([4, 4, 1, 1, 4]):
        doubling.graphs.begin_block(round)
        doubling.run(*[2] * steps)
        calls.append(doubling.calls.pop(2))
    assert calls == [3, 1, 1, 1, 2]


def test_a_change_that_only_the_values_show_ends_the_graphs_of_custom_code():
    graphs, factors = StepGraphs(), [1.0]
    step = GraphStep("scale", nn.Identity(), code=[lambda: None])  # which does not lead to the factor
    for round, factors[0] in enumerate([1.0, 1.0, 2.0, 1.0, 3.0]):
        graphs.begin_block(round)
        for _ in range(3):
            (result,) = graphs.run(step, lambda x: (x * factors[0],), (torch.ones(1, device=GPU),))
            assert result.item() == factors[0]
    [note] = take_gpu_notes()
    assert "other results" in note


class Scaling(nn.Module):
    def __init__(self):
        super().__init__()
        self.factor, self.inner = 1.0, nn.Identity()
        self.register_buffer("weight", torch.ones(2, device=GPU))
        self.register_buffer("on_host", torch.ones(()))

    def forward(self, x):
        return self.inner(x) * self.factor * self.weight * float(self.on_host)


CHANGES = {
    "an attribute": lambda layer: setattr(layer, "factor", 2.0),
    "a buffer": lambda layer: setattr(layer, "weight", torch.full((2,), 2.0, device=GPU)),
    "a child": lambda layer: setattr(layer, "inner", nn.Hardtanh(2, 3)),
    "a value on the host": lambda layer: layer.on_host.fill_(2),
}


@pytest.mark.parametrize(
    ("change", "is_outside"), [*((change, True) for change in CHANGES), ("an attribute", False), ("a child", False)]
)
def test_a_layer_that_changes_between_two_replays_ends_them(change, is_outside):
    graphs, layer = StepGraphs(), Scaling()
    step = GraphStep("scale", nn.Identity(), code=[layer]) if is_outside else GraphStep("scale", layer)

    def run():
        return graphs.run(step, lambda x: (layer(x),), (torch.ones(2, device=GPU),))[0].tolist()

    assert [run() for _ in range(5)] == [[1, 1]] * 5
    assert take_gpu_notes() == ()
    CHANGES[change](layer)
    assert run() == [2, 2]
    assert "changes between steps" in take_gpu_notes()[0]


@dataclass(frozen=True, slots=True)
class Pair:
    x: torch.Tensor
    y: object = None


BATCHES = {
    "list": (lambda x: [x, x + 1], lambda batch: batch[0] * batch[1], True),
    "the same tensor twice": (lambda x: {"a": x, "b": x}, lambda batch: batch["a"].add_(1) * batch["b"], True),
    "UserDict": (lambda x: UserDict(ids=x), lambda batch: batch.pop("ids") * 2, True),
    "dataclass": (Pair, lambda batch: batch.x * 2, True),
    "number": (lambda x: Pair(x, int(x[0])), lambda batch: batch.x * batch.y, False),
    "text": (lambda x: (x, ["a" * int(x[0])]), lambda batch: batch[0] * len(batch[1][0]), False),
    "PackedSequence": (lambda x: pack_sequence([x.cpu()]).to(x.device), lambda batch: batch.data * 2, False),
}


@pytest.mark.parametrize("name", BATCHES)
def test_a_batch_is_replayed_only_if_all_its_values_are_on_the_gpu(name):
    make_batch, function, is_replayed = BATCHES[name]
    graphs, step, calls = StepGraphs(), GraphStep("batch", nn.Identity()), []

    def compute(batch):
        calls.append(None)
        return (function(batch),)

    for number in range(5):
        x = torch.full((2,), float(number))
        assert graphs.run(step, compute, (make_batch(x.to(GPU)),))[0].tolist() == function(make_batch(x)).tolist()
    assert len(calls) == (3 if is_replayed else 5)
    assert len(take_gpu_notes()) == (not is_replayed)


@pytest.mark.parametrize("is_deterministic", [True, False])
def test_only_non_deterministic_kernels_may_differ_in_their_last_digits(is_deterministic, monkeypatch):
    monkeypatch.setattr(torch, "are_deterministic_algorithms_enabled", lambda: is_deterministic)
    graphs, step, calls = StepGraphs(), GraphStep("noisy", nn.Identity()), []

    def compute(x):
        calls.append(None)
        return (x * (1 + 1e-6 * len(calls)),)

    for _ in range(6):
        graphs.run(step, compute, (torch.ones(2, device=GPU),))
    assert len(calls) == (7 if is_deterministic else 3)
