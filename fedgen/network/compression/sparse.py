"""Sparsification: only some coordinates of an update are sent."""

from dataclasses import dataclass, replace
from typing import Annotated, ClassVar

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.basics.classification import Classification
from fedgen.machine.device import HOST, on_host, place_rows, rows_at
from fedgen.network.compression.base import (
    Coding,
    Compressor,
    Feedback,
    as_floats,
    floats,
    pack,
    packed_bytes,
    split,
    unpack,
)
from fedgen.parameters import Array
from fedgen.registry import register
from fedgen.streams import MIN_DEVICE_WORDS
from fedgen.wire import Malformed

Fraction = Annotated[float, Field(gt=0, le=1, description="fraction of the coordinates that are sent")]


def count_kept(fraction: float, size: int) -> int:
    """Return k, the fraction of `size` coordinates rounded half up, and at least 1."""
    return max(1, int(fraction * size + 0.5))


def largest(values: Tensor, count: int) -> Tensor:
    """Return the ascending indices of the `count` largest values, on their device. Ties go to the first ones."""
    if values.device != HOST:
        return values.argsort(descending=True, stable=True)[:count].sort().values
    array = values.numpy()
    threshold = np.partition(array, -count)[-count]
    chosen = array > threshold
    chosen[np.flatnonzero(array == threshold)[: count - int(chosen.sum())]] = True
    return torch.from_numpy(np.flatnonzero(chosen))


def scatter_values(indices: Tensor, values: Array, coding: Coding) -> Tensor:
    update = torch.zeros(coding.layout.size, device=coding.device)
    place_rows(update, indices, torch.from_numpy(values))
    return update


@register("compression", "top_k")
@dataclass(frozen=True, kw_only=True)
class TopK(Compressor):
    """Top-k sparsification: sends the k coordinates of largest magnitude, with their indices.

    The message has k float32 values, and k indices of ceil(log2 d) bits or a mask of d bits, whichever is shorter.

    Source: S. U. Stich, J.-B. Cordonnier, M. Jaggi, Sparsified SGD with memory, arXiv 1809.07599 (2018), algorithm 1.
    """

    fraction: Fraction = 0.01
    error_feedback: Feedback = True
    on_device: ClassVar[bool] = True

    display_name = "top-k"
    classification = Classification("simulation", free=("fraction", "error_feedback"))

    def encode(self, update: Tensor, coding: Coding) -> bytes:
        size = len(update)
        count, bits = count_kept(self.fraction, size), max(1, (size - 1).bit_length())
        indices = on_host(largest(update.abs(), count)).numpy()
        where = pack(indices, bits) if count * bits <= size else pack(np.bincount(indices, minlength=size), 1)
        return floats(rows_at(update, torch.from_numpy(indices))) + where

    def decode(self, message: bytes, coding: Coding) -> Tensor:
        size = coding.layout.size
        count, bits = count_kept(self.fraction, size), max(1, (size - 1).bit_length())
        values, where = split(message, [4 * count, packed_bytes(min(count * bits, size), 1)])
        indices = unpack(where, count, bits) if count * bits <= size else np.flatnonzero(unpack(where, size, 1))
        if len(indices) != count or indices.max() >= size:
            raise Malformed(f"message does not have {count} indices below {size}")
        return scatter_values(torch.from_numpy(indices), as_floats(values), coding)


@register("compression", "random_k")
@dataclass(frozen=True, kw_only=True)
class RandomK(Compressor):
    """Random-k sparsification: sends k random coordinates, whose indices the receiver derives from the seed.

    Without error feedback, the receiver multiplies the values by d / k, which makes them unbiased.

    Source: S. U. Stich, J.-B. Cordonnier, M. Jaggi, Sparsified SGD with memory, arXiv 1809.07599 (2018), section 2.
    """

    fraction: Fraction = 0.1
    error_feedback: Feedback = True
    on_device: ClassVar[bool] = True

    display_name = "random-k"
    classification = Classification("simulation", free=("fraction", "error_feedback"))

    def encode(self, update: Tensor, coding: Coding) -> bytes:
        return floats(rows_at(update, self._indices(coding)))

    def decode(self, message: bytes, coding: Coding) -> Tensor:
        size, indices = coding.layout.size, self._indices(coding)
        update = scatter_values(indices, as_floats(*split(message, [4 * len(indices)])), coding)
        return update if coding.feedback else update * (size / len(indices))

    def _indices(self, coding: Coding) -> Tensor:
        size = coding.layout.size
        if size < MIN_DEVICE_WORDS:  # the host draws so few numbers, and the indices are less to upload
            coding = replace(coding, device=HOST)
        return largest(coding.uniform(size), count_kept(self.fraction, size))
