"""False statistics: honest parameters with running means and variances that were never measured."""

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field
from torch import Tensor

from fedgen.attacks.base import BaseAttack, Distort
from fedgen.basics.classification import Classification
from fedgen.contracts import AttackContext, Columns, Rows
from fedgen.parameters import Tensors
from fedgen.registry import register
from fedgen.rows import inside


@register("attack", "statistics")
@dataclass(frozen=True, kw_only=True)
class FalseStatistics(BaseAttack):
    """Sends honest parameters, and a multiple of the statistics that the module measures, as BatchNorm does.

    s_i <- scale * s_i, s the columns of the statistics: their change in a star, their values in gossip

    Rules decide by parameters, so they do not see this attack; under a robust one, statistics get their median.
    A model without statistics is not attacked.

    Source: fedgen's own attack.
    """

    scale: Annotated[float, Field(allow_inf_nan=False, description="factor of the statistics that are sent")] = -100.0

    classification = Classification("simulation", free=("scale",))

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        replacement = ScaledPart(self.scale, attack_context.context.layout.statistics_slice)
        sent = updates.map(Distort(attack_context.byzantine, replacement))
        return sent, attack_context.weights, attack_context.memory


@dataclass(frozen=True)
class ScaledPart:
    """chunk[k, c] -> the chunk with some columns of the row multiplied."""

    factor: float
    part: Columns

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        scaled = chunk.clone()
        scaled[:, inside(self.part, columns)] *= self.factor
        return scaled
