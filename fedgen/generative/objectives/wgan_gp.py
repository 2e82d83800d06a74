"""The Wasserstein GAN with a gradient penalty (WGAN-GP)."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor, nn

from fedgen.generative.base import Judged, Objective
from fedgen.machine.device import unrounded
from fedgen.models.recurrent import twice_differentiable
from fedgen.registry import register


@register("objective", "wgan_gp")
@dataclass(frozen=True, kw_only=True)
class WganGp(Objective):
    """WGAN-GP: the discriminator is a critic, whose slope between real and generated samples is kept near 1.

    D: r(fake) - r(real) + weight * (|grad r(mixed)| - 1)^2;  G: -r(fake), with r the realness, and mixed uniform on the
    line between a real and a generated sample.  Only a `model.discriminator` that takes labels makes it conditional.

    Source: I. Gulrajani et al., Improved training of Wasserstein GANs, arXiv 1704.00028 (2017), algorithm 1.
    """

    weight: Annotated[float, Field(ge=0, description="weight of the gradient penalty")] = 10.0

    conditional: ClassVar[bool] = False

    def head(self, features: int, classes: int) -> nn.Module:
        return nn.Identity()

    def discriminator_losses(self, head: nn.Module, real: Judged, fake: Judged, y: Tensor) -> Tensor:
        return unrounded(fake.realness) - unrounded(real.realness)

    def generator_losses(self, head: nn.Module, fake: Judged, y: Tensor) -> Tensor:
        return -unrounded(fake.realness)

    def gradient_penalty(self, score: Callable[[Tensor], Tensor], real: Tensor, fake: Tensor, u: Tensor) -> Tensor:
        share = u.reshape(-1, *[1] * (real.dim() - 1))
        mixed = (share * real + (1 - share) * fake).detach().requires_grad_()
        with torch.enable_grad(), twice_differentiable():  # trials compute losses without gradients
            (slope,) = torch.autograd.grad(score(mixed).sum(), mixed, create_graph=True)
        penalties: Tensor = self.weight * (slope.flatten(1).norm(dim=1) - 1).square()
        return penalties
