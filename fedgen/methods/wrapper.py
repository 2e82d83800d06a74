"""The base class of method wrappers, which forwards everything to the inner method."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from fedgen.basics.forwarding import forward_to_inner
from fedgen.contracts import Block, Broadcast, Inbox, Method, Update
from fedgen.parameters import Layout, Tensors


@forward_to_inner(
    "setup_rounds", "setup_protected", "common", "personal", "aggregates", "step_multiplier", "kept_rows", "exposes"
)
@forward_to_inner(
    "check_new_run",
    "chooses_lr",
    "notes",
    "personalised_models",
    "prepare_samples",
    "generated_bytes",
    "spent",
    "planned",
    "log",
    "state_evaluator",
    "exhibits",
)
@dataclass(frozen=True, kw_only=True)
class MethodWrapper(Method):
    """A Method around a Method; a subclass overrides what it changes, and acts in phase "train" only.

    `resolves` names the wrapper's own parameters whose "auto" it replaces when it is built, as `Traits` does.
    """

    inner: Method
    resolves: ClassVar[tuple[str, ...]] = ()

    @property
    def modes(self) -> frozenset[str]:
        return self.inner.modes

    @property
    def layout(self) -> Layout:
        return self.inner.layout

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

    def local_steps(self, counts: Tensor, planned: Callable[[Tensor], Tensor]) -> Tensor:
        return self.inner.local_steps(counts, planned) * (self.step_multiplier / (self.inner.step_multiplier or 1))

    def update_steps(self, counts: Tensor, planned: Callable[[Tensor], Tensor]) -> Tensor:
        return self.inner.update_steps(counts, planned) if self.personal else self.local_steps(counts, planned)
