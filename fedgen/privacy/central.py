"""Central differential privacy: a trusted server adds noise, which protects clients against all who see the model."""

from dataclasses import dataclass
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from fedgen.contracts import PrivacyCost, RunInfo
from fedgen.machine.exact_noise import add_noise
from fedgen.privacy.noise import normal_of
from fedgen.privacy.release import MechanismContext, PrivacyMechanism, clip_if_aggregated
from fedgen.registry import register


@register("release", "central")
@dataclass(frozen=True, kw_only=True)
class Central(PrivacyMechanism):
    """Clips each update, and adds Gaussian noise to the mean.

    g_i <- g_i min(1, clip / |g_i|);  mean <- mean + multiplier clip w z, where w is the largest weight of a client in
    the mean and z is standard normal.

    Source: H. B. McMahan et al., Learning differentially private recurrent language models, ICLR 2018.
    """

    run_info: RunInfo
    clip: Annotated[float, Field(gt=0, description="clipping norm (L2) of an update")] = 1.0
    multiplier: Annotated[float, Field(ge=0, description="noise multiplier, relative to one weighted update")] = 1.0
    modes: ClassVar[frozenset[str]] = frozenset({"star"})
    linear: ClassVar[bool] = True

    def sent(self, updates: Tensor, context: MechanismContext) -> Tensor:
        return clip_if_aggregated(updates, self.clip, context)

    def combined(self, aggregate: Tensor, context: MechanismContext) -> Tensor:
        if context.round < 0:
            return aggregate
        server = torch.tensor([self.run_info.clients])
        purpose = f"central.{context.aggregates}" if context.aggregates else "central"
        normal = normal_of(self.run_info, purpose, context.round, server, aggregate.shape[-1])
        deviation = self.multiplier * self.clip * context.largest
        return add_noise(aggregate, deviation, None if normal is None else normal[0]).to(aggregate)

    def spent(self, context: MechanismContext) -> tuple[PrivacyCost, ...]:
        """Participation and weights count as public. Replacing an update changes it by at most 2 clip."""
        if context.round < 0 or not context.aggregates:
            return ()
        means = context.aggregates
        return (PrivacyCost("mean of the updates", self.multiplier / 2, "participant", times=means, neighbours="data"),)
