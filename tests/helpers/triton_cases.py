"""Tests of SPSA's kernel in Triton's interpreter; test_triton.py runs them with TRITON_INTERPRET=1."""

from collections.abc import Callable, Iterator
from math import inf
from typing import Any

import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st
from pretended import GPU, OnGpu
from torch.utils._pytree import tree_map_only
from tracer import Tracer

from fedgen.machine.gpu_notes import take_gpu_notes
from fedgen.server.run.result import Result
from fedgen.settings.experiment import Experiment
from fedgen.spsa import directions
from fedgen.spsa.directions import DirectionStreams, choose_gpu_kernel
from fedgen.spsa.kernels import by_numpy, by_torch, by_triton

WORDS = st.integers(0, 2**32 - 1)
STREAMS = st.builds(DirectionStreams, st.integers(0, 2**64 - 1), WORDS, st.lists(WORDS, min_size=1, max_size=8))


@pytest.mark.parametrize("name", ["add_signs", "add_bytes"])
@given(STREAMS, st.integers(0, 5000), st.sampled_from([inf, 1.5]))
@example(DirectionStreams(2**64 - 1, 2**32 - 1, [2**32 - 1, *range(7)]), 2 * by_triton.TILE + 1, 1.5)
@example(DirectionStreams(1, 1, [1]), 1, inf)
@settings(max_examples=15)
def test_the_kernel_has_the_bits_of_numpy(name: str, stream: DirectionStreams, size: int, limit: float) -> None:
    if name == "add_bytes":
        stream = DirectionStreams(stream.seed, stream.step, stream.ids[:1])
    generator = torch.Generator().manual_seed(size)
    table = torch.randn(2 ** len(stream.ids) if name == "add_signs" else 256, generator=generator)
    expected = torch.randn(size + 2, generator=generator)
    expected[2::97] = torch.nan
    row = expected.clone()
    getattr(by_numpy, name)(expected[1:-1], stream, table, limit)
    getattr(by_triton, name)(row[1:-1], stream, table, limit)  # its neighbours must stay
    torch.testing.assert_close(row, expected, rtol=0, atol=0, equal_nan=True)


@pytest.fixture
def tracer(monkeypatch: pytest.MonkeyPatch) -> Iterator[Tracer]:
    """A mock GPU whose Triton is the interpreter."""
    kernel = by_triton.add_directions

    class Launcher:
        def __getitem__(self, grid: tuple[int]) -> Callable[..., None]:
            def launch(*args: Any) -> None:
                mock.launched()
                with torch._C._DisableTorchDispatch():
                    kernel[grid](*tree_map_only(OnGpu, lambda tensor: tensor.held, args))

            return launch

    monkeypatch.setattr(by_triton, "add_directions", Launcher())
    choose_gpu_kernel.cache_clear()
    with Tracer(triton=True) as mock:
        yield mock


def test_a_pass_is_one_launch_and_needs_no_memory(tracer: Tracer) -> None:
    assert choose_gpu_kernel(GPU) is by_triton
    weights = torch.zeros(20_000, device=GPU)
    before = tracer.cuda.allocated
    with tracer.counting() as counts:
        directions.add_signs(weights, 7, 0, range(8), torch.ones(256))
        directions.add_bytes(weights, 7, 0, 0, torch.ones(256))
    assert (counts.launches, counts.downloaded) == (2, 0)
    assert counts.peak < before + 3000  # the two tables
    assert weights.tolist() == [2] * 20_000


@pytest.mark.parametrize("distribution", ["signs", "normal"])
def test_a_run_has_the_hash_of_the_fallback(
    distribution: str,
    tracer: Tracer,
    tiny: Callable[..., Experiment],
    run_in: Callable[..., Result],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    method = {"name": "spsa", "directions": distribution}
    experiment = tiny(training={"method": method, "steps": None, "device": "cuda"})
    with tracer.counting() as counts:
        fused = run_in(experiment, "fused")
    assert any("by_triton" in line for line in counts.lines["launches"])
    monkeypatch.setattr(directions, "choose_gpu_kernel", lambda device: by_torch)
    assert run_in(experiment, "fallback").sha256 == fused.sha256


def test_a_kernel_with_other_bits_is_not_used(tracer: Tracer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(by_triton, "add_bytes", lambda *args: None)
    assert choose_gpu_kernel(GPU) is by_torch
    assert "other bits" in take_gpu_notes()[0]
