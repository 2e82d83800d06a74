"""An attack from a user's function of the honest updates."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from fedgen.aggregation.own_callable import OwnCallable, adapt_class
from fedgen.attacks.base import BaseAttack, Distort, wide
from fedgen.contracts import AttackContext, Columns, Rows
from fedgen.errors import FedgenError
from fedgen.parameters import Tensors


class FunctionAttack(BaseAttack):
    """An attack from a function honest[h, d] -> [d], or [k, d] for k attackers. It gets all rows in memory.

    Running statistics are not among the d columns, and stay as they are. Without honest rows nothing is changed.

    >>> FunctionAttack(lambda honest: -honest.mean(0))([[1.0, 2.0], [3.0, 4.0], [0.0, 0.0]], byzantine=[2])[2]
    tensor([-2., -3.])
    """

    omniscient: ClassVar[bool] = True

    def __init__(self, function: Any) -> None:
        optional = "own", "round", "shapes", "memory"
        self._function = OwnCallable("byzantine.attack", function, optional, "attack(honest)")

    def corrupt(self, updates: Rows, view: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        context, layout, attackers = view.context, view.context.layout, int(view.byzantine.sum())
        if not 0 < attackers < len(view.byzantine):
            return updates, view.weights, view.memory
        matrix, spared = wide(updates.collect()), layout.statistics_slice
        byzantine = view.byzantine.to(matrix.device)
        if layout.statistics:
            matrix = torch.cat([matrix[:, : spared.start], matrix[:, spared.stop :]], dim=1)
        honest, own = matrix[~byzantine], matrix[byzantine]
        shapes = {name: torch.Size(shape) for name, shape in layout.shapes.items() if name not in layout.statistics}
        seed = context.streams.seed_for("attack.function", view.receiver or 0, context.round)
        arguments = {"own": own, "round": context.round, "shapes": shapes}
        sent, memory = self._function(honest, arguments, view.memory, attackers, seed)
        size = matrix.shape[1]
        if sent.shape not in ((size,), (1, size), (attackers, size)) or sent.is_complex():
            raise FedgenError(
                f"{self._function.name} must return [{size}] numbers, or [{attackers}, {size}] with a row for each "
                f"attacker; it returned {list(sent.shape)} of {sent.dtype}"
            )
        sent = sent.to(matrix.dtype).reshape(-1, size)
        gap = sent.new_zeros(len(sent), spared.stop - spared.start)
        whole = torch.cat([sent[:, : spared.start], gap, sent[:, spared.start :]], dim=1)
        return updates.map(Distort.of(view, FixedRows(whole))), view.weights, memory


@dataclass(frozen=True)
class FixedRows:
    """Returns the matching columns of rows[k, d]."""

    rows: Tensor

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return self.rows[:, columns].to(chunk.device)


def attack_of(member: Any) -> Any:
    """Adapt a class whose objects are only callable, such as one of ByzFL. Return anything else unchanged."""
    return adapt_class(FunctionAttack, member, "corrupt")
