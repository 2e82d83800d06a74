"""Adds directions to the weights with numba, at memory bandwidth for one direction and at half of it for eight.

Each kernel computes weight = clamp(weight + table[index], -limit, limit), where the index consists of the weight's
random bits, and the table has the change for each index. `by_torch` explains the random generator Philox, and its
counter and key. One Philox block is four words of 32 bits: the signs of 128 weights, or the bytes of 16.

The loops use these indices: b for a block, q for a word of that block, i for a bit of that word, k for a byte of that
word, r for a bit of that byte, and j for a direction. For vectorisation, word q of block b is stored as words[q, b].

All compiled code stays in this file, because numba's cache ignores changes to other files.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, TypeVar, cast

import numba
import numpy as np
from torch import Tensor

from fedgen.machine.device import on_host
from fedgen.parameters import Array
from fedgen.spsa.directions import DirectionStreams
from fedgen.streams import Words, Words32

F = TypeVar("F", bound=Callable[..., Any])

BLOCKS = 64
"""The number of Philox blocks generated at a time, small enough for the L1 cache."""

SIGNS_PER_BLOCK = 128
BYTES_PER_BLOCK = 16

_WORD_MASK = np.uint64(0xFFFFFFFF)
_WORD_BITS = np.uint64(32)
_MULTIPLIER0 = np.uint64(0xD2511F53)
_MULTIPLIER1 = np.uint64(0xCD9E8D57)
_KEY_INCREMENT0 = np.uint64(0x9E3779B9)
_KEY_INCREMENT1 = np.uint64(0xBB67AE85)

# Shifts and masks of the bit transposition. They are typed, as numba would widen plain integers to 64 bits.
_1 = np.uint32(1)
_2 = np.uint32(2)
_4 = np.uint32(4)
_SINGLES = np.uint32(0x55555555)
_PAIRS = np.uint32(0x33333333)
_NIBBLES = np.uint32(0x0F0F0F0F)


def add_signs(weights: Tensor, streams: DirectionStreams, table: Tensor, limit: float) -> None:
    """Add up to eight directions of signs in place. Bit j of a weight's index is its sign in direction j."""
    add = _add_one if len(streams.numbers) == 1 else _add_several
    for start, chunks in _split_into_chunks(weights, SIGNS_PER_BLOCK * BLOCKS):
        add(chunks, start // SIGNS_PER_BLOCK, *_pack_counters(streams), on_host(table).numpy(), np.float32(limit))


def add_bytes(weights: Tensor, streams: DirectionStreams, table: Tensor, limit: float) -> None:
    """Add one normal direction in place. A weight's index is its random byte."""
    for start, chunks in _split_into_chunks(weights, BYTES_PER_BLOCK * BLOCKS):
        _add_bytes(
            chunks, start // BYTES_PER_BLOCK, *_pack_counters(streams), on_host(table).numpy(), np.float32(limit)
        )


def _split_into_chunks(vector: Tensor, size: int) -> Iterator[tuple[int, Array]]:
    """Yield (start, weights) for all whole chunks in place, then for the rest in a padded copy that is written back."""
    whole_length = len(vector) // size * size
    if whole_length:
        yield 0, vector[:whole_length].numpy()
    if whole_length < len(vector):
        rest = vector[whole_length:].numpy()
        chunk = np.zeros(size, rest.dtype)
        chunk[: len(rest)] = rest
        yield whole_length, chunk
        rest[:] = chunk[: len(rest)]


def _pack_counters(streams: DirectionStreams) -> tuple[Words, Words]:
    """Return the shared counter words with the key, and the counter word of each direction."""
    return np.array([*streams.counter, *streams.key], np.uint64), np.array(streams.numbers, np.uint64)


def compile_cached(function: F) -> F:
    """Apply numba.njit, with a disk cache if a folder is writable."""
    try:
        compiled = numba.njit(cache=True, nogil=True, error_model="numpy")(function)
    except RuntimeError:  # numba found no such folder
        compiled = numba.njit(nogil=True, error_model="numpy")(function)
    return cast(F, compiled)


@compile_cached
def _generate_words(words: Words32, first_block: int, number: np.uint64, common_words: Words) -> None:
    """Fill words[4, BLOCKS] for one direction, from `first_block` on."""
    stream_step, purpose, low_key, high_key = common_words
    for b in range(BLOCKS):
        word0 = np.uint64(first_block + b) & _WORD_MASK
        word1 = number
        word2 = stream_step
        word3 = purpose
        key0 = low_key
        key1 = high_key
        for _ in range(10):
            product0 = _MULTIPLIER0 * word0
            product2 = _MULTIPLIER1 * word2
            word0 = (product2 >> _WORD_BITS) ^ word1 ^ key0
            word1 = product2 & _WORD_MASK
            word2 = (product0 >> _WORD_BITS) ^ word3 ^ key1
            word3 = product0 & _WORD_MASK
            key0 = (key0 + _KEY_INCREMENT0) & _WORD_MASK
            key1 = (key1 + _KEY_INCREMENT1) & _WORD_MASK
        words[0, b] = word0
        words[1, b] = word1
        words[2, b] = word2
        words[3, b] = word3


@compile_cached
def _clamp(weight: np.float32, limit: np.float32) -> np.float32:
    lowered = limit if weight > limit else weight
    return -limit if lowered < -limit else lowered


@compile_cached
def _add_one(
    weights: Array, first_block: int, common_words: Words, numbers: Words, table: Array, limit: np.float32
) -> None:
    """Add a single direction, keeping both table entries in registers."""
    minus, plus = table
    words = np.empty((4, BLOCKS), np.uint32)
    for block in range(0, len(weights) // SIGNS_PER_BLOCK, BLOCKS):
        chunk = weights[SIGNS_PER_BLOCK * block :]
        _generate_words(words, first_block + block, numbers[0], common_words)
        for b in range(BLOCKS):
            for q in range(4):
                word = words[q, b]
                for i in range(32):
                    position = SIGNS_PER_BLOCK * b + 32 * q + i
                    change = plus if word >> np.uint32(i) & _1 else minus
                    chunk[position] = _clamp(chunk[position] + change, limit)


@compile_cached
def _add_several(
    weights: Array, first_block: int, common_words: Words, numbers: Words, table: Array, limit: np.float32
) -> None:
    """Add up to eight directions, whose bits for a weight together form its index into the table."""
    words = np.zeros((8, 4, BLOCKS), np.uint32)
    indices = np.empty((8, 4, BLOCKS), np.uint32)
    for block in range(0, len(weights) // SIGNS_PER_BLOCK, BLOCKS):
        for j in range(len(numbers)):
            _generate_words(words[j], first_block + block, numbers[j], common_words)
        _transpose(words.reshape(8, 4 * BLOCKS), indices.reshape(8, 4 * BLOCKS))
        _look_up(weights[SIGNS_PER_BLOCK * block :], table, indices.reshape(-1).view(np.uint8), limit)


@compile_cached
def _swap(high: np.uint32, low: np.uint32, shift: np.uint32, mask: np.uint32) -> tuple[np.uint32, np.uint32]:
    """Exchange the bits `mask << shift` of the first word with the bits `mask` of the second."""
    differing = (high >> shift ^ low) & mask
    return high ^ differing << shift, low ^ differing


@compile_cached
def _transpose(words: Words32, indices: Words32) -> None:
    """Collect each weight's signs in the eight directions into one byte, by transposing 8 x 8 matrices of bits.

    Bit j of byte k of indices[r, p] becomes bit 8 k + r of words[j, p], for every word p. The three stages exchange
    groups of four, two and single bits (Warren, "Hacker's Delight", 2012, section 7-3).
    """
    for p in range(4 * BLOCKS):
        a, b, c, d = words[0, p], words[1, p], words[2, p], words[3, p]
        e, f, g, h = words[4, p], words[5, p], words[6, p], words[7, p]
        a, e = _swap(a, e, _4, _NIBBLES)
        b, f = _swap(b, f, _4, _NIBBLES)
        c, g = _swap(c, g, _4, _NIBBLES)
        d, h = _swap(d, h, _4, _NIBBLES)
        a, c = _swap(a, c, _2, _PAIRS)
        b, d = _swap(b, d, _2, _PAIRS)
        e, g = _swap(e, g, _2, _PAIRS)
        f, h = _swap(f, h, _2, _PAIRS)
        indices[0, p], indices[1, p] = _swap(a, b, _1, _SINGLES)
        indices[2, p], indices[3, p] = _swap(c, d, _1, _SINGLES)
        indices[4, p], indices[5, p] = _swap(e, f, _1, _SINGLES)
        indices[6, p], indices[7, p] = _swap(g, h, _1, _SINGLES)


@compile_cached
def _look_up(weights: Array, table: Array, indices: Array, limit: np.float32) -> None:
    """Add table[indices[r, q, b, k]] to weights[b, q, k, r]. Both arrays are flat."""
    for b in range(BLOCKS):
        for q in range(4):
            for k in range(4):
                for r in range(8):
                    position = SIGNS_PER_BLOCK * b + 32 * q + 8 * k + r
                    index = indices[16 * BLOCKS * r + 4 * BLOCKS * q + 4 * b + k]
                    weights[position] = _clamp(weights[position] + table[index], limit)


@compile_cached
def _add_bytes(
    weights: Array, first_block: int, common_words: Words, numbers: Words, table: Array, limit: np.float32
) -> None:
    """Add one direction whose entries are looked up by random bytes."""
    words = np.empty((4, BLOCKS), np.uint32)
    indices = words.reshape(-1).view(np.uint8)
    for block in range(0, len(weights) // BYTES_PER_BLOCK, BLOCKS):
        _generate_words(words, first_block + block, numbers[0], common_words)
        for b in range(BLOCKS):
            for q in range(4):
                for k in range(4):
                    position = BYTES_PER_BLOCK * (block + b) + 4 * q + k
                    change = table[indices[4 * BLOCKS * q + 4 * b + k]]
                    weights[position] = _clamp(weights[position] + change, limit)
