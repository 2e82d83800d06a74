"""Dissensus: Byzantine peers cancel the messages of honest neighbours, so that peers never reach consensus."""

from dataclasses import dataclass
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from fedgen.attacks.base import BaseAttack, Replace
from fedgen.basics.classification import Classification
from fedgen.contracts import AttackContext, Columns, Rows
from fedgen.parameters import Tensors
from fedgen.registry import register


@register("attack", "dissensus")
@dataclass(frozen=True, kw_only=True)
class Dissensus(BaseAttack):
    """Sends an update that cancels the honest ones in a mean (epsilon 1) or reverses them (above 1).

    g_i <- -epsilon * sum of w_j g_j over honest j / sum of w_k over Byzantine k, for Byzantine i, with w = weights[n]

    In gossip with byzantine.per_neighbour, where rows are differences from the receiver's own model, this keeps every
    peer away from its neighbours, each by another model.

    >>> Dissensus()([[1.0, 3.0], [9.0, 9.0], [3.0, 5.0]], byzantine=[1])
    tensor([[ 1.,  3.],
            [-4., -8.],
            [ 3.,  5.]])

    Source: L. He, S. P. Karimireddy, M. Jaggi, Byzantine-robust decentralized learning via ClippedGossip, arXiv
    2202.01545 (2022), section on the dissensus attack.
    """

    epsilon: Annotated[float, Field(gt=0, description="1 cancels the honest updates, more reverses them")] = 1.0
    omniscient: ClassVar[bool] = True

    classification = Classification("omniscient", free=("epsilon",))

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        weights, byzantine = attack_context.weights, attack_context.byzantine
        shares = weights.where(~byzantine, 0) / weights[byzantine].sum()
        sent = updates.map(Replace.of(attack_context, Against(self.epsilon * shares)))
        return sent, attack_context.weights, attack_context.memory


@dataclass(frozen=True)
class Against:
    """chunk[n, c] -> [1, c]: -shares[n] @ chunk, added row by row, so that no column's bits depend on others."""

    shares: Tensor

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        total = torch.zeros_like(chunk[0])
        for place in self.shares.nonzero().flatten().tolist():
            total.sub_(chunk[place], alpha=float(self.shares[place]))
        return total[None]
