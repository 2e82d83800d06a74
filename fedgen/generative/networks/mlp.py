"""Fully connected generator and discriminator, for small samples of any shape."""

from dataclasses import dataclass
from itertools import pairwise
from math import prod
from typing import Annotated

from pydantic import Field
from torch import nn

from fedgen.generative.base import GanNetworks, Shape
from fedgen.generative.gan import BodyDiscriminator, BodyGenerator, linear_layer
from fedgen.registry import register

SLOPE = 0.2

Width = Annotated[int, Field(ge=1)]
Widths = Annotated[tuple[Width, ...], Field(strict=False, min_length=1, description="widths of the hidden layers")]
Spectral = Annotated[bool, Field(description="apply spectral normalisation to the discriminator")]


@register("gan_networks", "mlp")
@dataclass(frozen=True, kw_only=True)
class MlpNetworks(GanNetworks):
    """Fully connected layers; LayerNorm in the generator, leaky ReLU in the discriminator.

    >>> sum(p.numel() for p in MlpNetworks().generator(64, 10, (1, 8, 8)).parameters())
    102464
    >>> sum(p.numel() for p in MlpNetworks().discriminator((1, 8, 8)).parameters())
    82689
    """

    hidden: Widths = (256, 256)
    spectral: Spectral = True

    def generator(self, latent: int, classes: int, shape: Shape) -> nn.Module:
        return MlpGenerator(latent, classes, shape, self.hidden)

    def discriminator(self, shape: Shape) -> nn.Module:
        return MlpDiscriminator(shape, self.hidden, self.spectral)


class MlpGenerator(BodyGenerator):
    def __init__(self, latent: int, classes: int, shape: Shape, hidden: tuple[int, ...]) -> None:
        layers: list[nn.Module] = []
        for inner, outer in pairwise([latent + classes, *hidden]):
            layers += [nn.Linear(inner, outer), nn.LayerNorm(outer), nn.ReLU()]
        super().__init__(classes, nn.Sequential(*layers, nn.Linear(hidden[-1], prod(shape)), nn.Unflatten(1, shape)))


class MlpDiscriminator(BodyDiscriminator):
    def __init__(self, shape: Shape, hidden: tuple[int, ...], spectral: bool) -> None:
        layers: list[nn.Module] = [nn.Flatten()]
        for inner, outer in pairwise([prod(shape), *hidden]):
            layers += [linear_layer(spectral, inner, outer), nn.LeakyReLU(SLOPE)]
        super().__init__(hidden[-1], nn.Sequential(*layers), linear_layer(spectral, hidden[-1], 1))
