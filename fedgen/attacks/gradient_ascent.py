"""An attack that spends the spread of the honest updates on the directions to which the loss is most sensitive."""

from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field
from torch import Tensor

from fedgen.aggregation.running_statistics import Blank
from fedgen.attacks.base import BaseAttack, Replace
from fedgen.attacks.omniscient import RowGeometry, honest_mean
from fedgen.basics.classification import Classification
from fedgen.contracts import AttackContext, Columns, Rows
from fedgen.parameters import Tensors
from fedgen.registry import register
from fedgen.rows import LocalRows


@register("attack", "gradient_ascent")
@dataclass(frozen=True, kw_only=True)
class GradientAscent(BaseAttack):
    """Each attacker sends the honest mean plus a step up the gradient of its own training loss.

    g_i <- m + strength * r * u_i / |u_i| for Byzantine i

    m is the mean of the honest rows, and r the median distance of their parameters from it. u_i is the gradient on
    `samples` of the attacker's samples, at the global model, or in gossip at its own. The steps are as long as honest
    deviations and differ from each other, so a rule that compares updates sees clients with unusual data. Longer steps
    mostly get the attackers excluded. Without honest rows or gradients, as in a setup exchange, nothing is changed.

    >>> GradientAscent()([[1.0, 2.0], [1.0, -2.0], [7.0, 7.0]], byzantine=[2], gradients=[[-5.0, 0.0]])[2].tolist()
    [-1.0, 0.0]

    Source: fedgen's own attack.
    """

    strength: Annotated[
        float,
        Field(gt=0, allow_inf_nan=False, description="norm of the step, relative to the spread of the honest updates"),
    ] = 1.0
    samples: Annotated[
        int, Field(ge=1, description="number of an attacker's samples that are drawn for each gradient")
    ] = 16
    omniscient: ClassVar[bool] = True
    min_honest: ClassVar[int] = 2

    classification = Classification("omniscient", free=("strength", "samples"))

    @property
    def gradient_samples(self) -> int:
        return self.samples

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        honest = ~attack_context.byzantine
        gradients = attack_context.gradients
        if gradients is None or not honest.any():
            return updates, attack_context.weights, attack_context.memory
        # Statistics, and tensors that a method appends to the update, have other scales than the parameters.
        parameters = updates.map(Blank(slice(gradients.shape[1], updates.size)))
        geometry = RowGeometry.of(parameters, honest)
        spread = float(geometry.squares(geometry.mean).sqrt().quantile(0.5))
        factors = self.strength * spread / LocalRows(gradients).norms()
        steps = (gradients * factors[:, None].to(gradients)).nan_to_num_(0, 0, 0)  # none along a useless gradient
        replacement = MeanWithSteps(honest, steps)
        return updates.map(Replace.of(attack_context, replacement)), attack_context.weights, attack_context.memory


@dataclass(frozen=True)
class MeanWithSteps:
    """chunk[n, c] -> [n, c]: the honest mean, plus steps[k, p] in the first p columns of the k attackers' rows."""

    honest: Tensor
    steps: Tensor

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        rows = honest_mean(chunk, self.honest).repeat(len(chunk), 1)
        steps = self.steps[:, columns].to(rows)
        rows[~self.honest.to(rows.device), : steps.shape[1]] += steps
        return rows
