"""A user's function as an augmentation."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from fedgen.errors import SettingError
from fedgen.generative.base import Shape
from fedgen.machine.random_generator import own_global_generators, seed_global_generators


@dataclass(frozen=True)
class ImageFunction:
    """Wraps function(image[c, h, w]) -> image[c, h, w], which may draw from torch, NumPy or `random`."""

    function: Callable[[Tensor], Tensor]

    def width(self, shape: Shape) -> int:
        """Refuse use in a GAN, which cannot take a function that draws its own random numbers."""
        raise SettingError(
            "model.augment and model.vary take no plain function; name a subclass of "
            "fedgen.generative.base.Augmentation, or move the function to data.augment"
        )

    def with_seeds(self, x: Tensor, seeds: Sequence[int]) -> Tensor:
        """Apply the function to each image of x[b, c, h, w] with its own seed. The seed 0 marks padding."""
        images = []
        with own_global_generators():
            for image, seed in zip(x, seeds, strict=True):
                seed_global_generators(seed)
                result = self.function(image.clone()) if seed else image
                if not isinstance(result, Tensor) or result.shape != image.shape:
                    got = list(result.shape) if isinstance(result, Tensor) else type(result).__name__
                    raise ValueError(f"it must return a tensor of the image's shape {list(image.shape)}, not {got}")
                images.append(result.to(x))
        return torch.stack(images)
