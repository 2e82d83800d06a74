"""Directions by torch operations, on any device, a chunk of the weights at a time."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

from fedgen.machine.device import to_without_waiting
from fedgen.spsa.directions import Stream

CHUNK = 1 << 22
"""The weights changed at a time, a multiple of 128."""

_LOW = 0xFFFFFFFF
_MULTIPLIERS = 0xD2511F53 - 2**32, 0xCD9E8D57 - 2**32
_WEYL = 0x9E3779B9, 0xBB67AE85


def add_signs(weights: Tensor, stream: Stream, table: Tensor, limit: float) -> None:
    steps = to_without_waiting(table, weights.device)
    for start, part in _chunks(weights):
        words = _words(stream, start // 32, -(-len(part) // 32), weights.device)
        indices = _pieces(words[-1], 1)
        for row in words[:-1].flip(0):
            indices.mul_(2).add_(_pieces(row, 1))
        part.add_(steps[indices[: len(part)]]).clamp_(-limit, limit)
        del indices  # before those of the next chunk need memory


def add_bytes(weights: Tensor, stream: Stream, table: Tensor, limit: float) -> None:
    steps = to_without_waiting(table, weights.device)
    for start, part in _chunks(weights):
        [words] = _words(stream, start // 4, -(-len(part) // 4), weights.device)
        part.add_(steps[_pieces(words, 8)[: len(part)]]).clamp_(-limit, limit)


def _chunks(vector: Tensor) -> Iterator[tuple[int, Tensor]]:
    for start in range(0, len(vector), CHUNK):
        yield start, vector[start : start + CHUNK]


def _pieces(words: Tensor, width: int) -> Tensor:
    """Split 32-bit words [size] into numbers of `width` bits, least significant first."""
    shifts = torch.arange(0, 32, width, device=words.device)
    pieces: Tensor = (words[:, None] >> shifts).bitwise_and_(2**width - 1)
    return pieces.flatten()


def _words(stream: Stream, first: int, size: int, device: torch.device) -> Tensor:
    """Generate 32-bit words as int64[k, size], from word `first` on, which is a multiple of 4."""
    c0 = torch.arange(first // 4, -(-(first + size) // 4), device=device)[None]
    c1 = to_without_waiting(torch.tensor(stream.numbers), device)[:, None]
    c2, c3 = to_without_waiting(torch.tensor(stream.counter), device)[:, None, None]
    k0, k1 = stream.key
    for _ in range(10):
        high0, low0 = _product(c0, _MULTIPLIERS[0])
        high1, low1 = _product(c2, _MULTIPLIERS[1])
        c0, c2 = high1 ^ c1 ^ k0, high0 ^ c3 ^ k1
        c1, c3 = low1, low0
        k0, k1 = (k0 + _WEYL[0]) & _LOW, (k1 + _WEYL[1]) & _LOW
    return torch.stack([c0, c1, c2, c3], dim=-1).flatten(1)[:, :size]


def _product(word: Tensor, multiplier: int) -> tuple[Tensor, Tensor]:
    """Return the high and the low word of word * (multiplier + 2**32), which would overflow int64."""
    product = word * multiplier
    return (product >> 32) + word, product & _LOW
