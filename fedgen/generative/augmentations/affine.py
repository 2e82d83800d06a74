"""Small rotations, changes of size, shears and shifts of images."""

from dataclasses import dataclass
from math import pi
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor
from torch.nn.functional import grid_sample

from fedgen.contracts.targets import WITHOUT_MASKS
from fedgen.generative.augmentations.translate import sides_of
from fedgen.generative.base import Augmentation, Shape
from fedgen.machine.device import HOST
from fedgen.registry import register


@register("augmentation", "affine")
@dataclass(frozen=True, kw_only=True)
class Affine(Augmentation):
    """Rotates, scales, shears and shifts an image about its centre, with bilinear interpolation.

    x'(p) = x(A p + t), A = rotation * shear * diag(sizes); zeros come in at the border; each number is uniform and
    symmetric about no change

    Source: T. Karras et al., Training generative adversarial networks with limited data, 2020, appendix B.
    """

    rotation: Annotated[float, Field(ge=0, le=180, description="maximum rotation, in degrees")] = 10.0
    scale: Annotated[
        float,
        Field(ge=0, lt=1, description="scale factors range from 1 / (1 + scale) to 1 + scale, independently per axis"),
    ] = 0.1
    shear: Annotated[float, Field(ge=0, lt=1, description="maximum shear, in columns per row")] = 0.1
    shift: Annotated[float, Field(ge=0, lt=1, description="maximum shift, as a fraction of the side")] = 0.1

    target_types = WITHOUT_MASKS

    def width(self, shape: Shape) -> int:
        sides_of(shape, "affine")
        return 6

    def apply(self, x: Tensor, u: Tensor) -> Tensor:
        height, width = x.shape[-2:]
        angle, tall, wide, slant, down, right = (2 * u - 1).unbind(1)
        angle = angle * (self.rotation * pi / 180)
        cos = angle.cos()
        sin = angle.sin()
        tall = (1 + self.scale) ** tall
        wide = (1 + self.scale) ** wide
        slant = slant * self.shear
        matrix = torch.stack([wide * cos, tall * (slant * cos - sin), wide * sin, tall * (slant * sin + cos)], 1)
        shift = torch.stack([right * self.shift * width, down * self.shift * height], 1)
        y, z = (torch.arange(side, device=x.device, dtype=x.dtype) - (side - 1) / 2 for side in (height, width))
        points = torch.stack([z.expand(height, width), y[:, None].expand(height, width)], -1).reshape(-1, 2)
        moved = points @ matrix.unflatten(1, (2, 2)).mT + shift[:, None]
        across, along = moved.unbind(2)
        if x.device != HOST:  # the backward pass of grid_sample has no deterministic kernel there
            return bilinear(x, along + (height - 1) / 2, across + (width - 1) / 2).view_as(x)
        grid = torch.stack([across * (2 / width), along * (2 / height)], 2).unflatten(1, (height, width))
        return grid_sample(x, grid, mode="bilinear", padding_mode="zeros", align_corners=False)


def bilinear(x: Tensor, rows: Tensor, columns: Tensor) -> Tensor:
    """Sample x[b, c, h, w] at the pixel positions rows[b, p] and columns[b, p], as [b, c, p]; zero outside."""
    height, width = x.shape[-2:]
    row_places, row_weights = _neighbours(rows, height)
    column_places, column_weights = _neighbours(columns, width)
    places = (row_places[:, :, None] * width + column_places[:, None]).flatten(1)  # [b, 4 p]
    weights = (row_weights[:, :, None] * column_weights[:, None]).flatten(1)
    corners = x.flatten(2).gather(2, places[:, None].expand(-1, x.shape[1], -1)) * weights[:, None]
    return corners.reshape(*x.shape[:2], 4, -1).sum(2)


def _neighbours(points: Tensor, side: int) -> tuple[Tensor, Tensor]:
    """Return the pixels int64[b, 2, p] on both sides of points[b, p], and their weights, 0 outside the image."""
    before = points.floor()
    pixels = torch.stack([before, before + 1], 1)
    inside = pixels.clamp(0, side - 1)
    return inside.long(), (1 - (points[:, None] - pixels).abs()) * (pixels == inside)
