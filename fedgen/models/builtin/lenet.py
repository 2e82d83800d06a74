"""LeNet-5, the small convolutional network of many papers on federated learning."""

from dataclasses import dataclass

from torch import nn

from fedgen.errors import SettingError
from fedgen.registry import register


@register("model", "lenet")
@dataclass(frozen=True, kw_only=True)
class LeNet:
    """LeNet-5 with ReLU and max pooling: 5 x 5 convolutions of 6 and 16 channels, then layers of 120 and 84 units.

    >>> sum(p.numel() for p in LeNet().module((3, 32, 32), 10).parameters())
    62006

    Source: Q. Li, Y. Diao, Q. Chen, B. He, arXiv 2102.02079 (NIID-Bench, 2022), section V.
    """

    def module(self, input_shape: tuple[int, ...], outputs: int) -> nn.Module:
        if len(input_shape) != 3 or min(input_shape[1:]) < 16:
            raise SettingError(f"model 'lenet' needs images of at least 16 x 16 pixels, the data has {input_shape}")
        height, width = (side // 4 - 3 for side in input_shape[1:])
        return nn.Sequential(
            *(nn.Conv2d(input_shape[0], 6, 5), nn.MaxPool2d(2), nn.ReLU()),
            *(nn.Conv2d(6, 16, 5), nn.MaxPool2d(2), nn.ReLU(), nn.Flatten()),
            *(nn.Linear(16 * height * width, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, outputs)),
        )
