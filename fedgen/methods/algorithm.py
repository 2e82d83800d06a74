"""An algorithm in two plain functions: `training.fit` on the clients, and `training.server` after aggregation.

Updates stay flat rows. What a client sends besides its row is encoded as bytes (`fedgen.custom.state_tree`), and
travels as `Update.extras` to `Inbox.extras`. The server's state and message are byte tensors of its state, so
checkpoints, buffered model versions and both transports need no special case.
"""

from dataclasses import dataclass, replace
from functools import cached_property, partial

from torch import Tensor

from fedgen.basics.run_once import run_once
from fedgen.basics.used_settings import OVERWRITTEN_AGGREGATE, mark_used
from fedgen.contracts import Block, Broadcast, Inbox, RunInfo, Update
from fedgen.custom.state_tree import as_tensor
from fedgen.errors import FedgenError
from fedgen.methods.personal import KeptRows
from fedgen.methods.server_step import START, STATE, UPDATES, ServerFunction, ServerResult, ServerStep
from fedgen.methods.wrapper import MethodWrapper
from fedgen.parameters import Tensors, canonical
from fedgen.training.fit import RECEIVED
from fedgen.training.learner import Learner
from fedgen.training.personal_model import HAS_PERSONAL, PERSONAL


@dataclass(frozen=True, kw_only=True)
class WithPersonalModels(MethodWrapper):
    """Evaluates and exports the models that `training.fit` has assigned to `context.personal_model`."""

    run_info: RunInfo
    learner: Learner

    def client_update(self, broadcast: Broadcast, block: Block) -> Update:
        update = self.inner.client_update(broadcast, block)
        if self.run_info.gossip and self.run_info.noisy_updates and HAS_PERSONAL in update.client_state:
            raise FedgenError(
                "training.fit assigns context.personal_model, which has no noise, but the privacy guarantee of gossip "
                "includes the model that a peer exports; keep its state_dict() in context.state, or remove [privacy]"
            )
        return update

    def personalised_models(self, block: Block) -> Tensor:
        return KeptRows(PERSONAL, HAS_PERSONAL).read(block, self.inner.personalised_models(block))


@dataclass(frozen=True, kw_only=True)
class WithServerFunction(WithPersonalModels):
    """Takes the step of `training.server` after the inner method's update, and sends what it asks to send."""

    step: ServerStep

    def initial_state(self, replica: int) -> Tensors:
        return self.inner.initial_state(replica) | {STATE: as_tensor(b""), RECEIVED: as_tensor(b"")}

    def broadcast(self, state: Tensors, round: int) -> Broadcast:
        broadcast = self.inner.broadcast(state, round)
        tensors = broadcast.tensors | {RECEIVED: state[RECEIVED]}
        return replace(broadcast, tensors=tensors, keeps_rows=self.step.sends_weights and not self.step.hidden)

    def prepare_samples(self, broadcast: Broadcast, block: Block) -> Block:
        return replace(block, server_state={RECEIVED: broadcast.tensors[RECEIVED]})

    def client_update(self, broadcast: Broadcast, block: Block) -> Update:
        return self.inner.client_update(broadcast, self.prepare_samples(broadcast, block))

    def server_update(self, state: Tensors, inbox: Inbox, round: int) -> Tensors:
        after = self.inner.server_update(state, inbox, round)

        def collect_updates() -> Tensor:
            assert inbox.updates is not None
            return inbox.updates.collect()

        step = replace(self.step, round=round, clients=tuple(inbox.clients.tolist()), extras=dict(inbox.extras))
        tensors = {"model": after["model"], START: state["model"], STATE: state[STATE]}
        result: ServerResult | None
        if inbox.on_gpu is None:
            result = run_once(partial(step.take, self._function, self.learner, tensors), collect_updates)
        else:  # the updates travel to the worker only once the function has asked for them
            result = None if vars(self).get("_reads_updates") else inbox.on_gpu(step, tensors)
            if result is None:
                vars(self)["_reads_updates"] = True
                result = inbox.on_gpu(step, tensors | {UPDATES: collect_updates()})
        assert result is not None
        if result.has_overwritten_all:
            mark_used(OVERWRITTEN_AGGREGATE)
        inbox.metrics.update(result.metrics)
        return after | {name: canonical(value.to(self.learner.device)) for name, value in result.changed.items()}

    @cached_property
    def _function(self) -> ServerFunction:
        function: ServerFunction = self.step.load()
        return function
