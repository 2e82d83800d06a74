"""Worker momentum: clients send a moving average of their updates, whose low variance exposes attackers."""

from dataclasses import dataclass, replace
from typing import Annotated

import torch
from pydantic import Field

from fedgen.contracts import Block, Broadcast, Update
from fedgen.methods.wrapper import MethodWrapper
from fedgen.registry import register

STATE, SEEN = "worker_momentum", "worker_momentum_updates"


@register("wrapper", "worker_momentum")
@dataclass(frozen=True, kw_only=True)
class WorkerMomentum(MethodWrapper):
    """Worker momentum: each client sends the exponential moving average of its updates.

    m_i <- m_i + (1 - beta) / (1 - beta^t) * (g_i - m_i) after the client's t-th update, t = 1, 2, ...; it sends m_i

    The factor makes m_i a mean of the t updates alone, which corrects the bias of the first ones.
    Statistics, and columns of a row that are no model, such as SCAFFOLD's controls, are sent as they are.

    Source: S. P. Karimireddy, L. He, M. Jaggi, Learning from history for Byzantine robust optimization, arXiv
    2012.10333 (2021), algorithm 1.
    """

    beta: Annotated[
        float, Field(ge=0, lt=1, description="momentum: decay of the exponential moving average of the updates")
    ] = 0.9

    @property
    def kept_rows(self) -> float:
        return self.inner.kept_rows + 1

    def client_update(self, broadcast: Broadcast, block: Block) -> Update:
        update = self.inner.client_update(broadcast, block)
        if not broadcast.changes:
            return update
        moved, rest = update.rows.tensor_split([self.layout.parameters.stop], dim=1)
        seen = block.stored(SEEN, torch.zeros(len(moved), dtype=torch.int64, device=moved.device)) + 1
        weight = ((1 - self.beta) / (1 - self.beta ** seen.double())).to(moved.dtype)
        mean = torch.lerp(block.stored(STATE, moved), moved, weight[:, None])
        state = {**update.client_state, STATE: mean, SEEN: seen}
        return replace(update, rows=torch.cat([mean, rest], dim=1), client_state=state)
