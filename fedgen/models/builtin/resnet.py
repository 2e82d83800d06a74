"""Residual networks for CIFAR-sized and ImageNet-sized images."""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Literal

from pydantic import Field
from torch import Tensor, nn

from fedgen.errors import SettingError
from fedgen.registry import register
from fedgen.settings.idle import unless

Norm = Callable[[int], nn.Module]

BLOCKS = {
    8: (1, 1, 1),
    20: (3, 3, 3),
    32: (5, 5, 5),
    56: (9, 9, 9),
    18: (2, 2, 2, 2),
    34: (3, 4, 6, 3),
    50: (3, 4, 6, 3),
}
"""Number of residual blocks in each stage, by depth."""

SMALL_SIDE = 64
"""Largest side of an image, in pixels, for which `stem = "auto"` chooses the small stem."""


@register("model", "resnet")
@dataclass(frozen=True, kw_only=True)
class ResNet:
    """A residual network with BatchNorm or GroupNorm.

    Depths 8, 20, 32 and 56 are the CIFAR networks, with 16, 32 and 64 channels. Depths 18, 34 and 50 are the ImageNet
    networks. Shortcuts that change the shape are 1 x 1 convolutions. Tensors have torchvision's names, so
    `model.weights` loads its checkpoints.

    >>> sum(p.numel() for p in ResNet(depth=18).module((3, 224, 224), 1000).parameters())
    11689512

    Source: K. He, X. Zhang, S. Ren, J. Sun, Deep residual learning for image recognition, 2016, table 1 and section
    4.2. As in torchvision, a bottleneck has its stride in the 3 x 3 convolution.
    """

    depth: Annotated[Literal[8, 18, 20, 32, 34, 50, 56], Field(description="number of layers")] = 20
    norm: Annotated[Literal["batch", "group"], Field(description="BatchNorm or GroupNorm")] = "batch"
    groups: Annotated[Literal[1, 2, 4, 8, 16, 32], Field(description="number of groups of GroupNorm")] = 2
    stem: Annotated[
        Literal["auto", "small", "large"],
        Field(
            description='"small" is a 3 x 3 convolution, "large" a 7 x 7 convolution of stride 2 and max pooling; '
            f'"auto" is small for images of up to {SMALL_SIDE} pixels a side'
        ),
    ] = "auto"

    ignored_settings = (unless("norm", "group", "groups"),)

    display_name = "ResNet"

    def module(self, input_shape: tuple[int, ...], outputs: int) -> nn.Module:
        if len(input_shape) != 3:
            raise SettingError(f"model 'resnet' needs images [channels, height, width], the data has {input_shape}")
        stages = BLOCKS[self.depth]
        width = 64 if len(stages) == 4 else 16
        if width % self.groups:
            raise SettingError(f"model.groups = {self.groups}: ResNet-{self.depth} has {width} channels; choose fewer")
        norm: Norm = nn.BatchNorm2d if self.norm == "batch" else partial(nn.GroupNorm, self.groups)
        large = self.stem == "large" or (self.stem == "auto" and max(input_shape[1:]) > SMALL_SIDE)

        stem = _convolution(input_shape[0], width, 7, 2) if large else _convolution(input_shape[0], width, 3, 1)
        layers = OrderedDict[str, nn.Module](conv1=stem, bn1=norm(width), relu=nn.ReLU())
        if large:
            layers["maxpool"] = nn.MaxPool2d(3, 2, 1)
        channels = width
        for stage, count in enumerate(stages):
            blocks = []
            for index in range(count):
                stride = 2 if stage and not index else 1
                blocks.append(ResidualBlock(channels, width << stage, stride, norm, bottleneck=self.depth == 50))
                channels = blocks[-1].channels
            layers[f"layer{stage + 1}"] = nn.Sequential(*blocks)
        layers.update(avgpool=GlobalAveragePool(), fc=nn.Linear(channels, outputs))
        return nn.Sequential(layers)


class ResidualBlock(nn.Module):
    """relu(F(x) + x), where F is two 3 x 3 convolutions, or a bottleneck of 1 x 1, 3 x 3 and 1 x 1."""

    def __init__(self, inputs: int, width: int, stride: int, norm: Norm, bottleneck: bool) -> None:
        super().__init__()
        self.bottleneck = bottleneck
        self.channels = 4 * width if bottleneck else width
        self.conv1 = _convolution(inputs, width, 1, 1) if bottleneck else _convolution(inputs, width, 3, stride)
        self.bn1 = norm(width)
        self.conv2 = _convolution(width, width, 3, stride if bottleneck else 1)
        self.bn2 = norm(width)
        if bottleneck:
            self.conv3 = _convolution(width, self.channels, 1, 1)
            self.bn3 = norm(self.channels)
        self.downsample = nn.Sequential()
        if stride > 1 or inputs != self.channels:
            self.downsample = nn.Sequential(_convolution(inputs, self.channels, 1, stride), norm(self.channels))

    def forward(self, x: Tensor) -> Tensor:
        y: Tensor = self.bn2(self.conv2(self.bn1(self.conv1(x)).relu()))
        if self.bottleneck:
            y = self.bn3(self.conv3(y.relu()))
        return y.add(self.downsample(x)).relu()


class GlobalAveragePool(nn.Module):
    """The mean over height and width. Unlike `AdaptiveAvgPool2d`, its backward pass is deterministic on a GPU."""

    def forward(self, x: Tensor) -> Tensor:
        return x.mean((2, 3))


def _convolution(inputs: int, outputs: int, size: int, stride: int) -> nn.Conv2d:
    """A convolution without bias, with He initialisation."""
    convolution = nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False)
    nn.init.kaiming_normal_(convolution.weight, mode="fan_out", nonlinearity="relu")
    return convolution
