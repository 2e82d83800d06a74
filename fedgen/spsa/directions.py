"""Random directions generated from (seed, step, id) and added to the weights in place.

A direction has one random bit or byte per weight. The host uses numpy until numba would have repaid its compilation; a
GPU uses Triton, or else torch. All these *kernels* give the same bits, in memory that does not grow with the weights.
`fedgen.machine.philox` explains the random generator.

A kernel does not multiply. It uses a weight's random bits as an index into a *table* of changes, and adds that entry.
To add eps times one direction of signs, for example, the table is [-eps, +eps].
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from math import inf
from typing import Protocol, cast
from zlib import crc32

import numpy as np
import torch
from torch import Tensor

from fedgen.custom.bugs import raise_if_bug
from fedgen.errors import SettingError
from fedgen.machine.device import HOST
from fedgen.machine.gpu_notes import add_gpu_note
from fedgen.streams import Streams, Words32

PURPOSE = "spsa"
"""The name of the random stream of the directions."""

DIRECTIONS_PER_PASS = 8
"""The number of directions of signs that one pass over the weights can add."""

MAX_WORDS_PER_CACHED_DIRECTION = 1 << 10
"""Only directions of up to so many random words are cached."""

MAX_CACHED_DIRECTIONS = 1 << 8
"""The cache starts again when it holds more directions."""


@dataclass(frozen=True)
class DirectionStreams:
    """The streams of random 32-bit words from which k directions of a step are made.

    Attributes:
        seed: The seed that all clients share.
        step: The step in which the directions are drawn.
        ids: The id of each direction within that step.
    """

    seed: int
    step: int
    ids: Sequence[int]

    def generate_words(self, first_word: int, size: int) -> Words32:
        """Return the random words uint32[k, size] of the k directions, from `first_word` on."""
        if size > MAX_WORDS_PER_CACHED_DIRECTION:
            return Streams(self.seed).words(PURPOSE, self.step, torch.tensor(self.ids), size, first_word)
        return _WORD_CACHE.generate_words(self, first_word, size)

    @property
    def counter(self) -> tuple[int, int]:
        """The last two words of Philox's counter; the first two are the position and the direction's id."""
        return self.step & 0xFFFFFFFF, crc32(PURPOSE.encode())

    @property
    def key(self) -> tuple[int, int]:
        """The two words of Philox's key: the low and the high half of the seed."""
        return self.seed & 0xFFFFFFFF, self.seed >> 32


class WordCache:
    """A cache of one step's short directions, which are added and removed several times."""

    def __init__(self) -> None:
        # The key and its words are replaced together, so that threads never see one without the other.
        self._entry: tuple[tuple[int, ...], dict[int, Words32]] = (), {}

    def generate_words(self, streams: DirectionStreams, first_word: int, size: int) -> Words32:
        key = streams.seed, streams.step, first_word, size
        cached_key, words_by_id = self._entry
        if cached_key != key or len(words_by_id) > MAX_CACHED_DIRECTIONS:
            words_by_id = {}
        missing_ids = [direction_id for direction_id in streams.ids if direction_id not in words_by_id]
        if missing_ids:
            new_words = Streams(streams.seed).words(PURPOSE, streams.step, torch.tensor(missing_ids), size, first_word)
            words_by_id = {**words_by_id, **dict(zip(missing_ids, new_words, strict=True))}
            self._entry = key, words_by_id
        return np.stack([words_by_id[direction_id] for direction_id in streams.ids])


_WORD_CACHE = WordCache()

COMPILATION_COST = 500_000_000
"""The time that numba takes to load and compile, as the number of weights that numpy processes meanwhile."""

CALL_COST = 30_000
"""The overhead of a call, in the same unit."""


@dataclass
class HostCounter:
    """The number of weights that this process has handled on the host."""

    weights: int = 0


HOST_WORK = HostCounter()


class Kernel(Protocol):
    """The interface of the modules by_numba, by_numpy, by_torch and by_triton."""

    def add_signs(self, weights: Tensor, streams: DirectionStreams, table: Tensor, limit: float) -> None: ...

    def add_bytes(self, weights: Tensor, streams: DirectionStreams, table: Tensor, limit: float) -> None: ...


def add_signs(weights: Tensor, seed: int, step: int, ids: Sequence[int], table: Tensor, limit: float = inf) -> None:
    """Add a function of the signs of up to 8 directions to weights float32[d], in place.

    weights_i <- clamp(weights_i + table[sum_j 2**j [direction ids[j] is +1 at i]], -limit, limit)

    >>> weights = torch.zeros(6)
    >>> add_signs(weights, seed=7, step=0, ids=[3], table=torch.tensor([-0.5, 0.5]))
    >>> weights
    tensor([-0.5000,  0.5000,  0.5000, -0.5000,  0.5000,  0.5000])
    """
    streams = _build_streams(seed, step, ids)
    _check_weights(weights)
    kernel = choose_kernel(weights)
    kernel.add_signs(weights.detach(), streams, _check_table(table, 2 ** len(ids)), _round_limit(limit))


def add_bytes(weights: Tensor, seed: int, step: int, direction_id: int, table: Tensor, limit: float = inf) -> None:
    """Apply weights_i <- clamp(weights_i + table[byte_i], -limit, limit) in place, with one direction's bytes."""
    streams = _build_streams(seed, step, [direction_id])
    _check_weights(weights)
    choose_kernel(weights).add_bytes(weights.detach(), streams, _check_table(table, 256), _round_limit(limit))


def choose_kernel(vector: Tensor) -> Kernel:
    """Choose the fastest kernel for this vector; all give the same bits."""
    if vector.device != HOST:
        return choose_gpu_kernel(vector.device)
    HOST_WORK.weights += CALL_COST + len(vector)
    if HOST_WORK.weights > COMPILATION_COST and _numba_is_installed():
        return _import_kernel("by_numba")
    return _import_kernel("by_numpy")


@cache
def choose_gpu_kernel(device: torch.device) -> Kernel:
    """Return by_triton if it compiles and matches numpy on a small vector, or else by_torch with a note."""
    try:
        triton_kernel = _import_kernel("by_triton")
        if torch.equal(_run_example(triton_kernel, device), _run_example(_import_kernel("by_numpy"), HOST)):
            return triton_kernel
        reason = "it gave other bits than the CPU"
    except Exception as error:  # no Triton, no C compiler, or a GPU that Triton does not support
        raise_if_bug()
        reason = f"{type(error).__name__}: {error}".partition("\n")[0]
    add_gpu_note(f"SPSA runs without its Triton kernel, more slowly and with the same results ({reason})")
    return _import_kernel("by_torch")


def _run_example(kernel: Kernel, device: torch.device) -> Tensor:
    """Return the result of both functions of a kernel on a small vector."""
    weights = torch.zeros(5000, device=device)
    # The seed and the id have their highest bits set, which shows any confusion of signed and unsigned integers.
    streams = DirectionStreams(seed=2**63 + 1, step=2, ids=(2**31 + 3,))
    kernel.add_signs(weights, streams, torch.tensor([-0.5, 0.5]), inf)
    kernel.add_bytes(weights, streams, torch.arange(256.0), 250.0)
    return weights.cpu()


def _import_kernel(name: str) -> Kernel:
    return cast(Kernel, import_module(f"fedgen.spsa.kernels.{name}"))


@cache
def _numba_is_installed() -> bool:
    return find_spec("numba") is not None


def _build_streams(seed: int, step: int, ids: Sequence[int]) -> DirectionStreams:
    if not 1 <= len(ids) <= DIRECTIONS_PER_PASS:
        raise SettingError(f"ids: expected 1 to 8 directions, got {len(ids)}; call once for every 8")
    _check_unsigned("seed", seed, bits=64)
    for direction_id in ids:
        _check_unsigned("ids", direction_id, bits=32)
    return DirectionStreams(seed, step, tuple(ids))


def _check_unsigned(name: str, value: int, bits: int) -> None:
    if not 0 <= value < 2**bits:
        raise SettingError(f"{name}: expected 0 .. 2**{bits} - 1, got {value}")


def _check_weights(vector: Tensor) -> None:
    if vector.dtype != torch.float32 or vector.dim() != 1 or not vector.is_contiguous():
        layout = "contiguous" if vector.is_contiguous() else "not contiguous"
        raise SettingError(
            f"expected a flat contiguous vector of torch.float32, got {vector.dtype}{list(vector.shape)}, {layout}"
        )


def _check_table(table: Tensor, size: int) -> Tensor:
    if table.dtype != torch.float32 or table.shape != (size,):
        raise SettingError(f"table: expected torch.float32[{size}], got {table.dtype}{list(table.shape)}")
    return table


def _round_limit(limit: float) -> float:
    """Round the limit to float32, so that all kernels clamp to the same value."""
    if not limit > 0:
        raise SettingError(f"limit: expected a positive number, got {limit}")
    return float(np.float32(limit))
