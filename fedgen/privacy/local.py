"""Local differential privacy: each client adds noise, which protects it against everyone, including the server."""

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field
from torch import Tensor

from fedgen.contracts import PrivacyCost, RunInfo
from fedgen.machine.exact_noise import add_noise
from fedgen.privacy.noise import normal_of
from fedgen.privacy.release import MechanismContext, PrivacyMechanism, clip_rows
from fedgen.registry import register


@register("release", "local")
@dataclass(frozen=True, kw_only=True)
class LocalNoise(PrivacyMechanism):
    """Clips each update, and adds Gaussian noise before it is sent.

    g_i <- g_i min(1, clip / |g_i|) + multiplier clip z_i, where z_i is standard normal.
    """

    run_info: RunInfo
    clip: Annotated[float, Field(gt=0, description="clipping norm (L2) of an update")] = 1.0
    multiplier: Annotated[float, Field(ge=0, description="noise multiplier, relative to the clipping norm")] = 1.0

    def sent(self, updates: Tensor, context: MechanismContext) -> Tensor:
        if context.round < 0 or context.derived:  # the noise has been added
            return updates
        normal = normal_of(self.run_info, "local", context.round, context.clients, updates.shape[1])
        finite = updates.nan_to_num(0.0, 0.0, 0.0)  # no noise would hide that a number is not finite
        return add_noise(clip_rows(finite, self.clip), self.multiplier * self.clip, normal).to(updates)

    def spent(self, context: MechanismContext) -> tuple[PrivacyCost, ...]:
        """Replacing an update changes it by at most 2 clip."""
        if context.round < 0:
            return ()
        return (PrivacyCost("updates", self.multiplier / 2, "participant", neighbours="data"),)
