"""The base class of method wrappers, which forwards everything to the inner method."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

from torch import Tensor

from fedgen.contracts import Block, Broadcast, Inbox, Method, Occasion, Update
from fedgen.contracts.method import Assessment, Log, Spent
from fedgen.exhibits import Exhibit
from fedgen.parameters import Layout, Tensors


@dataclass(frozen=True, kw_only=True)
class MethodWrapper(Method):
    """A Method around a Method; a subclass overrides what it changes, and acts in phase "train" only."""

    inner: Method

    @property
    def modes(self) -> frozenset[str]:
        return self.inner.modes

    @property
    def layout(self) -> Layout:
        return self.inner.layout

    def check_new_run(self) -> None:
        self.inner.check_new_run()

    def notes(self) -> Sequence[str]:
        return self.inner.notes()

    @property
    def setup_rounds(self) -> int:
        return self.inner.setup_rounds

    @property
    def setup_protected(self) -> bool:
        return self.inner.setup_protected

    @property
    def common(self) -> frozenset[str]:
        return self.inner.common

    def initial_state(self, replica: int) -> Tensors:
        return self.inner.initial_state(replica)

    def broadcast(self, state: Tensors, round: int) -> Broadcast:
        return self.inner.broadcast(state, round)

    def client_update(self, broadcast: Broadcast, block: Block) -> Update:
        return self.inner.client_update(broadcast, block)

    def server_update(self, state: Tensors, inbox: Inbox, round: int) -> Tensors:
        return self.inner.server_update(state, inbox, round)

    def evaluate(self, state: Tensors, x: Tensor, y: Tensor) -> Tensors:
        return self.inner.evaluate(state, x, y)

    @property
    def personal(self) -> bool:
        return self.inner.personal

    def own_models(self, block: Block) -> Tensor:
        return self.inner.own_models(block)

    def prepared(self, broadcast: Broadcast, block: Block) -> Block:
        return self.inner.prepared(broadcast, block)

    def spent(self, broadcast: Broadcast, inbox: Inbox) -> tuple[Spent, ...]:
        return self.inner.spent(broadcast, inbox)

    def planned(self, round: int) -> tuple[Spent, ...]:
        return self.inner.planned(round)

    @property
    def aggregates(self) -> int:
        return self.inner.aggregates

    @property
    def trainings(self) -> float:
        return self.inner.trainings

    def local_steps(self, counts: Tensor, planned: Callable[[Tensor], Tensor]) -> Tensor:
        return self.inner.local_steps(counts, planned) * (self.trainings / (self.inner.trainings or 1))

    @property
    def kept_rows(self) -> float:
        return self.inner.kept_rows

    @property
    def shows(self) -> Literal["", "rows", "networks"]:
        return self.inner.shows

    def log(self) -> Log | None:
        return self.inner.log()

    def assessment(self) -> Assessment | None:
        return self.inner.assessment()

    def exhibits(self, state: Tensors, occasion: Occasion) -> Sequence[Exhibit]:
        return self.inner.exhibits(state, occasion)
