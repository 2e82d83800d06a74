"""The auxiliary classifier (AC-GAN): the discriminator also predicts the class."""

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from fedgen.generative.base import Judged, Objective
from fedgen.generative.objectives.unconditional import real_or_fake, taken_for_real
from fedgen.registry import register

Weight = Annotated[float, Field(ge=0, description="weight of the classifier's loss")]


@register("objective", "acgan")
@dataclass(frozen=True, kw_only=True)
class AcGan(Objective):
    """AC-GAN: an auxiliary head of K logits classifies real and generated samples.

    D: real or fake + weight * (CE(real, y) + CE(fake, y));  G: taken for real + weight * CE(fake, y)

    Source: A. Odena, C. Olah, J. Shlens, Conditional image synthesis with auxiliary classifier GANs, 2017, section 3.
    """

    weight: Weight = 1.0

    def head(self, features: int, classes: int) -> nn.Module:
        return nn.Linear(features, classes)

    def discriminator_losses(self, head: nn.Module, real: Judged, fake: Judged, y: Tensor) -> Tensor:
        class_loss = _cross_entropy(head, real, y) + _cross_entropy(head, fake, y)
        return real_or_fake(real, fake) + self.weight * class_loss

    def generator_losses(self, head: nn.Module, fake: Judged, y: Tensor) -> Tensor:
        return taken_for_real(fake) + self.weight * _cross_entropy(head, fake, y)


def _cross_entropy(head: nn.Module, judged: Judged, y: Tensor) -> Tensor:
    return cross_entropy(head(judged.features), y, reduction="none")
