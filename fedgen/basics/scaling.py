"""The scaling of a data set's samples for training, and its inverse."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.arrays import Array, coarse
from fedgen.basics.reading_rules import ReadingRules

CHANNELS = (1, 3, 4)
"""The channel counts by which the channel axis of an image is recognised."""

SMALLEST_SIDE = 8
"""A square sample without a channel axis counts as a grey image from this side length on."""


def is_image(shape: Sequence[int]) -> bool:
    """Return whether floating-point samples of this shape are images."""
    return len(shape) == 3 or (len(shape) == 2 and shape[0] == shape[1] >= SMALLEST_SIDE)


def channel_axis(shape: Sequence[int]) -> int | None:
    """Return the channel axis of an image, or None if it has none.

    >>> channel_axis((3, 32, 32)), channel_axis((32, 32, 3)), channel_axis((28, 28))
    (0, 2, None)
    """
    if len(shape) != 3:
        return None
    return 2 if shape[0] not in CHANNELS and shape[2] in CHANNELS else 0


@dataclass(frozen=True)
class Scaling:
    """x = (value - mean) / deviation, broadcast to a sample's shape; float64 where float32 would lose digits."""

    mean: Tensor
    deviation: Tensor

    @classmethod
    def of(cls, x: Tensor) -> Scaling:
        """Measure the mean and standard deviation of x[s, ...]; a constant feature gets 1."""
        deviation = x.std(0, correction=0)
        return cls(x.mean(0), torch.where(deviation > 0, deviation, torch.ones_like(deviation)))

    @classmethod
    def of_channels(cls, batches: Iterable[Tensor]) -> Scaling:
        """Measure the mean and standard deviation of each channel over batches; a constant channel gets 1."""
        counts, means, variances = [], [], []
        for x in batches:
            axis = channel_axis(x.shape[1:])
            others = [dim for dim in range(x.dim()) if dim - 1 != axis]
            values = x.double()
            mean = values.mean(others, keepdim=True)
            counts.append(len(x))
            means += mean.tolist()  # small tensors between the large ones would fragment the heap
            variances += (values - mean).square_().mean(others, keepdim=True).tolist()
        of_batches, within = (torch.tensor(each, dtype=torch.float64) for each in (means, variances))
        shares = torch.tensor(counts, dtype=torch.float64).view(-1, *[1] * (x.dim() - 1)) / sum(counts)
        mean = (shares * of_batches).sum(0)
        deviation = (shares * (within + (of_batches - mean).square())).sum(0).sqrt()
        varies = deviation > 1e-12 * mean.abs()  # rounding leaves a constant channel a tiny deviation
        return cls(mean.to(x.dtype), torch.where(varies, deviation, 1).to(x.dtype))

    def scaled(self, values: Tensor) -> Tensor:
        """Convert values[s, ...] from the data's units to those of training."""
        return ((values - self.mean) / self.deviation).float()

    def restored(self, x: Tensor) -> Tensor:
        """Convert x[s, ...] back to the data's units."""
        return x * self.deviation + self.mean

    def after(self, first: Scaling | None) -> Scaling:
        """Compose this scaling with one that was applied `first`."""
        if first is None:
            return self
        return Scaling(self.mean * first.deviation + first.mean, self.deviation * first.deviation)

    def on(self, device: torch.device) -> Scaling:
        return Scaling(self.mean.to(device), self.deviation.to(device))


def single(*parts: Array, reading: int = 2) -> list[Array]:
    """Cast samples [s, ...] to float32, or to float64 if the first array would lose digits."""
    dtype = np.float64 if ReadingRules(reading).keeps_precision and coarse(parts[0]).any() else np.float32
    with np.errstate(over="ignore"):
        return [part.astype(dtype) for part in parts]
