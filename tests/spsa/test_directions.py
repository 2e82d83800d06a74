"""Directions: every implementation gives the bits of a slow reference, written from `Streams.words`."""

import errno
from collections.abc import Callable, Sequence
from math import inf
from types import ModuleType
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from fedgen.errors import SettingError
from fedgen.spsa import directions
from fedgen.spsa.directions import add_bytes, add_signs
from fedgen.spsa.kernels import by_numba, by_numpy, by_torch
from fedgen.streams import Streams

IMPLEMENTATIONS = pytest.mark.parametrize(
    "module", [by_numba, by_numpy, by_torch], ids=lambda module: module.__name__.rpartition("_")[2]
)
SEEDS = st.integers(0, 2**64 - 1)
STEPS = st.integers(0, 2**32 - 1)
NUMBERS = st.lists(st.integers(0, 2**32 - 1), min_size=1, max_size=8)
SIZES = st.integers(0, 700)


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """So that small vectors have several; numba's are compiled in."""
    monkeypatch.setattr(by_numpy, "CHUNK_SIZE", 256)
    monkeypatch.setattr(by_torch, "CHUNK_SIZE", 384)


def pieces(seed: int, step: int, number: int, size: int, width: int) -> list[int]:
    """The first `size` pieces of `width` bits of a direction's words, least significant first."""
    each = 32 // width
    words = Streams(seed).words("spsa", step, torch.tensor([number]), -(-size // each))[0].tolist()
    return [words[i // each] >> (i % each * width) & (2**width - 1) for i in range(size)]


def signs(seed: int, step: int, numbers: Sequence[int], size: int) -> np.ndarray:
    """int64[k, size] of +-1."""
    bits = [pieces(seed, step, number, size, 1) for number in numbers]
    return 2 * np.array(bits, np.int64).reshape(len(numbers), size) - 1


def grid(size: int, seed: int, scale: float = 2.0**-20) -> Tensor:
    """Multiples of `scale`, up to 2**22 times it."""
    return torch.randint(-(2**22), 2**22, (size,), generator=torch.Generator().manual_seed(seed)) * scale


def use(module: ModuleType, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(directions, "choose_kernel", lambda vector: module)


@pytest.mark.ci
@IMPLEMENTATIONS
@given(SEEDS, STEPS, NUMBERS, SIZES, st.sampled_from([inf, 1.5]))
@settings(max_examples=30)
def test_signs_choose_the_entry_of_the_table(
    module: ModuleType, seed: int, step: int, numbers: list[int], size: int, limit: float
) -> None:
    weights, table = grid(size, 0), grid(2 ** len(numbers), 1)
    index = ((signs(seed, step, numbers, size) > 0) * 2 ** np.arange(len(numbers))[:, None]).sum(0)
    expected = (weights + table[torch.from_numpy(index)]).clamp(-limit, limit)
    with pytest.MonkeyPatch.context() as patch:
        use(module, patch)
        add_signs(weights, seed, step, numbers, table, limit)
    assert torch.equal(weights, expected)


@pytest.mark.ci
@IMPLEMENTATIONS
@given(SEEDS, STEPS, st.integers(0, 2**32 - 1), SIZES, st.sampled_from([inf, 1.5]))
@settings(max_examples=20)
def test_bytes_choose_the_entry_of_the_table(
    module: ModuleType, seed: int, step: int, number: int, size: int, limit: float
) -> None:
    weights, table = grid(size, 0), grid(256, 1)
    index = torch.tensor(pieces(seed, step, number, size, 8), dtype=torch.int64)
    expected = (weights + table[index]).clamp(-limit, limit)
    with pytest.MonkeyPatch.context() as patch:
        use(module, patch)
        add_bytes(weights, seed, step, number, table, limit)
    assert torch.equal(weights, expected)


@IMPLEMENTATIONS
def test_the_signs_of_one_direction_are_known(module: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    """Derived by Python's integers from the paper's rounds, so that no later version draws others."""
    use(module, monkeypatch)
    weights = torch.zeros(40)
    add_signs(weights, 2**63 + 5, 1000, [3], torch.tensor([0.0, 1.0]))
    assert "".join(str(int(bit)) for bit in weights) == "0001111010111110000000011000110001111110"


@IMPLEMENTATIONS
def test_weights_are_perturbed_and_restored(module: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    """Over several chunks of every implementation, and one that is not whole."""
    use(module, monkeypatch)
    before = grid(9_001, 0)
    weights, eps = before.clone(), 2.0**-10
    add_signs(weights, 1, 2, [3], torch.tensor([-eps, eps]))
    assert (weights - before).abs().unique().tolist() == [eps]
    add_signs(weights, 1, 2, [3], torch.tensor([2 * eps, -2 * eps]))
    add_signs(weights, 1, 2, [3], torch.tensor([-eps, eps]))
    assert torch.equal(weights, before)


def test_another_device_has_the_same_bits(gpu: torch.device) -> None:
    weights, table = grid(1_000, 0), grid(256, 1)
    there = weights.to(gpu)
    add_signs(there, 1, 2, range(8), table, 3.0)
    add_bytes(there, 1, 2, 3, table)
    add_signs(weights, 1, 2, range(8), table, 3.0)
    add_bytes(weights, 1, 2, 3, table)
    assert there.tolist() == weights.tolist()


def test_parameters_of_a_model_are_changed_in_place(gpu: torch.device) -> None:
    weights = torch.zeros(40, requires_grad=True)
    there = weights.to(gpu)
    for each in (weights, there):
        add_signs(each, 1, 2, [3], torch.tensor([1.0, 2.0]))
        assert each.min() == 1


def test_numba_takes_over_once_its_compilation_pays(monkeypatch: pytest.MonkeyPatch) -> None:
    weights = torch.zeros(1_000)
    monkeypatch.setattr(directions, "HOST_WORK", directions.HostCounter())
    assert directions.choose_kernel(weights) is by_numpy
    monkeypatch.setattr(directions, "COMPILATION_COST", 100_000)
    chosen = [directions.choose_kernel(weights) for _ in range(4)]
    assert chosen == [by_numpy, by_numpy, by_numba, by_numba]
    monkeypatch.setattr(directions, "_numba_is_installed", lambda: False)
    assert directions.choose_kernel(weights) is by_numpy


def test_numba_compiles_without_a_cache_folder() -> None:
    """As for a function without a file, whose machine code has no folder."""
    made: dict[str, Any] = {}
    exec("def twice(x): return 2 * x", made)
    assert by_numba.compile_cached(made["twice"])(3) == 6


@pytest.mark.parametrize(
    ("message", "call"),
    [
        ("1 to 8 directions, got 9", lambda: add_signs(torch.zeros(4), 0, 0, range(9), torch.zeros(512))),
        ("1 to 8 directions, got 0", lambda: add_signs(torch.zeros(4), 0, 0, [], torch.zeros(1))),
        (r"ids: expected 0 .. 2\*\*32 - 1, got 4294967296",
         lambda: add_signs(torch.zeros(4), 0, 0, [2**32], torch.zeros(2))),
        (r"seed: expected 0 .. 2\*\*64 - 1, got -1", lambda: add_signs(torch.zeros(4), -1, 0, [0], torch.zeros(2))),
        (r"table: expected torch.float32\[4\], got torch.float32\[2\]",
         lambda: add_signs(torch.zeros(4), 0, 0, [0, 1], torch.zeros(2))),
        (r"float32\[256\], got torch.float64\[256\]",
         lambda: add_bytes(torch.zeros(4), 0, 0, 0, torch.zeros(256).double())),
        ("vector of torch.float32, got torch.float64",
         lambda: add_bytes(torch.zeros(4).double(), 0, 0, 0, torch.zeros(256))),
        ("not contiguous", lambda: add_signs(torch.zeros(8)[::2], 0, 0, [0], torch.zeros(2))),
        (r"got torch.float32\[2, 2\]", lambda: add_signs(torch.zeros(2, 2), 0, 0, [0], torch.zeros(2))),
        ("positive number, got 0", lambda: add_signs(torch.zeros(4), 0, 0, [0], torch.zeros(2), limit=0)),
    ],
)  # fmt: skip
def test_wrong_arguments_are_refused(message: str, call: Callable[[], Any]) -> None:
    with pytest.raises(SettingError, match=message):
        call()


def test_a_kernel_runs_although_numba_cannot_store_its_code(monkeypatch: pytest.MonkeyPatch) -> None:
    def over_quota(value: int) -> int:
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    monkeypatch.setattr("numba.njit", lambda cache=False, **options: lambda kernel: over_quota if cache else kernel)
    assert by_numba.compile_cached(lambda value: 2 * value)(3) == 6
