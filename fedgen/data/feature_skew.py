"""Feature skew: a different transformation of each client's inputs, independent of the partition."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import cos, radians, sin
from typing import Annotated, ClassVar

import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import Field
from torch import Tensor

from fedgen.contracts.dataset import Dataset
from fedgen.contracts.targets import ORDINARY, WITHOUT_MASKS
from fedgen.errors import SettingError
from fedgen.lazy_samples import LazySamples, is_random
from fedgen.registry import register
from fedgen.streams import Streams

Amounts = NDArray[np.float64]


class FeatureSkew(ABC):
    """Base class of the "feature_skew" components. `measure` labels the amounts in the report.

    The optional class attribute `target_types` lists the kinds of targets that stay right when the samples change.
    """

    measure: ClassVar[str] = ""

    @abstractmethod
    def amounts(self, clients: int) -> Amounts:
        """Return the strength [N] of each client's skew (0: none), or an empty array if no client has any."""

    @abstractmethod
    def changed(self, x: Tensor, amount: float, client: int, streams: Streams) -> Tensor:
        """Return a client's transformed samples x[m, ...]."""


class SkewInUnits(FeatureSkew):
    """A feature skew that acts in the data's original units, before `data.standardise`."""


def apply_feature_skew(dataset: Dataset, shards: Sequence[Tensor], skew: FeatureSkew, streams: Streams) -> Dataset:
    """Transform the training samples of each client. Validation and test samples are unchanged."""
    amounts = skew.amounts(len(shards)).tolist()
    if not any(amounts):
        return dataset
    if not dataset.x.is_floating_point():
        raise SettingError(f"data.feature_skew changes numbers, and the samples of {dataset.name!r} are tokens")
    x = dataset.x[:] if isinstance(dataset.x, LazySamples) else dataset.x.clone()
    for client, (shard, amount) in enumerate(zip(shards, amounts, strict=True)):
        if amount:
            x[shard] = skewed(dataset, x[shard], skew, amount, client, streams)
    remark = f"data.feature_skew reads {dataset.name!r} only once, so its random transforms are drawn once per sample"
    return replace(dataset, x=x, remarks=(*dataset.remarks, remark) if is_random(dataset.x) else dataset.remarks)


def skewed(dataset: Dataset, x: Tensor, skew: FeatureSkew, amount: float, client: int, streams: Streams) -> Tensor:
    """Return some samples x[s, ...] of a data set with the skew of one client."""
    scaling = dataset.scaling if isinstance(skew, SkewInUnits) else None
    if scaling is None:
        return skew.changed(x, amount, client, streams)
    return scaling.scaled(skew.changed(scaling.restored(x).float(), amount, client, streams))


@register("feature_skew", "none")
@dataclass(frozen=True, kw_only=True)
class NoSkew(FeatureSkew):
    """No feature skew."""

    target_types = ORDINARY

    def amounts(self, clients: int) -> Amounts:
        return np.zeros(0)

    def changed(self, x: Tensor, amount: float, client: int, streams: Streams) -> Tensor:
        return x


@register("feature_skew", "noise")
@dataclass(frozen=True, kw_only=True)
class Noise(FeatureSkew):
    """Gaussian noise whose variance increases with the client's number.

    x <- x + e,  e ~ N(0, variance * k / N) for client k = 1 .. N, after data.standardise

    >>> Noise(variance=0.5).amounts(5).tolist()
    [0.1, 0.2, 0.3, 0.4, 0.5]

    Source: Q. Li, Y. Diao, Q. Chen, B. He, arXiv 2102.02079 (2021), section IV-B, noise-based feature imbalance.
    """

    variance: Annotated[
        float, Field(gt=0, description="variance of the last client's noise, after data.standardise")
    ] = 0.1
    measure: ClassVar[str] = "noise variance"
    target_types = ORDINARY

    def amounts(self, clients: int) -> Amounts:
        return self.variance * np.arange(1, clients + 1) / clients

    def changed(self, x: Tensor, amount: float, client: int, streams: Streams) -> Tensor:
        noise = streams.normal("feature noise", 0, torch.tensor([client]), x.numel()).view(x.shape)
        noisy: Tensor = x + amount**0.5 * noise
        return noisy


@register("feature_skew", "rotation")
@dataclass(frozen=True, kw_only=True)
class Rotation(SkewInUnits):
    """Each client's images are rotated by one of a few angles.

    Client k rotates its images counter-clockwise by (k mod angles) / angles of a full turn, about their centre; pixels
    are interpolated between their neighbours, and those from outside are 0.

    >>> Rotation().amounts(5).tolist()
    [0.0, 90.0, 180.0, 270.0, 0.0]

    Raises SettingError where the samples are not images.
    Source: A. Ghosh, J. Chung, D. Yin, K. Ramchandran, arXiv 2006.04088 (2020), section 6, rotated MNIST.
    """

    angles: Annotated[int, Field(ge=2, description="number of rotation angles, spread over 360 degrees")] = 4
    measure: ClassVar[str] = "rotation (°)"
    target_types = WITHOUT_MASKS

    def amounts(self, clients: int) -> Amounts:
        return np.arange(clients) % self.angles * 360 / self.angles

    def changed(self, x: Tensor, amount: float, client: int, streams: Streams) -> Tensor:
        if x.dim() != 4:
            raise SettingError(
                "data.feature_skew 'rotation' rotates images [channels, height, width]; samples are "
                f"{list(x.shape[1:])}"
            )
        return rotate(x, amount)


def rotate(x: Tensor, degrees: float) -> Tensor:
    """Rotate images x[m, c, h, w] counter-clockwise about their centre."""
    height, width = x.shape[2:]
    row = torch.arange(height, dtype=torch.float64)[:, None] - (height - 1) / 2
    column = torch.arange(width, dtype=torch.float64) - (width - 1) / 2
    # Rounded, so that quarter turns fall on pixels.
    along, across = (round(each(radians(degrees)), 12) for each in (cos, sin))
    from_row = along * row + across * column + (height - 1) / 2
    from_column = along * column - across * row + (width - 1) / 2
    pixels = x.flatten(2)
    result = torch.zeros_like(x)
    for below in (0, 1):
        for beside in (0, 1):
            near_row, near_column = from_row.floor() + below, from_column.floor() + beside
            weight = (1 - (from_row - near_row).abs()) * (1 - (from_column - near_column).abs())
            inside = (near_row >= 0) & (near_row < height) & (near_column >= 0) & (near_column < width)
            place = torch.where(inside, near_row * width + near_column, 0).long().flatten()
            result += pixels.index_select(2, place).view(x.shape) * (weight * inside).float()
    return result
