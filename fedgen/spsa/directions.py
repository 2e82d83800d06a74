"""Random directions generated from (seed, step, number) and added to the weights in place.

A direction has one random bit or byte per weight. The host uses numpy until numba would have repaid its compilation; a
GPU uses Triton, or else torch. All give the same bits, in memory that does not grow with the weights.
"""

from __future__ import annotations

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

SHORT, MOST = 1 << 10, 1 << 8
"""The maximum length in words, and the maximum number, of the directions that are cached during a step."""


@dataclass(frozen=True)
class Stream:
    """The directions `numbers` of a step: one stream of random words each."""

    seed: int
    step: int
    numbers: Sequence[int]

    def words(self, first: int, size: int) -> Words32:
        """Return uint32[k, size] from word `first` on."""
        if size > SHORT:
            return Streams(self.seed).words(PURPOSE, self.step, torch.tensor(self.numbers), size, first)
        return _RECENT.words(self, first, size)

    @property
    def counter(self) -> tuple[int, int]:
        """The last two words of Philox's counter; the first two are the block and the direction's number."""
        return self.step & 0xFFFFFFFF, crc32(PURPOSE.encode())

    @property
    def key(self) -> tuple[int, int]:
        return self.seed & 0xFFFFFFFF, self.seed >> 32


class Recent:
    """A cache of one step's short directions, which are added and removed several times."""

    def __init__(self) -> None:
        self._kept: tuple[tuple[int, ...], dict[int, Words32]] = (), {}

    def words(self, stream: Stream, first: int, size: int) -> Words32:
        drawing = stream.seed, stream.step, first, size
        of, rows = self._kept
        if of != drawing or len(rows) > MOST:
            rows = {}
        if missing := [number for number in stream.numbers if number not in rows]:
            drawn = Streams(stream.seed).words(PURPOSE, stream.step, torch.tensor(missing), size, first)
            rows = {**rows, **dict(zip(missing, drawn, strict=True))}
            self._kept = drawing, rows
        return np.stack([rows[number] for number in stream.numbers])


_RECENT = Recent()


COMPILATION = 500_000_000
"""The number of weights that numpy processes while numba would load and compile."""
CALL = 30_000
"""The overhead of a call, in weights that numpy processes in that time."""


@dataclass
class HostCounter:
    """The number of weights that this process has handled on the host."""

    done: int = 0


WORK = HostCounter()


class Implementation(Protocol):
    """The interface of the modules by_numba, by_numpy, by_torch and by_triton."""

    def add_signs(self, weights: Tensor, stream: Stream, table: Tensor, limit: float) -> None: ...

    def add_bytes(self, weights: Tensor, stream: Stream, table: Tensor, limit: float) -> None: ...


def add_signs(weights: Tensor, seed: int, step: int, numbers: Sequence[int], table: Tensor, limit: float = inf) -> None:
    """Add a function of the signs of up to 8 directions to weights float32[d], in place.

    weights_i <- clamp(weights_i + table[sum_j 2**j [direction numbers[j] is +1 at i]], -limit, limit)

    >>> weights = torch.zeros(6)
    >>> add_signs(weights, seed=7, step=0, numbers=[3], table=torch.tensor([-0.5, 0.5]))
    >>> weights
    tensor([-0.5000,  0.5000,  0.5000, -0.5000,  0.5000,  0.5000])
    """
    stream = _stream(seed, step, numbers)
    _check(weights)
    implementation_for(weights).add_signs(
        weights.detach(), stream, _table(table, 2 ** len(numbers)), _float32_limit(limit)
    )


def add_bytes(weights: Tensor, seed: int, step: int, number: int, table: Tensor, limit: float = inf) -> None:
    """Apply weights_i <- clamp(weights_i + table[byte_i], -limit, limit) in place, with one direction's bytes."""
    stream = _stream(seed, step, [number])
    _check(weights)
    implementation_for(weights).add_bytes(weights.detach(), stream, _table(table, 256), _float32_limit(limit))


def implementation_for(vector: Tensor) -> Implementation:
    """Choose the fastest implementation for this vector; all give the same bits."""
    if vector.device != HOST:
        return gpu_implementation(vector.device)
    WORK.done += CALL + len(vector)
    return _module("by_numba" if WORK.done > COMPILATION and _numba_is_installed() else "by_numpy")


@cache
def gpu_implementation(device: torch.device) -> Implementation:
    """Return by_triton if it compiles and matches numpy on a small vector, or else by_torch with a note."""
    try:
        fused = _module("by_triton")
        if torch.equal(_sample(fused, device), _sample(_module("by_numpy"), HOST)):
            return fused
        reason = "it gave other bits than the CPU"
    except Exception as error:  # no Triton, no C compiler, or a GPU that Triton does not support
        raise_if_bug()
        reason = f"{type(error).__name__}: {error}".partition("\n")[0]
    add_gpu_note(f"SPSA runs without its Triton kernel, more slowly and with the same results ({reason})")
    return _module("by_torch")


def _sample(implementation: Implementation, device: torch.device) -> Tensor:
    weights = torch.zeros(5000, device=device)
    stream = Stream(2**63 + 1, 2, (2**31 + 3,))
    implementation.add_signs(weights, stream, torch.tensor([-0.5, 0.5]), inf)
    implementation.add_bytes(weights, stream, torch.arange(256.0), 250.0)
    return weights.cpu()


def _module(name: str) -> Implementation:
    return cast(Implementation, import_module(f"fedgen.spsa.{name}"))


@cache
def _numba_is_installed() -> bool:
    return find_spec("numba") is not None


def _stream(seed: int, step: int, numbers: Sequence[int]) -> Stream:
    if not 1 <= len(numbers) <= 8:
        raise SettingError(f"numbers: expected 1 to 8 directions, got {len(numbers)}; call once for every 8")
    for name, number, bits in (("seed", seed, 64), *(("numbers", number, 32) for number in numbers)):
        if not 0 <= number < 2**bits:
            raise SettingError(f"{name}: expected 0 .. 2**{bits} - 1, got {number}")
    return Stream(seed, step, tuple(numbers))


def _check(vector: Tensor) -> None:
    if vector.dtype != torch.float32 or vector.dim() != 1 or not vector.is_contiguous():
        layout = "contiguous" if vector.is_contiguous() else "not contiguous"
        raise SettingError(
            f"expected a flat contiguous vector of torch.float32, got {vector.dtype}{list(vector.shape)}, {layout}"
        )


def _table(table: Tensor, size: int) -> Tensor:
    if table.dtype != torch.float32 or table.shape != (size,):
        raise SettingError(f"table: expected torch.float32[{size}], got {table.dtype}{list(table.shape)}")
    return table


def _float32_limit(limit: float) -> float:
    if not limit > 0:
        raise SettingError(f"limit: expected a positive number, got {limit}")
    return float(np.float32(limit))
