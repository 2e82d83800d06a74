"""Free riders, which do not train and send something that resembles an update."""

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from fedgen.attacks.base import AttackerDraws, BaseAttack, Distort
from fedgen.basics.classification import Classification
from fedgen.basics.idle import NoEffect
from fedgen.contracts import AttackContext, Columns, Rows
from fedgen.parameters import Tensors
from fedgen.registry import register
from fedgen.settings.idle import without

REFERENCE = "reference"
"""The memory key of the model that a free rider last received."""


@register("attack", "free_rider")
@dataclass(frozen=True, kw_only=True)
class FreeRider(BaseAttack):
    """Does not train; sends the previous round's aggregate, or zeros, disguised by noise.

    g_i <- w_t - w_s ("last") or 0 ("zeros"), plus noise * (t + 1)^-decay * z_i, z_i ~ N(0, 1)

    w_t is the model of this round t, and w_s that of the last round s < t in which free riders took part, which they
    remember together as the attack's memory; in their first round the difference is 0.  Only the coordinator keeps an
    attack's memory, so free riders act on the whole round, although they read no row.

    In gossip, where models are sent, a free rider sends the model that its training would have begun from, which holds
    what the others achieved: g_i <- start_i + noise.

    >>> FreeRider()([[1.0, 2.0], [3.0, 4.0]], byzantine=[1])
    tensor([[1., 2.],
            [0., 0.]])

    Source: "last" is the delta-weights attack of J. Lin, M. Du, J. Liu, Free-riders in federated learning: Attacks and
    defenses, arXiv 1911.12560 (2019); "zeros" with noise the disguised free rider of Y. Fraboni, R. Vidal, M. Lorenzi,
    Free-rider attacks on model aggregation in federated learning, arXiv 2006.11901 (2021). The simulation still trains
    a free rider, and discards the result.
    """

    ignored_settings: ClassVar[tuple[NoEffect, ...]] = (without("noise", "decay"),)
    update: Annotated[Literal["last", "zeros"], Field(description="update to which the noise is added")] = "last"
    noise: Annotated[float, Field(ge=0, description="standard deviation of the noise in round 0")] = 0.0
    decay: Annotated[float, Field(ge=0, description="exponent with which the noise decays over the rounds")] = 0.0
    omniscient: ClassVar[bool] = True
    min_honest: ClassVar[int] = 0

    classification = Classification("omniscient", free=("update", "noise", "decay"))

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        known = attack_context.memory.get(REFERENCE, attack_context.context.reference)
        now = attack_context.context.reference
        if attack_context.start is not None:
            step = attack_context.start[attack_context.byzantine]
        else:
            step = now - known if self.update == "last" else torch.zeros_like(now)
        noise = self.noise * (attack_context.context.round + 1) ** -self.decay
        replacement = FakeUpdate(step, noise, AttackerDraws.of(attack_context, "free_rider"))
        return updates.map(Distort.of(attack_context, replacement)), attack_context.weights, {REFERENCE: now}


@dataclass(frozen=True)
class FakeUpdate:
    """chunk[k, c] -> step[c] or [k, c] + noise * N(0, 1)."""

    step: Tensor
    noise: float
    draws: AttackerDraws

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        same = self.step[..., columns].expand(chunk.shape).to(chunk.dtype)
        return same + self.noise * self.draws.normal(columns).to(chunk.device) if self.noise else same
