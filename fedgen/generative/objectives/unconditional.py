"""The unconditional objective, whose discriminator ignores the labels."""

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor, nn
from torch.nn.functional import softplus

from fedgen.generative.base import Judged, Objective
from fedgen.machine.device import unrounded
from fedgen.registry import register


def real_or_fake(real: Judged, fake: Judged) -> Tensor:
    """Return the discriminator's losses [b], softplus(-r(real)) + softplus(r(fake))."""
    return softplus(-unrounded(real.realness)) + softplus(unrounded(fake.realness))


def taken_for_real(fake: Judged) -> Tensor:
    """Return the generator's non-saturating losses [b], softplus(-r(fake))."""
    return softplus(-unrounded(fake.realness))


@register("objective", "unconditional")
@dataclass(frozen=True, kw_only=True)
class Unconditional(Objective):
    """Real or generated, whatever the label.

    D: softplus(-r(real)) + softplus(r(fake));  G: softplus(-r(fake)), with r the realness

    Source: I. Goodfellow et al., Generative adversarial nets, 2014, the non-saturating form.
    """

    conditional: ClassVar[bool] = False

    def head(self, features: int, classes: int) -> nn.Module:
        return nn.Identity()

    def discriminator_losses(self, head: nn.Module, real: Judged, fake: Judged, y: Tensor) -> Tensor:
        return real_or_fake(real, fake)

    def generator_losses(self, head: nn.Module, fake: Judged, y: Tensor) -> Tensor:
        return taken_for_real(fake)


@register("objective", "non_saturating")
@dataclass(frozen=True, kw_only=True)
class NonSaturating(Unconditional):
    """The binary cross-entropy of `model.discriminator`: a conditional GAN if both networks take the labels.

    Source: M. Mirza, S. Osindero, Conditional generative adversarial nets, 2014, in the non-saturating form.
    """
