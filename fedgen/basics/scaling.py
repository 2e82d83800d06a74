"""The scaling of a data set's samples for training, and its inverse."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.arrays import Array, coarse
from fedgen.basics.json_types import Json
from fedgen.basics.reading_rules import ReadingRules

CHANNELS = (1, 3, 4)
"""The channel counts by which the channel axis of an image is recognised."""

SMALLEST_SIDE = 8
"""A square sample without a channel axis counts as a grey image from this side length on."""


NORMAL_QUARTILE_RANGE = 1.349
"""The distance between the quartiles of a normal distribution, in standard deviations."""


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
    def of_quartiles(cls, x: Tensor) -> Scaling:
        """Estimate the same from the quartiles, which outliers do not move, for each feature whose quartiles differ."""
        low, median, high = torch.from_numpy(np.quantile(x.numpy(), (0.25, 0.5, 0.75), axis=0))
        plain, deviation = cls.of(x), (high - low) / NORMAL_QUARTILE_RANGE
        return cls(torch.where(high > low, median, plain.mean), torch.where(high > low, deviation, plain.deviation))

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

    def restored_exactly(self, x: Tensor) -> Tensor:
        """Like `restored`, but prefer the short decimal that was scaled, so that a category is 1 and an age is 65."""
        offset = x.double() * self.deviation
        values = offset + self.mean
        error = (2 * offset.abs() + values.abs()).clamp_min(1e-30) * 2.0**-24  # of rounding to float32
        step = 10 ** (2 * error).log10().ceil()
        short = ((values / step).round() * step).to(self.mean.dtype)
        return torch.where(self.scaled(short) == x, short, values).float()

    def inverse(self) -> Scaling:
        """Return the scaling that undoes this one, in float64."""
        return Scaling(-self.mean.double() / self.deviation, 1 / self.deviation.double())

    def after(self, first: Scaling | None) -> Scaling:
        """Compose this scaling with one that was applied `first`."""
        if first is None:
            return self
        return Scaling(self.mean * first.deviation + first.mean, self.deviation * first.deviation)

    def on(self, device: torch.device) -> Scaling:
        return Scaling(*(each.to(device, non_blocking=device.type == "cuda") for each in (self.mean, self.deviation)))

    def record(self) -> dict[str, Json]:
        dtype = str(self.mean.dtype).removeprefix("torch.")
        return {"dtype": dtype, "mean": self.mean.tolist(), "deviation": self.deviation.tolist()}

    @classmethod
    def read(cls, record: Mapping[str, Any] | None) -> Scaling | None:
        """Parse a `record`, if there is one. Raises KeyError, TypeError or ValueError."""
        if record is None:
            return None
        dtype = torch.float64 if record["dtype"] == "float64" else torch.float32
        return cls(*(torch.tensor(record[name], dtype=dtype) for name in ("mean", "deviation")))


@dataclass(frozen=True)
class Scalings:
    """The scaling of a model's inputs, and that of its targets [outputs]. It is false if there is neither."""

    inputs: Scaling | None = None
    targets: Scaling | None = None

    def __bool__(self) -> bool:
        return bool(self.inputs or self.targets)

    def __or__(self, other: Scalings) -> Scalings:
        return Scalings(self.inputs or other.inputs, self.targets or other.targets)

    def after(self, first: Scalings) -> Scalings:
        """Return the whole scaling of a model that carries this one, and whose data have had the `first`."""
        return Scalings(self.inputs and self.inputs.after(first.inputs), self.targets) | first

    def without(self, other: Scalings) -> Scalings:
        return Scalings(None if other.inputs else self.inputs, None if other.targets else self.targets)

    def record(self) -> dict[str, Json]:
        return {name: scaling.record() for name, scaling in vars(self).items() if scaling}

    @classmethod
    def read(cls, record: Mapping[str, Any]) -> Scalings:
        return cls(Scaling.read(record.get("inputs")), Scaling.read(record.get("targets")))


def single(*parts: Array, reading: int = 2) -> list[Array]:
    """Cast samples [s, ...] to float32, or to float64 if the first array would lose digits."""
    dtype = np.float64 if ReadingRules(reading).keeps_precision and coarse(parts[0]).any() else np.float32
    with np.errstate(over="ignore"):
        return [part.astype(dtype) for part in parts]
