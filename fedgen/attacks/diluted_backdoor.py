"""A backdoor that is hidden under copies of honest updates."""

from dataclasses import dataclass
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from fedgen.attacks.backdoor import Backdoor
from fedgen.basics.classification import Classification
from fedgen.contracts import AttackContext, Rows
from fedgen.parameters import Tensors
from fedgen.registry import register
from fedgen.rows import Combine


@register("attack", "diluted_backdoor")
@dataclass(frozen=True, kw_only=True)
class DilutedBackdoor(Backdoor):
    """A backdoor that is only a small part of each update, so that a filter mostly sees honest inputs.

    Damped, with `mask` = 0:  g_i <- boost * g_i + h_i, where h_i is the honest row with the i-th largest weight.
    Masked:  g_i <- boost * g_i + mask * c_i * h_1.  c_i = 1, except that the attacker with the largest weight cancels
    the others' masks in the weighted mean.  Without honest rows nothing is changed.

    Source: fedgen's own attack on filters of input directions, such as `rare_inputs`. Masks that cancel are also used
    by H. Li et al., 3DFed, IEEE S&P 2023.
    """

    boost: Annotated[float, Field(gt=0, description="scaling factor of the poisoned update")] = 0.2
    mask: Annotated[
        float, Field(ge=0, allow_inf_nan=False, description="size of masks that cancel in the mean, in honest updates")
    ] = 0.0
    omniscient: ClassVar[bool] = True
    label: ClassVar[str] = "diluted_backdoor"

    classification = Classification("omniscient", free=(*Backdoor.classification.free, "boost", "mask"))

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        weights, byzantine = attack_context.weights, attack_context.byzantine
        if byzantine.all() or not byzantine.any():
            return updates, weights, attack_context.memory
        by_weight = weights.argsort(descending=True, stable=True)
        attackers, honest = by_weight[byzantine[by_weight]], by_weight[~byzantine[by_weight]]
        mixture = self.boost * torch.eye(len(weights), dtype=torch.float64)
        if self.mask:
            first, others = attackers[0], attackers[1:]
            mixture[others, honest[0]] = self.mask
            mixture[first, honest[0]] = -self.mask * float(weights[others].sum() / weights[first].clamp_min(1e-30))
        else:
            mixture[attackers, honest[torch.arange(len(attackers)) % len(honest)]] = 1
        return updates.map(self.replace_updates(attack_context, Combine(mixture))), weights, attack_context.memory
