"""The interfaces of a GAN's components: networks, objective and augmentation."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import ClassVar, NamedTuple, Protocol, runtime_checkable

import torch
from torch import Tensor, nn

Shape = tuple[int, ...]


class Judged(NamedTuple):
    """A discriminator's output: realness[b], the log-odds that a sample is real, and features[b, f]."""

    realness: Tensor
    features: Tensor


@runtime_checkable
class HasFeatures(Protocol):
    """A discriminator x[b, ...] -> (realness[b], features[b, f]) that declares its number of features."""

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
    """Losses of the two turns, one number a sample. `head` is the objective's own module on the features.

    `conditional` is whether the losses teach the generator to follow the labels.
    """

    conditional: ClassVar[bool] = True

    @abstractmethod
    def head(self, features: int, classes: int) -> nn.Module:
        """Build a module [b, features] -> [b, outputs], without parameters if the objective needs none."""

    @abstractmethod
    def discriminator_losses(self, head: nn.Module, real: Judged, fake: Judged, y: Tensor) -> Tensor:
        """Return the losses [b] of the pairs of a real and a generated sample, both with the label y[i]."""

    @abstractmethod
    def generator_losses(self, head: nn.Module, fake: Judged, y: Tensor) -> Tensor:
        """Return the losses [b] of generated samples with the labels y[b]."""

    def likeness(self, head: nn.Module, judged: Judged, y: Tensor) -> Tensor:
        """Score from 0 to 1 how much each sample resembles real ones of its label y[b]."""
        return judged.realness.sigmoid()


@runtime_checkable
class HasGradientPenalty(Protocol):
    """An objective that adds a further loss to the discriminator's, for which it calls the discriminator itself."""

    def gradient_penalty(self, score: Callable[[Tensor], Tensor], real: Tensor, fake: Tensor, u: Tensor) -> Tensor:
        """Return the losses [b] of real[b, ...] and fake[b, ...], given score(x) -> realness[b] and uniform u[b]."""
        ...


class Augmentation(ABC):
    """A transform of samples that is differentiable in x and draws no random numbers itself.

    The optional class attribute `target_types` lists the kinds of targets that stay right under `data.augment`.
    """

    @abstractmethod
    def width(self, shape: Shape) -> int:
        """Return the number of uniform random draws per sample. Raises SettingError if the shape is unsupported."""

    @abstractmethod
    def apply(self, x: Tensor, u: Tensor) -> Tensor:
        """Transform x[b, ...] with the uniform numbers u[b, width] in [0, 1)."""


def one_hot(y: Tensor, classes: int, like: Tensor) -> Tensor:
    """Encode labels as [b, classes] in the dtype of `like`. torch's own reads values, which fails under vmap."""
    return (y[:, None] == torch.arange(classes, device=y.device)).to(like.dtype)
