"""The step of `training.server`: its arguments, and its call in this process or on a worker's GPU."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import cache, cached_property, partial
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from fedgen.basics.debugging import is_debugging
from fedgen.basics.run_once import Collect
from fedgen.custom.overwriting import OverwriteWatcher
from fedgen.custom.state_tree import as_bytes, as_tensor, decode_tree, encode_tree
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import FedgenError
from fedgen.machine.random_generator import own_global_generators, seed_global_generators
from fedgen.machine_faults import check_machine
from fedgen.methods.server_attributes import guarding_attributes
from fedgen.models.model import Model
from fedgen.models.tensor_kinds import list_module_tensors
from fedgen.parameters import Tensors
from fedgen.streams import Streams
from fedgen.training.fit import RECEIVED, FunctionContext, checked_row, custom_module_at, frozen_module_at, scalars_of
from fedgen.training.learner import Learner

STATE = "server_state"
"""The name in the server's state of the encoded `context.state` of `training.server`."""

START, UPDATES = "start", "updates"
"""The names among a step's inputs of the model [d] that the round began with, and of the clients' updates [n, d]."""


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

    @cached_property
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

    @cached_property
    def global_model(self) -> nn.Module:
        """A frozen copy of the model that the round began with, in evaluation mode."""
        return frozen_module_at(self._model, self._start)


ServerFunction = Callable[[nn.Module, Sequence[Reply], ServerContext], object]


@dataclass(frozen=True)
class ServerResult:
    """The tensors of the state that the function has changed, its metrics, and whether it discarded the aggregate."""

    changed: Tensors
    metrics: Mapping[str, float]
    has_overwritten_all: bool


class _UpdatesMissing(BaseException):
    """The function reads a reply's model. It is no `Exception`, so that the function's own handlers let it pass."""


@dataclass(frozen=True, kw_only=True)
class ServerStep:
    """One call of function(model, replies, context). It can be sent to a worker.

    Attributes:
        load: Imports the function.
        counts: int64[N], the training samples of each client.
        sends_weights: Whether the rows are model updates.
        hidden: The reason why the function may not read the replies, if there is one.
        watches: Whether to find out in the first round if the function discards the aggregate.
        clients, extras: The senders of the round's updates, and what they sent besides.
    """

    load: Callable[[], Any]
    streams: Streams
    counts: Tensor
    sends_weights: bool
    hidden: str
    watches: bool
    round: int = 0
    clients: tuple[int, ...] = ()
    extras: Mapping[int, bytes] = field(default_factory=dict)

    def __call__(self, learner: Learner, tensors: Tensors) -> ServerResult | None:
        """Take the step as `Inbox.on_gpu` does. Return None if it needs the `UPDATES`, which `tensors` lack."""

        def collect() -> Tensor:
            if UPDATES not in tensors:
                raise _UpdatesMissing
            return tensors[UPDATES]

        try:
            return self.take(self.load(), learner, tensors, collect)
        except _UpdatesMissing:
            return None

    def take(self, function: ServerFunction, learner: Learner, tensors: Tensors, collect: Collect) -> ServerResult:
        """Call the function on the aggregated "model" [d] of `tensors`, which also have `START` and `STATE`."""
        model, device, aggregated, start = learner.model, learner.device, tensors["model"], tensors[START]
        module = custom_module_at(model, aggregated)
        replies = HiddenReplies(self.hidden) if self.hidden else self._replies(learner, start, collect)
        context = ServerContext(self.round, device, decode_tree(as_bytes(tensors[STATE]), device), {}, model, start)
        watcher = OverwriteWatcher(module) if self.watches and self.round == 0 and not is_debugging() else None
        with model.guard_frozen("training.server", module), own_global_generators():
            seed_global_generators(self.streams.seed_for("server", 0, self.round))
            given = model.for_custom_code(module)
            with guarding_attributes(given, model.loss_code, self.round), watcher or nullcontext():
                returned = _call(function, given, replies, context)
        metrics = scalars_of(returned, "training.server", "train_server_")
        weights = checked_row(model, list_module_tensors(module), "training.server").to(aggregated)
        if not (self.sends_weights or torch.equal(weights, aggregated)):
            raise FedgenError(
                "training.server changes `model`, which no client receives with training.send_weights = false; train "
                "a copy, and keep its state_dict() in context.state"
            )
        changed = {
            "model": weights,
            STATE: as_tensor(encode_tree(context.state, "context.state", device)),
            RECEIVED: as_tensor(encode_tree(context.send, "context.send", device)),
        }
        return ServerResult(changed, metrics, watcher is not None and watcher.has_overwritten_all)

    def _replies(self, learner: Learner, start: Tensor, collect: Collect) -> list[Reply]:
        """Return the replies by client. The updates are collected from the workers when a model is first read."""

        @cache
        def updates() -> Tensor:
            if not self.sends_weights:
                raise FedgenError("training.server reads reply.model, but training.send_weights = false")
            return collect()

        def module(row: int) -> nn.Module:
            return frozen_module_at(learner.model, start + updates()[row].to(start.device))

        return [
            Reply(
                client,
                int(self.counts[client]),
                decode_tree(self.extras.get(client, b""), learner.device),
                partial(module, row),
            )
            for client, row in sorted((client, row) for row, client in enumerate(self.clients))
        ]


def _call(function: ServerFunction, module: nn.Module, replies: Sequence[Reply], context: ServerContext) -> object:
    try:
        return function(module, replies, context)
    except FedgenError:
        raise
    except Exception as error:
        check_machine(error)
        raise FedgenError(f"round {context.round}: training.server failed: {format_exception(error)}") from error
