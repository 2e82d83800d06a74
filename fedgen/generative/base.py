"""The contracts of the parts of a GAN: networks, objective, augmentation."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import NamedTuple, Protocol, runtime_checkable

import torch
from torch import Tensor, nn

Shape = tuple[int, ...]
"""Of one sample."""


class Judged(NamedTuple):
    """What a discriminator makes of a batch: realness[b], log-odds that a sample is real; features[b, f]."""

    realness: Tensor
    features: Tensor


@runtime_checkable
class HasFeatures(Protocol):
    """A discriminator: a module x[b, ...] -> (realness[b], features[b, f]) that says how many features it gives."""

    features: int


class GanNetworks(ABC):
    """Makes the two modules. They are initialised by torch's generator.

    generator: (z[b, latent], y[b] int64) -> x[b, ...] before the output function of the model
    discriminator: x[b, ...] -> (realness[b], features[b, f]), with an attribute `features`
    """

    @abstractmethod
    def generator(self, latent: int, classes: int, shape: Shape) -> nn.Module: ...

    @abstractmethod
    def discriminator(self, shape: Shape) -> nn.Module: ...


class Objective(ABC):
    """Losses of the two turns, one number a sample. `head` is the objective's own module on the features."""

    @abstractmethod
    def head(self, features: int, classes: int) -> nn.Module:
        """A module [b, features] -> [b, outputs]; without parameters where the objective needs none."""

    @abstractmethod
    def discriminator_losses(self, head: nn.Module, real: Judged, fake: Judged, y: Tensor) -> Tensor:
        """[b]: of real sample i and of generated sample i together; both have the label y[i]."""

    @abstractmethod
    def generator_losses(self, head: nn.Module, fake: Judged, y: Tensor) -> Tensor:
        """[b]: of generated samples with the labels y[b]."""

    def likeness(self, head: nn.Module, judged: Judged, y: Tensor) -> Tensor:
        """[b] from 0 to 1: how much like real samples of their labels y[b] samples look to the discriminator."""
        return judged.realness.sigmoid()


class Augmentation(ABC):
    """A change of samples that is differentiable in x and draws nothing itself."""

    @abstractmethod
    def width(self, shape: Shape) -> int:
        """How many uniform numbers a sample needs.

        Raises SettingError where samples of that shape cannot be changed.
        """

    @abstractmethod
    def apply(self, x: Tensor, u: Tensor) -> Tensor:
        """x[b, ...] changed by u[b, width], each 0 <= u < 1."""


def one_hot(y: Tensor, classes: int, like: Tensor) -> Tensor:
    """[b, classes] in the dtype of `like`; torch's own asks for values, which vmap does not have."""
    return (y[:, None] == torch.arange(classes, device=y.device)).to(like.dtype)
