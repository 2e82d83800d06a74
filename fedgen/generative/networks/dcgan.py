"""Convolutional generator and discriminator, for images whose sides halve as often as there are stages."""

from dataclasses import dataclass
from itertools import pairwise
from math import prod
from typing import Annotated

from pydantic import Field
from torch import nn

from fedgen.errors import SettingError
from fedgen.generative.base import GanNetworks, Shape
from fedgen.generative.gan import BodyDiscriminator, BodyGenerator, conv_layer, linear_layer
from fedgen.generative.networks.mlp import SLOPE, Spectral, Width
from fedgen.registry import register

Channels = Annotated[
    tuple[Width, ...],
    Field(
        strict=False,
        min_length=1,
        description="channels from the lowest resolution to the highest; each stage doubles the resolution",
    ),
]


@dataclass(frozen=True, kw_only=True)
class Dcgan(GanNetworks):
    """Transposed convolutions with GroupNorm against convolutions with leaky ReLU, 4 x 4 with stride 2.

    Source: A. Radford, L. Metz, S. Chintala, Unsupervised representation learning with deep convolutional generative
    adversarial networks, 2016; without batch normalisation.
    """

    generator_channels: Channels = (64, 32)
    discriminator_channels: Channels = (64, 32)
    hidden: Annotated[
        int, Field(ge=1, description="width of the discriminator's last hidden layer, after the convolutions")
    ] = 96
    spectral: Spectral = True

    def generator(self, latent: int, classes: int, shape: Shape) -> nn.Module:
        return DcganGenerator(latent, classes, _check_shape(shape, self.generator_channels), self.generator_channels)

    def discriminator(self, shape: Shape) -> nn.Module:
        shape = _check_shape(shape, self.discriminator_channels)
        return DcganDiscriminator(shape, self.discriminator_channels, self.hidden, self.spectral)


@register("gan_networks", "dcgan28")
@dataclass(frozen=True, kw_only=True)
class Dcgan28(Dcgan):
    """Two convolutional stages, for images of 28 x 28 such as MNIST.

    >>> sum(p.numel() for p in Dcgan28().generator(64, 10, (1, 28, 28)).parameters())
    268705
    >>> sum(p.numel() for p in Dcgan28().discriminator((1, 28, 28)).parameters())
    334625
    """


@register("gan_networks", "dcgan32")
@dataclass(frozen=True, kw_only=True)
class Dcgan32(Dcgan):
    """Three convolutional stages, for colour images of 32 x 32."""

    generator_channels: Channels = (256, 128, 64)
    discriminator_channels: Channels = (256, 128, 64)


def _check_shape(shape: Shape, channels: tuple[int, ...]) -> Shape:
    factor = 2 ** len(channels)
    if len(shape) != 3 or shape[1] % factor or shape[2] % factor:
        raise SettingError(
            f"model.networks with {len(channels)} stages needs images [channels, height, width] with sides that "
            f'{factor} divides, the data has {shape}; set other channels, or networks = "mlp"'
        )
    return shape


class DcganGenerator(BodyGenerator):
    """A linear layer to the smallest images, then transposed convolutions with GroupNorm and ReLU."""

    def __init__(self, latent: int, classes: int, shape: Shape, channels: tuple[int, ...]) -> None:
        factor = 2 ** len(channels)
        first = (channels[0], shape[1] // factor, shape[2] // factor)
        layers = [nn.Linear(latent + classes, prod(first)), nn.Unflatten(1, first)]
        layers += [nn.GroupNorm(1, channels[0]), nn.ReLU()]
        for inner, outer in pairwise(channels):
            layers += [nn.ConvTranspose2d(inner, outer, 4, 2, 1), nn.GroupNorm(1, outer), nn.ReLU()]
        super().__init__(classes, nn.Sequential(*layers, nn.ConvTranspose2d(channels[-1], shape[0], 4, 2, 1)))


class DcganDiscriminator(BodyDiscriminator):
    def __init__(self, shape: Shape, channels: tuple[int, ...], hidden: int, spectral: bool) -> None:
        factor = 2 ** len(channels)
        layers: list[nn.Module] = []
        for inner, outer in pairwise([shape[0], *reversed(channels)]):
            layers += [conv_layer(spectral, inner, outer, 4, 2, 1), nn.LeakyReLU(SLOPE)]
        flat = channels[0] * (shape[1] // factor) * (shape[2] // factor)
        layers += [nn.Flatten(), linear_layer(spectral, flat, hidden), nn.LeakyReLU(SLOPE)]
        super().__init__(hidden, nn.Sequential(*layers), linear_layer(spectral, hidden, 1))
