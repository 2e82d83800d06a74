"""Per-client state of personalised methods, such as a client's own model."""

from abc import abstractmethod
from collections.abc import Collection
from dataclasses import dataclass, replace
from functools import cached_property
from typing import ClassVar

import torch
from torch import Tensor

from fedgen.contracts import Block, Broadcast, Inbox, Update
from fedgen.methods.sgd import LocalSgd
from fedgen.parameters import Tensors
from fedgen.training.engine_interface import Trained
from fedgen.training.server_optimizers import apply_server_optimizer


@dataclass(frozen=True)
class KeptRows:
    """Client state `name` [n, p], and `holds` bool[n], which marks the clients that have any."""

    name: str
    holds: str

    def read(self, block: Block, default: Tensor) -> Tensor:
        """Return the clients' stored rows [n, p], or those of default[n, p] for clients without any."""
        if self.holds not in block.client_state:
            return default
        return torch.where(block.client_state[self.holds][:, None], block.client_state[self.name], default)

    def to_client_state(self, rows: Tensor) -> Tensors:
        """Return the client state that stores rows[n, p]."""
        return {self.name: rows.contiguous(), self.holds: torch.ones(len(rows), dtype=torch.bool, device=rows.device)}


OWN = "own_part"
PART = KeptRows(OWN, "has_own_part")


@dataclass(frozen=True, kw_only=True)
class LocalPart(LocalSgd):
    """Local SGD in which some columns, and with `with_statistics` the running statistics, stay with each client.

    Row i is [w_i - w, 0 in the local columns | w_i - w in the local columns]. The simulation averages the local part
    too, for evaluation and for newcomers, but as a statistic: it affects no rule and counts as no traffic. If updates
    get privacy noise, it is left out, and the global model keeps its initial values there.
    """

    modes: ClassVar[frozenset[str]] = frozenset({"star"})
    with_statistics: ClassVar[bool] = False

    @abstractmethod
    def own_names(self) -> Collection[str]:
        """Return the names of the parameters that stay with each client."""

    @property
    def personal(self) -> bool:
        return True

    @cached_property
    def own_columns(self) -> Tensor:
        """The columns int64[k] of the local parameters."""
        parts = [part for name, (part, _) in self.layout.columns.items() if name in self.own_names()]
        return torch.cat([torch.arange(part.start, part.stop) for part in parts]).to(self.learner.device)

    @cached_property
    def kept_columns(self) -> Tensor:
        """The columns int64[j] of the local parameters and statistics."""
        measured = self.layout.statistics_slice
        statistics = torch.arange(measured.start, measured.stop if self.with_statistics else measured.start)
        return torch.cat([self.own_columns, statistics.to(self.own_columns)])

    def personalised_models(self, block: Block) -> Tensor:
        own = PART.read(block, block.start[:, self.kept_columns])
        return block.start.index_copy(1, self.kept_columns, own)

    def broadcast(self, state: Tensors, round: int) -> Broadcast:
        layout = self.layout.extended(**{OWN: (len(self.own_columns),)})
        reply_layout = replace(layout, statistics=self.layout.statistics | {OWN})
        local = frozenset({*self.own_names(), OWN, *(self.layout.statistics if self.with_statistics else ())})
        return Broadcast(state["model"], reply_layout, shared=self.layout.size - len(self.kept_columns), local=local)

    def client_update(self, broadcast: Broadcast, block: Block) -> Update:
        trained = self.trained(replace(block, start=self.personalised_models(block)))
        state = {**trained.client_state, **PART.to_client_state(trained.rows[:, self.kept_columns])}
        moved = trained.rows.sub_(block.start)
        own = moved[:, self.own_columns]
        rows = torch.cat([moved.index_fill_(1, self.own_columns, 0), own], dim=1)
        return Update(rows, block.counts.double(), state, trained.metrics)

    def trained(self, block: Block) -> Trained:
        """Train a block whose start models are the clients' own."""
        return self.learner.trainer.train(block)

    def server_update(self, state: Tensors, inbox: Inbox, round: int) -> Tensors:
        update, own = inbox.aggregate.tensor_split([self.layout.size], dim=-1)
        after = apply_server_optimizer(self.learner.server_optimizer, state, update, self.layout)
        return {**after, "model": after["model"].index_add(-1, self.own_columns, own)}
