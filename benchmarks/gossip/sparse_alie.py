"""A persistent attack that passes robust rules, and whose bias the correction of exact diffusion adds up."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from fedgen.attacks.base import BaseAttack, Replace
from fedgen.attacks.search import Corrupted
from fedgen.contracts import AttackContext, Columns, Rows


@dataclass(frozen=True, kw_only=True)
class SparseAlie(BaseAttack):
    """ALIE with z = 1.5 in a fixed fifth of the coordinates, and 0.25 in the others."""

    omniscient: ClassVar[bool] = True

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> Corrupted:
        is_chosen = torch.rand(updates.size, generator=torch.Generator().manual_seed(0)) < 0.2
        z = torch.where(is_chosen, 1.5, 0.25)

        def craft(chunk: Tensor, columns: Columns) -> Tensor:
            honest = chunk[~attack_context.byzantine]
            return (honest.mean(0) + z[columns] * honest.std(0))[None]

        return updates.map(Replace.of(attack_context, craft)), attack_context.weights, attack_context.memory
