"""Random crops of padded images."""

from dataclasses import dataclass
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor
from torch.nn.functional import pad

from fedgen.contracts.targets import WITHOUT_MASKS
from fedgen.generative.augmentations.translate import sides_of
from fedgen.generative.base import Augmentation, Shape
from fedgen.registry import register


@register("augmentation", "crop")
@dataclass(frozen=True, kw_only=True)
class Crop(Augmentation):
    """Pads an image with black and crops a random window of its original size.

    Source: K. He, X. Zhang, S. Ren, J. Sun, Deep residual learning for image recognition, 2016, section 4.2.
    """

    padding: Annotated[int, Field(ge=1, description="pixels that are added on each side")] = 4

    target_types = WITHOUT_MASKS

    def width(self, shape: Shape) -> int:
        """Return the number of random draws per image: the top and the left edge of the window."""
        sides_of(shape, "crop")
        return 2

    def apply(self, x: Tensor, u: Tensor) -> Tensor:
        count, channels, height, width = x.shape
        corner = (u * (2 * self.padding + 1)).long().clamp_max(2 * self.padding)
        rows = corner[:, :1] + torch.arange(height, device=x.device)
        columns = corner[:, 1:] + torch.arange(width, device=x.device)
        window = rows[:, :, None] * (width + 2 * self.padding) + columns[:, None]
        padded = pad(x, [self.padding] * 4).flatten(2)
        return padded.gather(2, window.flatten(1)[:, None].expand(count, channels, -1)).view(x.shape)
