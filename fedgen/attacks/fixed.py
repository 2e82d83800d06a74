"""Attacks that send a constant or zero update."""

from dataclasses import dataclass
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from fedgen.attacks.base import BaseAttack, Distort
from fedgen.basics.classification import Classification
from fedgen.contracts import AttackContext, Columns, Rows
from fedgen.parameters import Tensors
from fedgen.registry import register


@register("attack", "constant")
@dataclass(frozen=True, kw_only=True)
class ConstantAttack(BaseAttack):
    """Sends one number in every coordinate.

    g_i <- (value, ..., value) for Byzantine i

    >>> ConstantAttack(value=5.0)([[1.0, 2.0], [3.0, 4.0]], byzantine=[0])
    tensor([[5., 5.],
            [3., 4.]])

    Source: L. Li et al., RSA: Byzantine-robust stochastic aggregation methods for distributed learning from
    heterogeneous datasets, arXiv 1811.03761 (2019), section 5 ("same-value attack").
    """

    value: Annotated[float, Field(allow_inf_nan=False, description="value of every coordinate")] = 1.0

    classification = Classification("replacing", free=("value",))

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        return updates.map(Distort.of(attack_context, Fill(self.value))), attack_context.weights, attack_context.memory


@register("attack", "zeros")
@dataclass(frozen=True, kw_only=True)
class Zeros(BaseAttack):
    """Sends a zero update, which slows training down.

    g_i <- 0 for Byzantine i

    >>> Zeros()([[1.0, 2.0], [3.0, 4.0]], byzantine=[0])
    tensor([[0., 0.],
            [3., 4.]])

    Source: L. Li et al., RSA: Byzantine-robust stochastic aggregation methods for distributed learning from
    heterogeneous datasets, arXiv 1811.03761 (2019), section 5, with the value 0.
    """

    classification = Classification("replacing")

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        return updates.map(Distort.of(attack_context, Fill(0.0))), attack_context.weights, attack_context.memory


@dataclass(frozen=True)
class Fill:
    value: float

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return torch.full_like(chunk, self.value)
