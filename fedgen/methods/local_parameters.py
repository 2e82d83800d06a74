"""Keeps the trained parameters of `model.local_tensors` with each client, such as a recommender's user embeddings."""

from dataclasses import dataclass, replace
from functools import cached_property

import torch
from torch import Tensor

from fedgen.contracts import Block, Broadcast, Inbox, RunInfo, Update
from fedgen.methods.personal import KeptRows
from fedgen.methods.wrapper import MethodWrapper
from fedgen.parameters import Tensors
from fedgen.training.learner import Learner

LOCAL_VALUES = KeptRows("local_parameters", "has_local_parameters")


@dataclass(frozen=True, kw_only=True)
class WithLocalParameters(MethodWrapper):
    """Local SGD in which the parameters `names` are client state, and their columns of an update are zero.

    Unlike FedRep's head, they are not even averaged for evaluation: a shared model has their initial values.
    """

    run_info: RunInfo
    learner: Learner
    names: frozenset[str]

    @cached_property
    def _columns(self) -> Tensor:
        parts = [self.layout.columns_of(name) for name in sorted(self.names)]
        return torch.cat([torch.arange(part.start, part.stop) for part in parts]).to(self.learner.device)

    @property
    def personal(self) -> bool:
        return True

    @property
    def kept_rows(self) -> float:
        return self.inner.kept_rows + len(self._columns) / self.layout.size

    def personalised_models(self, block: Block) -> Tensor:
        local_values = LOCAL_VALUES.read(block, default=block.start[:, self._columns])
        return block.start.index_copy(1, self._columns, local_values)

    def broadcast(self, state: Tensors, round: int) -> Broadcast:
        broadcast = self.inner.broadcast(state, round)
        return replace(broadcast, shared=self.layout.size - len(self._columns), local=self.names)

    def client_update(self, broadcast: Broadcast, block: Block) -> Update:
        start = self.personalised_models(block)
        update = self.inner.client_update(broadcast, replace(block, start=start))
        local_values = start[:, self._columns] + update.rows[:, self._columns]
        client_state = update.client_state | LOCAL_VALUES.to_client_state(local_values)
        return replace(update, rows=update.rows.index_fill_(1, self._columns, 0), client_state=client_state)

    def server_update(self, state: Tensors, inbox: Inbox, round: int) -> Tensors:
        """Update the shared parameters. What an attacker or a rule writes into the other columns is discarded."""
        initial_values = state["model"][..., self._columns]
        updated = self.inner.server_update(state, inbox, round)
        return {**updated, "model": updated["model"].index_copy(-1, self._columns, initial_values)}
