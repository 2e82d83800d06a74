"""Adds directions to the weights with torch operations, on any device, one chunk of the weights at a time.

The random bits must equal those of the other kernels. They come from Philox, which `fedgen.machine.philox` explains.
The key is the seed. The counter is (index of the block, id of the direction, step, purpose).
"""

from collections.abc import Iterator
from math import ceil

import torch
from torch import Tensor

from fedgen.machine.device import to_without_waiting
from fedgen.machine.philox import generate_words
from fedgen.spsa.directions import DirectionStreams

CHUNK_SIZE = 1 << 22
"""The number of weights that are changed at a time. It is a multiple of the 128 bits of a block."""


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
    """Return the random words int64[k, word_count] of the k directions."""
    counters = torch.tensor([(direction, *streams.counter) for direction in streams.ids])
    return generate_words(streams.seed, to_without_waiting(counters, device), first_word, word_count)
