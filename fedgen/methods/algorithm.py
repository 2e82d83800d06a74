"""An algorithm in two plain functions: `training.fit` on the clients, and `training.server` after aggregation."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from fedgen.basics.debugging import is_debugging
from fedgen.basics.lazy import lazy_property
from fedgen.basics.once import Collect, run_once
from fedgen.basics.own_code import format_exception
from fedgen.basics.state_tree import as_bytes, as_tensor, decode_tree, encode_tree
from fedgen.basics.used_settings import OVERWRITTEN_AGGREGATE, mark_used
from fedgen.contracts import Block, Broadcast, Inbox, RunInfo, Update
from fedgen.errors import FedgenError
from fedgen.machine.faults import check_machine
from fedgen.machine.generator import own_global_generators, seed_global_generators
from fedgen.methods.overwriting import OverwriteWatcher
from fedgen.methods.personal import KeptRows
from fedgen.methods.wrapper import MethodWrapper
from fedgen.models.model import Model
from fedgen.models.tensor_kinds import tensors_of
from fedgen.parameters import Tensors
from fedgen.training.fit import RECEIVED, FunctionContext, checked_row, frozen_module_at, module_at, scalars_of
from fedgen.training.learner import Learner
from fedgen.training.personal_model import HAS_PERSONAL, PERSONAL

STATE = "server_state"
"""The name in the server's state of the encoded `context.state` of `training.server`."""


@dataclass(frozen=True)
class Reply:
    """One client's part of the second argument of a `training.server` function.

    Attributes:
        client: The client number.
        samples: The number of its training samples.
        sent: Its `context.send`.
    """

    client: int
    samples: int
    sent: dict[str, Any]
    _module: Callable[[], nn.Module] = field(repr=False)

    @lazy_property
    def model(self) -> nn.Module:
        """The client's model as the server received it, frozen and in evaluation mode."""
        return self._module()


@dataclass(frozen=True, repr=False)
class HiddenReplies(Sequence[Reply]):
    """Stands for the replies if a guarantee forbids reading them. The function may still work on the aggregate."""

    reason: str

    def __len__(self) -> NoReturn:
        raise FedgenError(f"training.server reads its replies, but {self.reason}")

    def __getitem__(self, index: object) -> NoReturn:
        self.__len__()


@dataclass
class ServerContext(FunctionContext):
    """The third argument of a `training.server` function.

    Attributes:
        round: The round number, from 0.
        device: The device of the modules and tensors.
        state: A dictionary that the server keeps between rounds, and that checkpoints include.
        send: A dictionary that the clients of the next round get as `context.received`. It starts empty.
    """

    round: int
    device: torch.device
    state: dict[str, Any]
    send: dict[str, Any]
    _model: Model = field(repr=False)
    _start: Tensor = field(repr=False)

    @lazy_property
    def global_model(self) -> nn.Module:
        """A frozen copy of the model that the round began with, in evaluation mode."""
        return frozen_module_at(self._model, self._start)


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
        return KeptRows(PERSONAL, HAS_PERSONAL).of(block, self.inner.personalised_models(block))


@dataclass(frozen=True, kw_only=True)
class WithServerFunction(WithPersonalModels):
    """Calls function(model, replies, context) after the inner method's update, and sends what it asks to send.

    Attributes:
        counts: int64[N], the training samples of each client.
        sends_weights: Whether the rows are model updates.
        hidden: The reason why the function may not read the replies, if there is one.
        watches: Whether to find out in the first round if the function discards the aggregate.
    """

    function: Callable[[nn.Module, Sequence[Reply], ServerContext], object]
    counts: Tensor
    sends_weights: bool
    hidden: str
    watches: bool

    def initial_state(self, replica: int) -> Tensors:
        return self.inner.initial_state(replica) | {STATE: as_tensor(b""), RECEIVED: as_tensor(b"")}

    def broadcast(self, state: Tensors, round: int) -> Broadcast:
        broadcast = self.inner.broadcast(state, round)
        tensors = broadcast.tensors | {RECEIVED: state[RECEIVED]}
        return replace(broadcast, tensors=tensors, keeps_rows=self.sends_weights and not self.hidden)

    def prepare_samples(self, broadcast: Broadcast, block: Block) -> Block:
        return replace(block, server_state={RECEIVED: broadcast.tensors[RECEIVED]})

    def client_update(self, broadcast: Broadcast, block: Block) -> Update:
        return self.inner.client_update(broadcast, self.prepare_samples(broadcast, block))

    def server_update(self, state: Tensors, inbox: Inbox, round: int) -> Tensors:
        after = self.inner.server_update(state, inbox, round)

        def collect_updates() -> Tensor:
            assert inbox.updates is not None
            return inbox.updates.collect()

        changed, metrics = run_once(partial(self._update, state, after["model"], inbox, round), collect_updates)
        inbox.metrics.update(metrics)
        return after | changed

    def _update(
        self, state: Tensors, aggregated: Tensor, inbox: Inbox, round: int, collect: Collect
    ) -> tuple[Tensors, Mapping[str, float]]:
        """Call the function on the `aggregated` model [d]. Return the tensors that it changes, and its metrics."""
        model, device = self.learner.model, self.learner.device
        module = module_at(model, aggregated)
        replies = HiddenReplies(self.hidden) if self.hidden else self._replies(state["model"], inbox, collect)
        context = ServerContext(round, device, decode_tree(as_bytes(state[STATE]), device), {}, model, state["model"])
        watcher = OverwriteWatcher(module) if self.watches and round == 0 and not is_debugging() else None
        with model.guard_frozen("training.server", module), own_global_generators():
            seed_global_generators(self.run_info.streams.seed_for("server", 0, round))
            with watcher or nullcontext():
                returned = self._call(module, replies, context)
        if watcher and watcher.has_overwritten_all:
            mark_used(OVERWRITTEN_AGGREGATE)
        metrics = scalars_of(returned, "training.server", "train_server_")
        weights = checked_row(model, tensors_of(module), "training.server").to(aggregated)
        if not (self.sends_weights or torch.equal(weights, aggregated)):
            raise FedgenError(
                "training.server changes `model`, which no client receives with training.send_weights = false; train "
                "a copy, and keep its state_dict() in context.state"
            )
        changed = {
            "model": weights,
            STATE: as_tensor(encode_tree(context.state, "context.state")).to(device),
            RECEIVED: as_tensor(encode_tree(context.send, "context.send")).to(device),
        }
        return changed, metrics

    def _call(self, module: nn.Module, replies: Sequence[Reply], context: ServerContext) -> object:
        try:
            return self.function(module, replies, context)
        except FedgenError:
            raise
        except Exception as error:
            check_machine(error)
            raise FedgenError(f"round {context.round}: training.server failed: {format_exception(error)}") from error

    def _replies(self, start: Tensor, inbox: Inbox, collect: Collect) -> list[Reply]:
        """Return the replies by client. The updates are collected from the workers when a model is first read."""

        @cache
        def updates() -> Tensor:
            if not self.sends_weights or inbox.updates is None:
                raise FedgenError("training.server reads reply.model, but training.send_weights = false")
            return collect()

        def module(row: int) -> nn.Module:
            return frozen_module_at(self.learner.model, start + updates()[row].to(start.device))

        return [
            Reply(
                client,
                int(self.counts[client]),
                decode_tree(inbox.extras.get(client, b""), self.learner.device),
                partial(module, row),
            )
            for client, row in sorted((client, row) for row, client in enumerate(inbox.clients.tolist()))
        ]
