"""The codes that quantise a directional derivative to the number that a client sends.

A number counts multiples of a *scale*. The possible scales are numbered by an integer *level*. Every client derives the
level from the numbers of earlier steps, so it is never sent.
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import torch

from fedgen.parameters import Array

LEVELS_PER_OCTAVE = 4
"""The number of levels after which the scale has doubled."""

LARGEST_LEVEL = 400
"""The bound on the level's magnitude, which covers derivatives from 2^-100 to 2^100."""


def compute_scale(level: int) -> float:
    """Return the exact scale of a level: 1, 1.25, 1.5, 1.75, 2, 2.5, ..., doubling every four levels.

    >>> [compute_scale(level) for level in (-4, 0, 1, 4, 5)]
    [0.5, 1.0, 1.25, 2.0, 2.5]
    """
    octave, level_in_octave = divmod(level, LEVELS_PER_OCTAVE)
    return (LEVELS_PER_OCTAVE + level_in_octave) / LEVELS_PER_OCTAVE * 2.0**octave


def find_level(size: float) -> int:
    """Return the highest level whose scale is at most `size`.

    >>> find_level(1.3), find_level(0.5)
    (1, -4)
    """
    octave = int(np.frexp(size)[1]) - 1  # 2**octave <= size < 2**(octave + 1)
    level_in_octave = int(LEVELS_PER_OCTAVE * (size / 2.0**octave - 1))
    return LEVELS_PER_OCTAVE * octave + level_in_octave


class Code(ABC):
    """A quantiser of derivatives in units of `compute_scale(level)`.

    Attributes:
        bits: The size of a number on the wire and in the log.
        dtype: The type of a number in memory.
    """

    bits: ClassVar[int]
    dtype: ClassVar[torch.dtype] = torch.int8

    @abstractmethod
    def choose_first_level(self, typical: float) -> int:
        """Return the level for derivatives of about this magnitude."""

    @abstractmethod
    def encode(self, derivatives: Array, level: int) -> Array:
        """Quantise derivatives float64[...]. Integer codes cannot represent non-finite values."""

    @abstractmethod
    def decode(self, numbers: Array, level: int) -> Array:
        """Convert numbers[...] to derivatives float64[...]."""

    def clip_to_range(self, numbers: Array) -> Array:
        """Clamp numbers[...] to the range that the wire can carry."""
        return numbers

    def choose_next_level(self, numbers: Array, level: int) -> int:
        """Return the level of the next step, given the numbers[...] of all clients."""
        return level

    def pack(self, numbers: Array) -> bytes:
        """Serialise numbers[k] with `bits` bits each."""
        return numbers.tobytes()

    def unpack(self, data: bytes, count: int) -> Array:
        """Read `count` numbers from the result of `pack`."""
        return np.frombuffer(data, np.int8, count)


@dataclass(frozen=True)
class LinearCode(Code):
    """A uniform quantiser: derivative = number * compute_scale(level), clipped to +-largest_number.

    The level changes after each step so that the median magnitude of the numbers stays near `target_number`.
    """

    bits: int  # type: ignore[misc]
    target_number: int

    @property
    def largest_number(self) -> int:
        return (1 << (self.bits - 1)) - 1

    def choose_first_level(self, typical: float) -> int:
        return find_level(typical / self.target_number)

    def encode(self, derivatives: Array, level: int) -> Array:
        multiples = self.clip_to_range(derivatives / compute_scale(level))
        return np.nan_to_num(np.rint(multiples)).astype(np.int8)

    def decode(self, numbers: Array, level: int) -> Array:
        return numbers.astype(np.float64) * compute_scale(level)

    def clip_to_range(self, numbers: Array) -> Array:
        return np.clip(numbers, -self.largest_number, self.largest_number)

    def choose_next_level(self, numbers: Array, level: int) -> int:
        """Move by an octave if the numbers are far from the target, and by one level if they are somewhat off."""
        ratio = np.median(np.abs(numbers.astype(np.int64))) / self.target_number
        if ratio > 3:
            level += LEVELS_PER_OCTAVE
        elif ratio > 3 / 2:
            level += 1
        elif ratio < 1 / 4:
            level -= LEVELS_PER_OCTAVE
        elif ratio < 3 / 4:
            level -= 1
        return max(-LARGEST_LEVEL, min(level, LARGEST_LEVEL))

    def pack(self, numbers: Array) -> bytes:
        if self.bits == 8:
            return super().pack(numbers)
        # Two numbers of 4 bits share a byte, with the first in its low half.
        padded = np.append(numbers, np.zeros(len(numbers) % 2, np.int8))
        nibbles = padded.astype(np.uint8) & 0x0F
        return (nibbles[::2] | (nibbles[1::2] << 4)).tobytes()

    def unpack(self, data: bytes, count: int) -> Array:
        if self.bits == 8:
            return super().unpack(data, count)
        pairs = np.frombuffer(data, np.uint8)
        nibbles = np.stack([pairs & 0x0F, pairs >> 4], axis=1).reshape(-1)[:count].astype(np.int8)
        return (nibbles ^ 8) - 8  # in two's complement, 8 .. 15 stand for -8 .. -1


class LogCode(Code):
    """A logarithmic quantiser at a fixed level. It covers 0, and 32 octaves in steps of 14 to 25 %.

    |derivative| = compute_scale(level + |number| - number_at_level), and the number has the derivative's sign.
    """

    bits = 8
    largest_number = 127
    number_at_level = 64

    def choose_first_level(self, typical: float) -> int:
        return find_level(typical)

    def encode(self, derivatives: Array, level: int) -> Array:
        magnitudes = np.array(self._list_magnitudes(level))
        borders = (magnitudes[1:] + magnitudes[:-1]) / 2
        numbers = np.searchsorted(borders, np.abs(derivatives)) + 1
        numbers[np.abs(derivatives) < magnitudes[0] / 2] = 0
        return np.nan_to_num(np.sign(derivatives) * numbers).astype(np.int8)

    def decode(self, numbers: Array, level: int) -> Array:
        magnitudes = np.array([0.0, *self._list_magnitudes(level)])
        derivatives: Array = np.sign(numbers) * magnitudes[np.abs(numbers)]
        return derivatives

    def clip_to_range(self, numbers: Array) -> Array:
        return np.clip(numbers, -self.largest_number, self.largest_number)

    def _list_magnitudes(self, level: int) -> list[float]:
        """Return the magnitudes that the numbers from 1 on stand for."""
        return [compute_scale(level + number - self.number_at_level) for number in range(1, self.largest_number + 1)]


class SignCode(Code):
    """One bit: derivative = +-compute_scale(level), at a fixed level.

    Source: Z. Cai et al., FeedSign, arXiv 2501.17610 (2025).
    """

    bits = 1

    def choose_first_level(self, typical: float) -> int:
        return find_level(typical)

    def encode(self, derivatives: Array, level: int) -> Array:
        return np.where(derivatives >= 0, 1, -1).astype(np.int8)

    def decode(self, numbers: Array, level: int) -> Array:
        return numbers * compute_scale(level)

    def clip_to_range(self, numbers: Array) -> Array:
        return np.where(numbers >= 0, 1, -1).astype(np.int8)

    def pack(self, numbers: Array) -> bytes:
        return np.packbits(numbers >= 0).tobytes()

    def unpack(self, data: bytes, count: int) -> Array:
        return np.unpackbits(np.frombuffer(data, np.uint8), count=count).astype(np.int8) * 2 - 1


class FloatCode(Code):
    """Unquantised float32, the baseline for the codes."""

    bits = 32
    dtype = torch.float32

    def choose_first_level(self, typical: float) -> int:
        return 0

    def encode(self, derivatives: Array, level: int) -> Array:
        return derivatives.astype(np.float32)

    def decode(self, numbers: Array, level: int) -> Array:
        return numbers.astype(np.float64)

    def unpack(self, data: bytes, count: int) -> Array:
        return np.frombuffer(data, "<f4", count)


CODES: dict[str, Code] = {
    "int8": LinearCode(bits=8, target_number=32),
    "log8": LogCode(),
    "int4": LinearCode(bits=4, target_number=3),
    "sign": SignCode(),
    "float32": FloatCode(),
}
