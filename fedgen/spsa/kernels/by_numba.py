"""Adds directions to the weights with numba, at memory bandwidth for one direction and at half of it for eight.

Each kernel computes weight = clamp(weight + table[index], -limit, limit), where the index consists of the weight's
random bits, and the table has the change for each index. `fedgen.machine.philox` explains the random generator, its
counter and key. One Philox block is four words of 32 bits: the signs of 128 weights, or the bytes of 16.

The weights are processed in *chunks* of `BLOCKS` blocks. The loops use these indices: b for a block of the chunk, q for
a word of that block, i for a bit of that word, k for a byte of that word, r for a bit of that byte, and j for a
direction. For vectorisation, word q of block b is stored as words[q, b]. Words are little-endian, so byte k has the
bits 8 k to 8 k + 7.

All compiled code stays in this file, because numba's cache ignores changes to other files.
"""

from collections.abc import Callable, Iterator
from typing import Any, cast

import numba
import numpy as np
from torch import Tensor

from fedgen.machine.device import on_host
from fedgen.parameters import Array
from fedgen.spsa.directions import DirectionStreams
from fedgen.streams import Words, Words32

BLOCKS = 64
"""The number of Philox blocks in a chunk, small enough for the L1 cache."""

SIGNS_PER_BLOCK = 128
BYTES_PER_BLOCK = 16

# When the array words[..., q, b] is read as flat bytes, these are the steps for its indices.
_BLOCK_STRIDE = 4
_WORD_STRIDE = 4 * BLOCKS
_OUTER_STRIDE = 16 * BLOCKS

_WORD_MASK = np.uint64(0xFFFFFFFF)
_WORD_BITS = np.uint64(32)
_MULTIPLIER0 = np.uint64(0xD2511F53)
_MULTIPLIER1 = np.uint64(0xCD9E8D57)
_KEY_INCREMENT0 = np.uint64(0x9E3779B9)
_KEY_INCREMENT1 = np.uint64(0xBB67AE85)

# Shifts and masks of the bit transposition. They are typed, as numba would widen plain integers to 64 bits.
_LOWEST_BIT = np.uint32(1)
_SHIFT_1 = np.uint32(1)
_SHIFT_2 = np.uint32(2)
_SHIFT_4 = np.uint32(4)
_SINGLES = np.uint32(0x55555555)
_PAIRS = np.uint32(0x33333333)
_NIBBLES = np.uint32(0x0F0F0F0F)


def add_signs(weights: Tensor, streams: DirectionStreams, table: Tensor, limit: float) -> None:
    """Add up to eight directions of signs in place. Bit j of a weight's index is its sign in direction j."""
    add = _add_one if len(streams.ids) == 1 else _add_several
    philox_inputs, ids = _pack_philox_inputs(streams)
    changes = on_host(table).numpy()
    for start, values in _pad_to_chunks(weights, SIGNS_PER_BLOCK * BLOCKS):
        add(values, start // SIGNS_PER_BLOCK, philox_inputs, ids, changes, np.float32(limit))


def add_bytes(weights: Tensor, streams: DirectionStreams, table: Tensor, limit: float) -> None:
    """Add one normal direction in place. A weight's index is its random byte."""
    philox_inputs, ids = _pack_philox_inputs(streams)
    changes = on_host(table).numpy()
    for start, values in _pad_to_chunks(weights, BYTES_PER_BLOCK * BLOCKS):
        _add_bytes(values, start // BYTES_PER_BLOCK, philox_inputs, ids, changes, np.float32(limit))


def _pad_to_chunks(vector: Tensor, size: int) -> Iterator[tuple[int, Array]]:
    """Yield the vector as at most two arrays of whole chunks, each with its start position.

    The first is a view. The second is a padded copy of the remaining values, which is written back afterwards.
    """
    whole_length = len(vector) // size * size
    if whole_length:
        yield 0, vector[:whole_length].numpy()
    if whole_length < len(vector):
        rest = vector[whole_length:].numpy()
        chunk = np.zeros(size, rest.dtype)
        chunk[: len(rest)] = rest
        yield whole_length, chunk
        rest[:] = chunk[: len(rest)]


def _pack_philox_inputs(streams: DirectionStreams) -> tuple[Words, Words]:
    """Return the four inputs of Philox that all directions share, and the id of each direction."""
    return np.array([*streams.counter, *streams.key], np.uint64), np.array(streams.ids, np.uint64)


def compile_helper[F: Callable[..., Any]](function: F) -> F:
    """Apply numba.njit without a cache. The cached code of a kernel includes that of its helpers."""
    return cast(F, numba.njit(nogil=True, error_model="numpy")(function))


def compile_cached[F: Callable[..., Any]](function: F) -> F:
    """Apply numba.njit to a kernel that Python calls, with a disk cache for as long as that works."""
    try:
        compiled = cast(F, numba.njit(cache=True, nogil=True, error_model="numpy")(function))
    except RuntimeError:  # numba found no writable folder
        return compile_helper(function)

    def call(*arguments: object) -> object:
        nonlocal compiled
        try:
            return compiled(*arguments)
        except OSError:  # from the cache, before the kernel has run: a folder over its quota seems writable to numba
            compiled = compile_helper(function)
            return compiled(*arguments)

    return cast(F, call)


@compile_helper
def _generate_words(words: Words32, first_block: int, direction_id: np.uint64, philox_inputs: Words) -> None:
    """Fill words[4, BLOCKS] for one direction, from `first_block` on."""
    stream_step, purpose, low_key, high_key = philox_inputs
    for b in range(BLOCKS):
        word0 = np.uint64(first_block + b) & _WORD_MASK
        word1 = direction_id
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


@compile_helper
def _clamp(weight: np.float32, limit: np.float32) -> np.float32:
    lowered = limit if weight > limit else weight
    return -limit if lowered < -limit else lowered


# The kernels get whole chunks of weights, the first of which begins at Philox block `first_block`. Their `block_offset`
# counts the blocks from there to the current chunk.


@compile_cached
def _add_one(
    weights: Array, first_block: int, philox_inputs: Words, ids: Words, table: Array, limit: np.float32
) -> None:
    """Add a single direction, keeping both table entries in registers."""
    minus, plus = table
    words = np.empty((4, BLOCKS), np.uint32)
    for block_offset in range(0, len(weights) // SIGNS_PER_BLOCK, BLOCKS):
        chunk = weights[SIGNS_PER_BLOCK * block_offset :]  # only its first `BLOCKS` blocks are used
        _generate_words(words, first_block + block_offset, ids[0], philox_inputs)
        for b in range(BLOCKS):
            for q in range(4):
                word = words[q, b]
                for i in range(32):
                    position = SIGNS_PER_BLOCK * b + 32 * q + i
                    change = plus if (word >> np.uint32(i)) & _LOWEST_BIT else minus
                    chunk[position] = _clamp(chunk[position] + change, limit)


@compile_cached
def _add_several(
    weights: Array, first_block: int, philox_inputs: Words, ids: Words, table: Array, limit: np.float32
) -> None:
    """Add up to eight directions, whose bits for a weight together form its index into the table."""
    # words[j, q, b] has the signs of 32 weights in direction j. The transposition rearranges the same bits so that each
    # byte of `indices` has the signs of one weight in all directions.
    words = np.zeros((8, 4, BLOCKS), np.uint32)
    indices = np.empty((8, 4, BLOCKS), np.uint32)
    for block_offset in range(0, len(weights) // SIGNS_PER_BLOCK, BLOCKS):
        for j in range(len(ids)):
            _generate_words(words[j], first_block + block_offset, ids[j], philox_inputs)
        _transpose(words.reshape(8, 4 * BLOCKS), indices.reshape(8, 4 * BLOCKS))
        index_bytes = indices.reshape(-1).view(np.uint8)
        _look_up(weights[SIGNS_PER_BLOCK * block_offset :], table, index_bytes, limit)


@compile_helper
def _swap(first: np.uint32, second: np.uint32, shift: np.uint32, mask: np.uint32) -> tuple[np.uint32, np.uint32]:
    """Exchange the bits `mask << shift` of the first word with the bits `mask` of the second."""
    differing = ((first >> shift) ^ second) & mask
    return first ^ (differing << shift), second ^ differing


@compile_helper
def _transpose(words: Words32, indices: Words32) -> None:
    """Collect each weight's signs in the eight directions into one byte, by transposing 8 x 8 matrices of bits.

    Bit 8 k + r of words[j, p] becomes bit j of byte k of indices[r, p], where p = q * BLOCKS + b counts the words. The
    three stages exchange groups of four, two and single bits (Warren, "Hacker's Delight", 2012, section 7-3).
    """
    for p in range(4 * BLOCKS):
        w0, w4 = _swap(words[0, p], words[4, p], _SHIFT_4, _NIBBLES)
        w1, w5 = _swap(words[1, p], words[5, p], _SHIFT_4, _NIBBLES)
        w2, w6 = _swap(words[2, p], words[6, p], _SHIFT_4, _NIBBLES)
        w3, w7 = _swap(words[3, p], words[7, p], _SHIFT_4, _NIBBLES)

        w0, w2 = _swap(w0, w2, _SHIFT_2, _PAIRS)
        w1, w3 = _swap(w1, w3, _SHIFT_2, _PAIRS)
        w4, w6 = _swap(w4, w6, _SHIFT_2, _PAIRS)
        w5, w7 = _swap(w5, w7, _SHIFT_2, _PAIRS)

        indices[0, p], indices[1, p] = _swap(w0, w1, _SHIFT_1, _SINGLES)
        indices[2, p], indices[3, p] = _swap(w2, w3, _SHIFT_1, _SINGLES)
        indices[4, p], indices[5, p] = _swap(w4, w5, _SHIFT_1, _SINGLES)
        indices[6, p], indices[7, p] = _swap(w6, w7, _SHIFT_1, _SINGLES)


@compile_helper
def _look_up(weights: Array, table: Array, indices: Array, limit: np.float32) -> None:
    """Add the table's entries to one chunk of weights, given the result of `_transpose` as flat bytes.

    The weight that belongs to bit r of byte k of word q of block b has its index in byte k of indices[r, q, b].
    """
    for b in range(BLOCKS):
        for q in range(4):
            for k in range(4):
                for r in range(8):
                    position = SIGNS_PER_BLOCK * b + 32 * q + 8 * k + r
                    index = indices[_OUTER_STRIDE * r + _WORD_STRIDE * q + _BLOCK_STRIDE * b + k]
                    weights[position] = _clamp(weights[position] + table[index], limit)


@compile_cached
def _add_bytes(
    weights: Array, first_block: int, philox_inputs: Words, ids: Words, table: Array, limit: np.float32
) -> None:
    """Add one direction whose entries are looked up by random bytes."""
    words = np.empty((4, BLOCKS), np.uint32)
    indices = words.reshape(-1).view(np.uint8)
    for block_offset in range(0, len(weights) // BYTES_PER_BLOCK, BLOCKS):
        _generate_words(words, first_block + block_offset, ids[0], philox_inputs)
        for b in range(BLOCKS):
            for q in range(4):
                for k in range(4):
                    position = BYTES_PER_BLOCK * (block_offset + b) + 4 * q + k
                    change = table[indices[_WORD_STRIDE * q + _BLOCK_STRIDE * b + k]]
                    weights[position] = _clamp(weights[position] + change, limit)
