"""Adds directions to the weights with NumPy, one chunk of the weights at a time.

Each of k directions is a stream of random 32-bit *words*, which gives every weight one bit or one byte. These select
the weight's change from a table; see `directions.add_signs` and `directions.add_bytes`.
"""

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

BITS_PER_WORD = 32
BYTES_PER_WORD = 4

Bytes = NDArray[np.uint8]


def add_signs(weights: Tensor, streams: DirectionStreams, table: Tensor, limit: float) -> None:
    """Compute weights[i] += table[sum_j bit_j(i) << j], where bit_j(i) is direction j's random bit for weight i."""
    changes = on_host(table).numpy()
    is_single_direction = len(streams.ids) == 1
    if is_single_direction:
        # The table becomes [256, 8], so that one random byte looks up the changes of 8 weights.
        all_bytes = np.arange(256, dtype=np.uint8)[:, None]
        changes = changes[_split_into_bits(all_bytes)]
    for start, chunk in _split_into_chunks(weights):
        words = streams.generate_words(start // BITS_PER_WORD, ceil(len(chunk) / BITS_PER_WORD))
        indices = _split_into_bytes(words)[0] if is_single_direction else _transpose_bits(words)
        _add_entries(chunk, changes, indices, limit)


def add_bytes(weights: Tensor, streams: DirectionStreams, table: Tensor, limit: float) -> None:
    """Add to each weight the entry of the table whose index is the weight's random byte."""
    changes = on_host(table).numpy()
    for start, chunk in _split_into_chunks(weights):
        words = streams.generate_words(start // BYTES_PER_WORD, ceil(len(chunk) / BYTES_PER_WORD))
        _add_entries(chunk, changes, _split_into_bytes(words)[0], limit)


def _split_into_chunks(vector: Tensor) -> Iterator[tuple[int, Array]]:
    values = vector.numpy()
    for start in range(0, len(values), CHUNK_SIZE):
        yield start, values[start : start + CHUNK_SIZE]


def _split_into_bytes(words: Words32) -> Bytes:
    """Split words[k, w] into little-endian bytes [k, 4 * w]."""
    return words.astype("<u4", copy=False).view(np.uint8)


def _split_into_bits(numbers: Bytes) -> Bytes:
    """Split bytes [k, b] into little-endian bits [k, 8 * b]."""
    return np.unpackbits(numbers, axis=1, bitorder="little")


def _transpose_bits(words: Words32) -> Bytes:
    """Turn words[k, w] of up to 8 directions into one byte per weight, whose bit j is that of direction j.

    Bit j of byte i is thus bit i % 32 of words[j, i // 32]. The same byte of all 8 rows is a matrix of 8 x 8 bits, and
    all these matrices are transposed at once (Warren, "Hacker's Delight", 2012, section 7-3).
    """
    word_count = words.shape[1]
    rows = np.zeros((8, word_count), np.uint32)
    rows[: len(words)] = words
    # Each pass swaps the off-diagonal blocks of one size: 4 x 4, then 2 x 2, then single bits.
    for distance, mask in ((4, 0x0F0F0F0F), (2, 0x33333333), (1, 0x55555555)):
        # Both halves are views, so this swap by XOR changes `rows` in place.
        first_rows, second_rows = rows.reshape(-1, 2, distance, word_count).swapaxes(0, 1)
        differing = first_rows >> np.uint32(distance)
        differing ^= second_rows
        differing &= np.uint32(mask)
        second_rows ^= differing
        differing <<= np.uint32(distance)
        first_rows ^= differing
    indices = np.empty((BYTES_PER_WORD * word_count, 8), np.uint8)
    for index, row in enumerate(_split_into_bytes(rows)):
        indices[:, index] = row
    return indices.reshape(-1)


def _add_entries(weights: Array, changes: Array, indices: Bytes, limit: float) -> None:
    """Add the entries of changes[256] to single weights, or those of changes[256, 8] to runs of 8."""
    weights += changes.take(indices, axis=0, mode="clip").reshape(-1)[: len(weights)]
    if limit < np.inf:
        np.clip(weights, -limit, limit, out=weights)
