"""Multiples of the honest update: sign flip, and scaling."""

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field
from torch import Tensor

from fedgen.attacks.base import BaseAttack, Distort, Scaled
from fedgen.basics.classification import Classification
from fedgen.contracts import AttackContext, Rows
from fedgen.parameters import Tensors
from fedgen.registry import register


@register("attack", "sign_flip")
@dataclass(frozen=True, kw_only=True)
class SignFlip(BaseAttack):
    """Sends minus `scale` times the honest update.

    g_i <- -scale * g_i for Byzantine i

    >>> SignFlip(scale=10.0)([[1.0, 2.0], [3.0, 4.0]], byzantine=[1])
    tensor([[  1.,   2.],
            [-30., -40.]])

    Source: L. Li et al., RSA: Byzantine-robust stochastic aggregation methods for distributed learning from
    heterogeneous datasets, arXiv 1811.03761 (2019), section 5; scale 10 is the "x -10" attack of the field.
    """

    scale: Annotated[float, Field(gt=0, description="factor of the flipped update")] = 1.0

    classification = Classification("simulation", amplifying=("scale",))

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        sent = updates.map(Distort.of(attack_context, Scaled(-self.scale)))
        return sent, attack_context.weights, attack_context.memory


@register("attack", "scaling")
@dataclass(frozen=True, kw_only=True)
class ScalingAttack(BaseAttack):
    """Sends the honest update multiplied by `scale`.

    g_i <- scale * g_i for Byzantine i

    >>> ScalingAttack()([[1.0], [2.0]], byzantine=[0])
    tensor([[30.],
            [ 2.]])

    Source: E. Bagdasaryan et al., How to backdoor federated learning, arXiv 1807.00459 (2020), boosting; the factor 30
    is customary.
    """

    scale: Annotated[float, Field(gt=0, description="factor of the update")] = 30.0

    classification = Classification("simulation", amplifying=("scale",))

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        sent = updates.map(Distort.of(attack_context, Scaled(self.scale)))
        return sent, attack_context.weights, attack_context.memory
