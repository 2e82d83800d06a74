"""Shifts of images by whole pixels."""

from dataclasses import dataclass
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from fedgen.contracts.targets import WITHOUT_MASKS
from fedgen.errors import SettingError
from fedgen.generative.base import Augmentation, Shape
from fedgen.registry import register


def sides_of(shape: Shape, name: str) -> tuple[int, int]:
    """Return (height, width), or raise SettingError if the samples are not images."""
    if len(shape) != 3:
        raise SettingError(
            f"model.augment {name!r} needs images [channels, height, width], the data has {shape}; leave it out"
        )
    return shape[1], shape[2]


@register("augmentation", "translate")
@dataclass(frozen=True, kw_only=True)
class Translate(Augmentation):
    """Shifts an image by whole pixels in both directions; zeros come in at the border.

    x'[i, j] = x[i + s, j + t], s and t uniform in -r .. r, r = share * side rounded down

    The shift is a product with two matrices of zeros and ones, which is differentiable and fast for small images.

    Source: S. Zhao et al., Differentiable augmentation for data-efficient GAN training, 2020.
    """

    share: Annotated[float, Field(ge=0, lt=1, description="maximum shift, as a fraction of the side")] = 0.125

    target_types = WITHOUT_MASKS

    def width(self, shape: Shape) -> int:
        sides_of(shape, "translate")
        return 2

    def apply(self, x: Tensor, u: Tensor) -> Tensor:
        height, width = x.shape[-2:]
        rows = _shift_matrices(u[:, 0], int(self.share * height), height)
        columns = _shift_matrices(u[:, 1], int(self.share * width), width)
        return rows @ x @ columns.mT


def _shift_matrices(u: Tensor, reach: int, side: int) -> Tensor:
    """Return shift matrices [b, 1, side, side] that take entry i + s, with s in -reach .. reach chosen by u[b]."""
    shift = (u * (2 * reach + 1)).floor() - reach
    place = torch.arange(side, device=u.device)
    return ((place + shift[:, None])[:, :, None] == place).to(u.dtype)[:, None]
