"""Random horizontal flips of images."""

from dataclasses import dataclass
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from fedgen.contracts.targets import WITHOUT_MASKS
from fedgen.generative.augmentations.translate import sides_of
from fedgen.generative.base import Augmentation, Shape
from fedgen.registry import register


@register("augmentation", "flip")
@dataclass(frozen=True, kw_only=True)
class Flip(Augmentation):
    """Mirrors some of the images horizontally."""

    probability: Annotated[float, Field(ge=0, le=1, description="probability that an image is mirrored")] = 0.5

    target_types = WITHOUT_MASKS

    def width(self, shape: Shape) -> int:
        sides_of(shape, "flip")
        return 1

    def apply(self, x: Tensor, u: Tensor) -> Tensor:
        return torch.where(u[:, :, None, None] < self.probability, x.flip(3), x)
