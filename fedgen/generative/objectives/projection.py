"""The projection discriminator: realness for a label is a learned direction in the features."""

from dataclasses import dataclass

from torch import Tensor, nn

from fedgen.generative.base import Judged, Objective
from fedgen.generative.objectives.unconditional import real_or_fake, taken_for_real
from fedgen.registry import register


@register("objective", "projection")
@dataclass(frozen=True, kw_only=True)
class Projection(Objective):
    """Projection discriminator: adds the inner product of the features with a label embedding to the logit.

    r(x, y) = realness(x) + e_y . features(x); losses as without condition

    Source: T. Miyato, M. Koyama, cGANs with projection discriminator, 2018, equation 4.
    """

    def head(self, features: int, classes: int) -> nn.Module:
        return nn.Linear(features, classes, bias=False)

    def discriminator_losses(self, head: nn.Module, real: Judged, fake: Judged, y: Tensor) -> Tensor:
        return real_or_fake(_for_label(head, real, y), _for_label(head, fake, y))

    def generator_losses(self, head: nn.Module, fake: Judged, y: Tensor) -> Tensor:
        return taken_for_real(_for_label(head, fake, y))


def _for_label(head: nn.Module, judged: Judged, y: Tensor) -> Judged:
    products: Tensor = head(judged.features)
    return judged._replace(realness=judged.realness + products.gather(1, y[:, None])[:, 0])
