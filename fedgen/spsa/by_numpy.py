"""Adds directions to the weights with NumPy, one chunk of the weights at a time."""

from __future__ import annotations

from collections.abc import Iterator
from math import ceil

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedgen.machine.device import on_host
from fedgen.parameters import Array
from fedgen.spsa.directions import DirectionStreams
from fedgen.streams import Words32

CHUNK_SIZE = 1 << 18
"""The weights changed at a time, a multiple of 128 that balances call overhead and cache size."""

Bytes = NDArray[np.uint8]


def add_signs(weights: Tensor, streams: DirectionStreams, table: Tensor, limit: float) -> None:
    changes = on_host(table).numpy()
    if len(streams.numbers) == 1:
        # A byte of the words chooses the changes of 8 weights.
        changes = changes[_split_into_bits(np.arange(256, dtype=np.uint8)[:, None])]
    for start, chunk in _split_into_chunks(weights):
        words = streams.generate_words(start // 32, ceil(len(chunk) / 32))
        indices = _transpose_bits(words) if len(streams.numbers) > 1 else _split_into_bytes(words)[0]
        _add_entries(chunk, changes, indices, limit)


def add_bytes(weights: Tensor, streams: DirectionStreams, table: Tensor, limit: float) -> None:
    changes = on_host(table).numpy()
    for start, chunk in _split_into_chunks(weights):
        words = streams.generate_words(start // 4, ceil(len(chunk) / 4))
        _add_entries(chunk, changes, _split_into_bytes(words)[0], limit)


def _split_into_chunks(vector: Tensor) -> Iterator[tuple[int, Array]]:
    values = vector.numpy()
    for start in range(0, len(values), CHUNK_SIZE):
        yield start, values[start : start + CHUNK_SIZE]


def _split_into_bytes(words: Words32) -> Bytes:
    """Split words into little-endian bytes [k, 4 * size]."""
    return words.astype("<u4", copy=False).view(np.uint8)


def _split_into_bits(numbers: Bytes) -> Bytes:
    """Split bytes into little-endian bits [k, 8 * size]."""
    return np.unpackbits(numbers, axis=1, bitorder="little")


def _transpose_bits(words: Words32) -> Bytes:
    """Set bit j of byte i to bit i % 32 of words[j, i // 32] (Warren, "Hacker's Delight", 2012, section 7-3)."""
    size = words.shape[1]
    rows = np.zeros((8, size), np.uint32)
    rows[: len(words)] = words
    for distance, mask in ((4, 0x0F0F0F0F), (2, 0x33333333), (1, 0x55555555)):
        high, low = rows.reshape(-1, 2, distance, size).swapaxes(0, 1)
        differing = high >> np.uint32(distance)
        differing ^= low
        differing &= np.uint32(mask)
        low ^= differing
        differing <<= np.uint32(distance)
        high ^= differing
    indices = np.empty((4 * size, 8), np.uint8)
    for index, row in enumerate(_split_into_bytes(rows)):
        indices[:, index] = row
    return indices.reshape(-1)


def _add_entries(weights: Array, changes: Array, indices: Bytes, limit: float) -> None:
    """Add the entries of changes[256] to single weights, or those of changes[256, 8] to runs of 8."""
    weights += changes.take(indices, axis=0, mode="clip").reshape(-1)[: len(weights)]
    if limit < np.inf:
        np.clip(weights, -limit, limit, out=weights)
