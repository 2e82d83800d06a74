"""Adds directions to the weights with torch operations, on any device, one chunk of the weights at a time.

The random bits must equal those of the other kernels, so this file implements the generator Philox4x32-10 (J. Salmon et
al., Parallel random numbers: as easy as 1, 2, 3, SC 2011). Philox has no state. It scrambles a *counter* of four 32-bit
words with a *key* of two, and the result is a *block* of four random words. Any block can thus be computed by itself.
The key is the seed. The counter is (index of the block, id of the direction, step, purpose).

Torch lacks arithmetic on unsigned 32-bit integers, so each word is held in an int64.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import ceil

import torch
from torch import Tensor

from fedgen.machine.device import to_without_waiting
from fedgen.spsa.directions import DirectionStreams

CHUNK_SIZE = 1 << 22
"""The number of weights that are changed at a time. It is a multiple of the 128 bits of a block."""

_WORD_MASK = 0xFFFFFFFF

_PHILOX_ROUNDS = 10
_MULTIPLIERS = 0xD2511F53, 0xCD9E8D57
_KEY_INCREMENTS = 0x9E3779B9, 0xBB67AE85
"""The constants of Philox4x32-10, as published."""


def add_signs(weights: Tensor, streams: DirectionStreams, table: Tensor, limit: float) -> None:
    """Compute weights[i] += table[sum_j bit_j(i) << j], where bit_j(i) is direction j's random bit for weight i."""
    changes = to_without_waiting(table, weights.device)
    for start, chunk in _split_into_chunks(weights):
        words = _generate_words(streams, start // 32, ceil(len(chunk) / 32), weights.device)
        indices = _split_words(words[-1], bits=1)
        for words_of_direction in words[:-1].flip(0):
            indices.mul_(2).add_(_split_words(words_of_direction, bits=1))
        chunk.add_(changes[indices[: len(chunk)]]).clamp_(-limit, limit)
        del indices  # before those of the next chunk need memory


def add_bytes(weights: Tensor, streams: DirectionStreams, table: Tensor, limit: float) -> None:
    """Add to each weight the entry of the table whose index is the weight's random byte."""
    changes = to_without_waiting(table, weights.device)
    for start, chunk in _split_into_chunks(weights):
        [words] = _generate_words(streams, start // 4, ceil(len(chunk) / 4), weights.device)
        chunk.add_(changes[_split_words(words, bits=8)[: len(chunk)]]).clamp_(-limit, limit)


def _split_into_chunks(weights: Tensor) -> Iterator[tuple[int, Tensor]]:
    """Yield the index of each chunk's first weight, and a view of the chunk."""
    for start in range(0, len(weights), CHUNK_SIZE):
        yield start, weights[start : start + CHUNK_SIZE]


def _split_words(words: Tensor, bits: int) -> Tensor:
    """Split 32-bit words into numbers of so many bits, the least significant first."""
    shifts = torch.arange(0, 32, bits, device=words.device)
    pieces: Tensor = (words[:, None] >> shifts).bitwise_and_(2**bits - 1)
    return pieces.flatten()


def _generate_words(streams: DirectionStreams, first_word: int, word_count: int, device: torch.device) -> Tensor:
    """Return the random words int64[k, word_count] of the k directions. `first_word` is a multiple of 4."""
    # The four words of the counters, in shapes that broadcast to [k, blocks].
    word0 = torch.arange(first_word // 4, ceil((first_word + word_count) / 4), device=device)[None]
    word1 = to_without_waiting(torch.tensor(streams.ids), device)[:, None]
    word2, word3 = to_without_waiting(torch.tensor(streams.counter), device)[:, None, None]
    key0, key1 = streams.key
    for _ in range(_PHILOX_ROUNDS):
        # A round multiplies two of the words, and mixes the high halves of the products with the others and the key.
        high0, low0 = _multiply(word0, _MULTIPLIERS[0])
        high2, low2 = _multiply(word2, _MULTIPLIERS[1])
        word0 = high2 ^ word1 ^ key0
        word2 = high0 ^ word3 ^ key1
        word1 = low2
        word3 = low0
        key0 = (key0 + _KEY_INCREMENTS[0]) & _WORD_MASK
        key1 = (key1 + _KEY_INCREMENTS[1]) & _WORD_MASK
    blocks = torch.stack([word0, word1, word2, word3], dim=-1)
    return blocks.flatten(1)[:, :word_count]


def _multiply(word: Tensor, multiplier: int) -> tuple[Tensor, Tensor]:
    """Return the high and the low word of a 64-bit product.

    The product itself could overflow int64. This computes word * (multiplier - 2**32) instead, which has the same low
    word, and a high word that is smaller by `word`.
    """
    product = word * (multiplier - 2**32)
    return (product >> 32) + word, product & _WORD_MASK
