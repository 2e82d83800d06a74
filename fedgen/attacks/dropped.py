"""Updates with coordinates set to zero, as after packet loss."""

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field
from torch import Tensor

from fedgen.attacks.base import AttackerDraws, BaseAttack, Distort
from fedgen.basics.classification import Classification
from fedgen.contracts import AttackContext, Columns, Rows
from fedgen.parameters import Tensors
from fedgen.registry import register


@register("attack", "dropped")
@dataclass(frozen=True, kw_only=True)
class Dropped(BaseAttack):
    """Sends the honest update with a random fraction of its coordinates set to 0.

    g_ij <- 0 where u_ij < share, u_ij uniform in (0, 1), drawn by client i, round and column j

    >>> sent = Dropped(share=0.25)([[1.0] * 1000, [1.0] * 1000], byzantine=[1])
    >>> [round(float(part), 1) for part in (sent == 0).double().mean(1)]
    [0.0, 0.2]

    Source: H. Almasi et al., Flag Aggregator: Scalable distributed training under failures and augmented losses using
    convex optimization, arXiv 2302.05865 (2024), section 3 (10 % of the gradients lost). Their code discards what it
    drops; here it is dropped, coordinate by coordinate.
    """

    share: Annotated[float, Field(gt=0, le=1, description="fraction of the coordinates set to 0")] = 0.1

    classification = Classification("replacing", free=("share",))

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        replacement = Drop(AttackerDraws.of(attack_context, "dropped"), self.share)
        return updates.map(Distort.of(attack_context, replacement)), attack_context.weights, attack_context.memory


@dataclass(frozen=True)
class Drop:
    draws: AttackerDraws
    share: float

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return chunk.masked_fill(self.draws.uniform(columns, chunk.device) < self.share, 0.0)
