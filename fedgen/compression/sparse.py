"""Sparsification: only some coordinates of an update are sent."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.compression.base import Coding, Compressor, Feedback, as_floats, floats, pack, packed_bytes, split, unpack
from fedgen.parameters import Array
from fedgen.registry import register
from fedgen.wire import Malformed

Fraction = Annotated[float, Field(gt=0, le=1, description="fraction of the coordinates that are sent")]


def kept(fraction: float, size: int) -> int:
    """Return k, the fraction of `size` coordinates rounded half up, and at least 1."""
    return max(1, int(fraction * size + 0.5))


def largest(values: Array, count: int) -> Array:
    """Return the ascending indices of the `count` largest values. Among equal values, the first ones are taken."""
    threshold = np.partition(values, -count)[-count]
    chosen = values > threshold
    chosen[np.flatnonzero(values == threshold)[: count - int(chosen.sum())]] = True
    return np.flatnonzero(chosen)


def scattered(indices: Array, values: Array, size: int) -> Tensor:
    update = np.zeros(size, np.float32)
    update[indices] = values
    return torch.from_numpy(update)


@register("compression", "top_k")
@dataclass(frozen=True, kw_only=True)
class TopK(Compressor):
    """Top-k sparsification: sends the k coordinates of largest magnitude, with their indices.

    The message has k float32 values, and k indices of ceil(log2 d) bits or a mask of d bits, whichever is shorter.

    Source: S. U. Stich, J.-B. Cordonnier, M. Jaggi, Sparsified SGD with memory, arXiv 1809.07599 (2018), algorithm 1.
    """

    fraction: Fraction = 0.01
    error_feedback: Feedback = True

    def encode(self, update: Tensor, coding: Coding) -> bytes:
        size = len(update)
        count, bits = kept(self.fraction, size), max(1, (size - 1).bit_length())
        indices = largest(update.abs().numpy(), count)
        where = pack(indices, bits) if count * bits <= size else pack(np.bincount(indices, minlength=size), 1)
        return floats(update.numpy()[indices]) + where

    def decode(self, message: bytes, coding: Coding) -> Tensor:
        size = coding.layout.size
        count, bits = kept(self.fraction, size), max(1, (size - 1).bit_length())
        values, where = split(message, [4 * count, packed_bytes(min(count * bits, size), 1)])
        indices = unpack(where, count, bits) if count * bits <= size else np.flatnonzero(unpack(where, size, 1))
        if len(indices) != count or indices.max() >= size:
            raise Malformed(f"message does not have {count} indices below {size}")
        return scattered(indices, as_floats(values), size)


@register("compression", "random_k")
@dataclass(frozen=True, kw_only=True)
class RandomK(Compressor):
    """Random-k sparsification: sends k random coordinates, whose indices the receiver derives from the seed.

    Without error feedback, the receiver multiplies the values by d / k, which makes them unbiased.

    Source: S. U. Stich, J.-B. Cordonnier, M. Jaggi, Sparsified SGD with memory, arXiv 1809.07599 (2018), section 2.
    """

    fraction: Fraction = 0.1
    error_feedback: Feedback = True

    def encode(self, update: Tensor, coding: Coding) -> bytes:
        return floats(update.numpy()[self._indices(coding)])

    def decode(self, message: bytes, coding: Coding) -> Tensor:
        size, indices = coding.layout.size, self._indices(coding)
        update = scattered(indices, as_floats(*split(message, [4 * len(indices)])), size)
        return update if coding.feedback else update * (size / len(indices))

    def _indices(self, coding: Coding) -> Array:
        return largest(coding.uniform(coding.layout.size).numpy(), kept(self.fraction, coding.layout.size))
