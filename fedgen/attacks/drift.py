"""An adaptive attack on defences that compare a client's successive updates."""

from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field
from torch import Tensor

from fedgen.aggregation.running_statistics import without_statistics
from fedgen.attacks.base import BaseAttack, Distort, ToUpdates
from fedgen.attacks.omniscient import Along, RowGeometry
from fedgen.basics.classification import Classification
from fedgen.contracts import AttackContext, Columns, Rows
from fedgen.parameters import Tensors
from fedgen.registry import register

TREND = "trend"


@register("attack", "drift")
@dataclass(frozen=True, kw_only=True)
class Drift(BaseAttack):
    """Adds a slowly changing offset against the direction of training to an otherwise honest update.

    t <- t + (m - t) / min(round + 1, window);  g_i <- g_i - strength * r * t / |t| for Byzantine i

    m is the mean of the honest rows, and r their root mean squared distance from it. From round to round, the updates
    change as honest ones do, so the attackers look like clients with unusual data to `history`.
    Without honest rows nothing is changed.

    >>> Drift()([[1.0, 1.0], [1.0, -1.0], [1.0, 0.0]], byzantine=[2])[2].tolist()
    [0.0, 0.0]

    Source: fedgen's own attack on `history`.
    """

    strength: Annotated[
        float, Field(gt=0, description="norm of the offset, relative to the spread of the honest updates")
    ] = 1.0
    window: Annotated[int, Field(ge=1, description="number of rounds over which the honest mean is averaged")] = 30
    omniscient: ClassVar[bool] = True
    min_honest: ClassVar[int] = 2

    classification = Classification("omniscient", free=("strength", "window"))

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        honest = ~attack_context.byzantine
        if not honest.any():
            return updates, attack_context.weights, attack_context.memory
        parameters = without_statistics(updates, attack_context.context.layout)
        geometry = RowGeometry.of(parameters, honest)
        spread = float(geometry.squares(geometry.mean).mean().sqrt())
        mean = parameters.map(ToUpdates(None)).map(Along(honest, 1.0, 0.0)).collect()[0]
        rounds = min(max(attack_context.context.round, 0) + 1, self.window)
        trend = attack_context.memory.get(TREND, mean).lerp(mean, 1 / rounds)
        offset = trend * (-self.strength * spread / max(float(trend.norm()), 1e-30))
        return updates.map(Distort(attack_context.byzantine, Shifted(offset))), attack_context.weights, {TREND: trend}


@dataclass(frozen=True)
class Shifted:
    offset: Tensor

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return chunk + self.offset[columns].to(chunk)
