"""An attack written against exact diffusion, whose correction adds up any bias that stays the same in all rounds."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from fedgen.attacks.base import Replace
from fedgen.attacks.omniscient import Along, Deviation, search_strength
from fedgen.attacks.search import Corrupted, Search, SearchingAttack
from fedgen.contracts import AttackContext, Columns, Rows


@dataclass(frozen=True, kw_only=True)
class SteadyPush(SearchingAttack):
    """Pushes every receiver in every round in one direction, with the strength that displaces the aggregate most.

    g_i <- mean + z * s * u, with the root mean square s of the honest rows' standard deviations. u is `sign` in every
    coordinate. Lowering all weights and biases switches ReLUs off, and such a unit has no gradient that pushes back.
    """

    sign: float = -1.0
    omniscient: ClassVar[bool] = True
    ignored_settings = ()  # it always searches, and has no `optimize`

    def search(self, updates: Rows, attack_context: AttackContext) -> Search[Corrupted]:
        honest = ~attack_context.byzantine
        if not honest.any():
            return updates, attack_context.weights, attack_context.memory
        spread = float(updates.map(Deviation(honest)).norms()) / updates.size**0.5
        direction = Constant(self.sign * spread)
        z = yield from search_strength(updates, attack_context, lambda z: (1.0, z), direction)
        sent = updates.map(Replace.of(attack_context, Along(honest, 1.0, z, direction)))
        return sent, attack_context.weights, attack_context.memory


@dataclass(frozen=True)
class Constant:
    """Maps chunk[n, c] to [1, c] with this value."""

    value: float

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return torch.full_like(chunk[:1], self.value)
