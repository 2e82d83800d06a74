"""Cutout: erases a random rectangle of an image."""

from dataclasses import dataclass
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from fedgen.contracts.targets import ORDINARY
from fedgen.generative.augmentations.translate import sides_of
from fedgen.generative.base import Augmentation, Shape
from fedgen.registry import register


@register("augmentation", "cutout")
@dataclass(frozen=True, kw_only=True)
class Cutout(Augmentation):
    """Sets a rectangle at a random place to zero, in some of the images.

    The centre is uniform over the image, so that a rectangle at the border is smaller. An image with u[0] of at least
    `probability` stays as it is.

    Source: T. DeVries, G. Taylor, Improved regularization of convolutional neural networks with cutout, 2017.
    """

    share: Annotated[
        float, Field(ge=0, le=1, description="side of the rectangle, as a fraction of the image's side")
    ] = 0.3
    probability: Annotated[float, Field(ge=0, le=1, description="probability that an image is masked")] = 0.5

    target_types = ORDINARY

    def width(self, shape: Shape) -> int:
        sides_of(shape, "cutout")
        return 3

    def apply(self, x: Tensor, u: Tensor) -> Tensor:
        height, width = x.shape[-2:]
        rows = _inside(u[:, 1], height, self.share)
        columns = _inside(u[:, 2], width, self.share)
        erased = rows[:, :, None] & columns[:, None, :] & (u[:, 0] < self.probability)[:, None, None]
        return x * (~erased[:, None]).to(x.dtype)


def _inside(centre: Tensor, side: int, share: float) -> Tensor:
    """Return bool[b, side], the pixels within half a rectangle of its centre."""
    middle = (torch.arange(side, device=centre.device, dtype=centre.dtype) + 0.5) / side
    return (middle - centre[:, None]).abs() < share / 2
