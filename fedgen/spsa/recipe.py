"""The settings that all SPSA clients share, including the quantisation of directional derivatives."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import frexp
from statistics import NormalDist
from typing import ClassVar, Literal

import numpy as np
import torch
from torch import Tensor

from fedgen.parameters import Array
from fedgen.streams import Streams

FARTHEST = 400
"""The bound on the level's magnitude, which covers derivatives from 2^-100 to 2^100."""


def size_of(level: int) -> float:
    """Return the exact scale of a level: 1, 1.25, 1.5, 1.75, 2, 2.5, ..., doubling every four levels.

    >>> [size_of(level) for level in (-4, 0, 1, 4, 5)]
    [0.5, 1.0, 1.25, 2.0, 2.5]
    """
    return (4 + level % 4) / 4 * 2.0 ** (level // 4)


def level_of(size: float) -> int:
    """Return the highest level whose scale is at most `size`.

    >>> level_of(1.3), level_of(0.5)
    (1, -4)
    """
    exponent = int(np.frexp(size)[1]) - 1
    return 4 * exponent + int(4 * (size / 2.0**exponent - 1))


class Code(ABC):
    """A quantiser of derivatives in units of `size_of(level)`. Clients derive the level, so it is never sent."""

    bits: ClassVar[int]
    dtype: ClassVar[torch.dtype] = torch.int8

    @abstractmethod
    def first_level(self, typical: float) -> int:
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

    def next_level(self, numbers: Array, level: int) -> int:
        """Return the level of the next step, given the numbers[...] of all clients."""
        return level

    def pack(self, numbers: Array) -> bytes:
        """Serialise numbers[k] with `bits` bits each."""
        return numbers.tobytes()

    def unpack(self, data: bytes, count: int) -> Array:
        return np.frombuffer(data, np.int8, count)


@dataclass(frozen=True)
class LinearCode(Code):
    """A uniform quantiser: derivative = number * size_of(level), clipped to +-most.

    The level rises if the median magnitude exceeds 3/2 of `usual` and falls below 3/4; four times as fast further out.
    """

    bits: int  # type: ignore[misc]
    usual: int

    @property
    def most(self) -> int:
        return (1 << self.bits - 1) - 1

    def first_level(self, typical: float) -> int:
        return level_of(typical / self.usual)

    def encode(self, derivatives: Array, level: int) -> Array:
        return np.nan_to_num(np.rint(np.clip(derivatives / size_of(level), -self.most, self.most))).astype(np.int8)

    def decode(self, numbers: Array, level: int) -> Array:
        return numbers.astype(np.float64) * size_of(level)

    def clip_to_range(self, numbers: Array) -> Array:
        return np.clip(numbers, -self.most, self.most)

    def next_level(self, numbers: Array, level: int) -> int:
        usual = 2 * self.usual
        twice = int(2 * np.median(np.abs(numbers.astype(np.int64))))
        up = (2 * twice > 3 * usual) + 3 * (twice > 3 * usual)
        down = (4 * twice < 3 * usual) + 3 * (4 * twice < usual)
        return max(-FARTHEST, min(level + up - down, FARTHEST))

    def pack(self, numbers: Array) -> bytes:
        if self.bits == 8:
            return super().pack(numbers)
        halves = np.append(numbers, np.zeros(len(numbers) % 2, np.int8)).astype(np.uint8) & 15
        return (halves[::2] | halves[1::2] << 4).tobytes()

    def unpack(self, data: bytes, count: int) -> Array:
        if self.bits == 8:
            return super().unpack(data, count)
        pairs = np.frombuffer(data, np.uint8)
        halves = np.stack([pairs & 15, pairs >> 4], axis=1).reshape(-1)[:count].astype(np.int8)
        return (halves ^ 8) - 8  # the fourth bit is the sign


class LogCode(Code):
    """|derivative| = size_of(level + |number|) * 2^-16 at a fixed level: 0, and 32 octaves in steps of 14 to 25 %."""

    bits = 8
    most = 127
    below = 64

    def first_level(self, typical: float) -> int:
        return level_of(typical)

    def encode(self, derivatives: Array, level: int) -> Array:
        sizes = np.array([size_of(level + number - self.below) for number in range(1, self.most + 1)])
        borders = (sizes[1:] + sizes[:-1]) / 2
        numbers = np.searchsorted(borders, np.abs(derivatives)) + 1
        numbers[np.abs(derivatives) < sizes[0] / 2] = 0
        return np.nan_to_num(np.sign(derivatives) * numbers).astype(np.int8)

    def decode(self, numbers: Array, level: int) -> Array:
        sizes = np.array([0.0, *(size_of(level + number - self.below) for number in range(1, self.most + 1))])
        derivatives: Array = np.sign(numbers) * sizes[np.abs(numbers)]
        return derivatives

    def clip_to_range(self, numbers: Array) -> Array:
        return np.clip(numbers, -self.most, self.most)


class SignCode(Code):
    """One bit: derivative = +-size_of(level), at a fixed level (Z. Cai et al., FeedSign, arXiv 2501.17610, 2025)."""

    bits = 1

    def first_level(self, typical: float) -> int:
        return level_of(typical)

    def encode(self, derivatives: Array, level: int) -> Array:
        return np.where(derivatives >= 0, 1, -1).astype(np.int8)

    def decode(self, numbers: Array, level: int) -> Array:
        return numbers * size_of(level)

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

    def first_level(self, typical: float) -> int:
        return 0

    def encode(self, derivatives: Array, level: int) -> Array:
        return derivatives.astype(np.float32)

    def decode(self, numbers: Array, level: int) -> Array:
        return numbers.astype(np.float64)

    def unpack(self, data: bytes, count: int) -> Array:
        return np.frombuffer(data, "<f4", count)


CODES: dict[str, Code] = {
    "int8": LinearCode(8, 32),
    "log8": LogCode(),
    "int4": LinearCode(4, 3),
    "sign": SignCode(),
    "float32": FloatCode(),
}

Distribution = Literal["signs", "normal"]

STEPS_OF_NORMAL = 2.0**-12


def _normal() -> Array:
    """Return 256 standardised normal quantiles, on a coarse grid so that all machines agree."""
    quantiles = np.array([NormalDist().inv_cdf((place + 0.5) / 256) for place in range(256)])
    return np.rint(quantiles / quantiles.std() / STEPS_OF_NORMAL) * STEPS_OF_NORMAL  # type: ignore[no-any-return]


NORMAL = _normal()
"""The value of a normal direction for each random byte."""


@dataclass(frozen=True, eq=False)
class Recipe:
    """The settings of SPSA that all clients share; `Spsa` describes the options.

    `counts` float64[N] are the clients' weights, `lr` and `eps` are functions of the step, `typical` is the magnitude
    of the first derivatives, and `distribution` that of the directions. With `shared` directions, the aggregate is the
    only message of a step, and `counts` has one entry.
    """

    seed: int
    counts: Array
    code: Code
    lr: Callable[[int], float]
    eps: Callable[[int], float]
    typical: float = 1.0
    distribution: Distribution = "signs"
    samples: int = 1
    weight_decay: float = 0.0
    group: int = 1
    clip: float | None = None
    audit_every: int = 0
    bounded: bool = False
    pool: int = 0
    commutative: bool = False
    limit: float = 0.0
    shared: bool = False

    def drawn_in(self, step: int) -> int:
        """Return the step whose stream supplies this step's directions; a pool is drawn only once."""
        return 0 if self.pool else step

    def is_audited(self, step: int) -> bool:
        return self.audit_every > 0 and step % self.audit_every == 0

    def directions(self, step: int, clients: Sequence[int] | Array) -> Array:
        """Return int64[n, s], the numbers of the directions that clients[n] measure."""
        group = np.asarray(clients, np.int64) // (len(self.counts) if self.is_audited(step) else self.group)
        if self.shared:
            group = np.zeros_like(group)
        if not self.pool:
            return group[:, None] * self.samples + np.arange(self.samples)
        words = Streams(self.seed).words("spsa.pool", step, torch.from_numpy(group), self.samples)
        return words.astype(np.int64) % self.pool

    def combine(self, derivatives: Array, directions: Array, weights: Array) -> dict[int, float]:
        """Return {direction: weighted derivative} from derivatives[n, s], taking the median of repeated directions."""
        if self.clip is not None:
            most = self.clip * float(np.median(np.abs(derivatives)))
            derivatives = np.clip(derivatives, -most, most)
        counted = weights > 0
        if not counted.any():
            return {}
        weights = np.broadcast_to(weights[:, None], derivatives.shape)[counted].reshape(-1)
        shares = weights / weights.sum()
        derivatives = derivatives[counted].reshape(-1)
        numbers, place = np.unique(directions[counted], return_inverse=True)
        place = place.reshape(-1)
        if len(numbers) == len(derivatives):  # every direction was measured once
            return dict(zip(numbers.tolist(), (derivatives * shares)[np.argsort(place)].tolist(), strict=True))
        return {
            int(number): float(np.median(derivatives[place == here]) * shares[place == here].sum())
            for here, number in enumerate(numbers)
        }


DIGITS = 23
"""The bits of a weight on the grid: one fewer than float32 has, so that a perturbed weight is exact too."""


@dataclass(frozen=True)
class Grid:
    """The multiples of `unit`, a power of two, within +-2^23 unit. Their sums are exact in float32.

    >>> Grid.around(0.9).limit, Grid.around(0.9).unit == 2.0**-21
    (4.0, True)
    """

    unit: float

    @classmethod
    def around(cls, largest: float) -> Grid:
        """Choose the grid for initial weights of magnitude up to `largest`."""
        exponent = frexp(largest)[1] if largest > 0 else 0
        return cls(2.0 ** (exponent + 2 - DIGITS))  # the largest weight may become four times as large

    @property
    def limit(self) -> float:
        return self.unit * 2.0**DIGITS

    def snap(self, weights: Tensor) -> Tensor:
        """Round weights to the grid. Adding 0 turns -0 into 0, which later sums would do only in some places."""
        return (weights / self.unit).round().mul_(self.unit).clamp_(-self.limit, self.limit).add_(0.0)

    def step(self, size: float) -> float:
        """Round a size to a positive multiple of the unit."""
        return max(1, round(size / self.unit)) * self.unit
