"""Mimic: all Byzantine clients copy one honest client, so that its data weigh too much."""

from dataclasses import dataclass
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from fedgen.aggregation.running_statistics import without_statistics
from fedgen.attacks.base import BaseAttack, Replace
from fedgen.attacks.omniscient import RowGeometry
from fedgen.basics.classification import Classification
from fedgen.contracts import AttackContext, Columns, Rows, RunInfo
from fedgen.errors import SettingError
from fedgen.parameters import Tensors
from fedgen.registry import register

VICTIM = "victim"


@register("attack", "mimic")
@dataclass(frozen=True, kw_only=True)
class Mimic(BaseAttack):
    """Sends a copy of one honest client's update, the same client's in every round in which it takes part.

    g_i <- g_v for Byzantine i; v = argmax over honest j of |u . (g_j - mean)|, u the direction in which honest rows
    vary most: the leading eigenvector of their centred Gram matrix knows v without a pass over d

    `client` names v instead.  Where v is not in the round, or is Byzantine, a new v is chosen and copied from then on.
    Without honest rows nothing is changed.

    >>> Mimic()([[0.0, 1.0], [0.0, -1.0], [0.0, 5.0], [7.0, 7.0]], byzantine=[3])
    tensor([[ 0.,  1.],
            [ 0., -1.],
            [ 0.,  5.],
            [ 0.,  5.]])

    Source: S. P. Karimireddy, L. He, M. Jaggi, Byzantine-robust learning on heterogeneous datasets via bucketing,
    arXiv 2006.09365 (2022), "mimic attack". There u is tracked over the rounds of a warm-up; here it is that of the
    round in which v is chosen.
    """

    run_info: RunInfo | None = None
    client: Annotated[int | None, Field(ge=0, description="client to copy; default: chosen automatically")] = None
    omniscient: ClassVar[bool] = True

    classification = Classification("omniscient", free=("client",))

    def __post_init__(self) -> None:
        if self.client is not None and self.run_info is not None and self.client >= self.run_info.clients:
            raise SettingError(
                f"byzantine.attack 'mimic': client = {self.client}, but there are {self.run_info.clients} clients, "
                "numbered from 0"
            )

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        honest = ~attack_context.byzantine
        if not honest.any():
            return updates, attack_context.weights, attack_context.memory
        place = self._victim_row(attack_context, honest)
        if place is None:
            place = farthest(without_statistics(updates, attack_context.context.layout), honest)
        memory = {VICTIM: attack_context.context.clients[place].reshape(1)}
        return updates.map(Replace.of(attack_context, CopyRow(place))), attack_context.weights, memory

    def _victim_row(self, attack_context: AttackContext, honest: Tensor) -> int | None:
        """Return the row of the client to copy, or None if it is absent or Byzantine."""
        known = attack_context.memory.get(VICTIM)
        client = self.client if known is None or self.client is not None else int(known)
        if client is None:
            return None
        found = ((attack_context.context.clients == client) & honest).nonzero().flatten()
        return int(found[0]) if len(found) else None


def farthest(updates: Rows, honest: Tensor) -> int:
    """Return the honest row that lies farthest from their mean along their principal direction."""
    distances = RowGeometry.of(updates, honest).distances()
    centred = distances - distances.mean(0) - distances.mean(1, keepdim=True) + distances.mean()
    direction = torch.linalg.eigh(-centred / 2).eigenvectors[:, -1]
    return int(honest.nonzero().flatten()[direction.abs().argmax()])


@dataclass(frozen=True)
class CopyRow:
    place: int

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return chunk[self.place][None]
