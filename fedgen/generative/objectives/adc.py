"""The auxiliary discriminative classifier, which separates real from generated samples within each class."""

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from fedgen.generative.base import Judged, Objective, one_hot
from fedgen.generative.objectives.acgan import Weight
from fedgen.generative.objectives.unconditional import real_or_fake, taken_for_real
from fedgen.registry import register


@register("objective", "adc")
@dataclass(frozen=True, kw_only=True)
class Adc(Objective):
    """A head of 2 K logits: class y of real samples is output 2 y, of generated samples 2 y + 1.

    D: real or fake + weight * (CE(real, 2 y) + CE(fake, 2 y + 1))
    G: taken for real + weight * (CE(fake, 2 y) - CE(fake, 2 y + 1))

    The classifier sees where generated samples of a class differ from real ones, so that the generator cannot gain by
    typical samples alone, as it can from `acgan`.

    With `adjusted`, the discriminator adds the logarithm of each label's count in the batch to its logits. A client
    then does not learn that the classes which it lacks are rare, which would undo what other clients have learned.
    `guidance` adds the cross-entropy over the K real logits to G's loss, so that a small generator does not give up
    the class for realism.

    Source: L. Hou et al., Conditional GANs with auxiliary discriminative classifier, 2022, equations 9 and 10.
    """

    weight: Weight = 1.0
    adjusted: Annotated[bool, Field(description="logit adjustment by the labels of the batch, against label skew")] = (
        False
    )
    penalty: Annotated[float, Field(ge=0, description="weight of the discriminator's squared real-or-fake logits")] = (
        0.0
    )
    guidance: Annotated[float, Field(ge=0, description="weight of the generator's loss for the class alone")] = 0.0

    def head(self, features: int, classes: int) -> nn.Module:
        return nn.Linear(features, 2 * classes)

    def discriminator_losses(self, head: nn.Module, real: Judged, fake: Judged, y: Tensor) -> Tensor:
        logits = [head(real.features), head(fake.features)]
        if self.adjusted:
            prior = one_hot(y, logits[0].shape[1] // 2, logits[0]).sum(0).log().repeat_interleave(2)
            logits = [each + prior for each in logits]
        of_real = cross_entropy(logits[0], 2 * y, reduction="none")
        of_fake = cross_entropy(logits[1], 2 * y + 1, reduction="none")
        losses = real_or_fake(real, fake) + self.weight * (of_real + of_fake)
        return losses + self.penalty * (real.realness.square() + fake.realness.square()) if self.penalty else losses

    def generator_losses(self, head: nn.Module, fake: Judged, y: Tensor) -> Tensor:
        logits: Tensor = head(fake.features)
        pairs: Tensor = logits.unflatten(1, (-1, 2))
        at = pairs.gather(1, y[:, None, None].expand(-1, 1, 2))[:, 0]  # the normalisers of both CEs cancel
        losses = taken_for_real(fake) + self.weight * (at[:, 1] - at[:, 0])
        return losses + self.guidance * cross_entropy(pairs[..., 0], y, reduction="none") if self.guidance else losses

    def likeness(self, head: nn.Module, judged: Judged, y: Tensor) -> Tensor:
        """Return the probability of output 2 y, a real sample of class y."""
        logits: Tensor = head(judged.features)
        return logits.softmax(1).gather(1, 2 * y[:, None])[:, 0]
