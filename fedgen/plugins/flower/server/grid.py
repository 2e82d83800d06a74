"""The `Grid` through which a ServerApp reaches its simulated nodes, which run on the workers of a pool."""

import pickle
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from copy import deepcopy
from dataclasses import dataclass
from itertools import count
from time import monotonic, thread_time
from typing import cast

from flwr.app import Error, Message, RecordDict
from flwr.serverapp import Grid

from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.tracebacks import format_exception
from fedgen.federation import Federation
from fedgen.machine.random_generator import own_global_generators
from fedgen.plugins.flower import private
from fedgen.plugins.flower.client_app_method import FlowerApp
from fedgen.plugins.flower.messages import call, context_of
from fedgen.server.pools.pool import BlockFailure, TaskItems
from fedgen.server.rounds.session import Session

POLLING_S = 5.0
"""A ServerApp that only sleeps and asks for the nodes for so long waits for more nodes than there are."""

Deliver = Callable[[list[Message]], list[Message]]


@dataclass(frozen=True)
class NodeMessage:
    """A message for a client and its `Context.state`. Both are pickled, so that no two nodes share an object."""

    client: int
    message: bytes
    state: bytes
    seed: int


def handle_message(federation: Federation, run_id: int, delivery: NodeMessage) -> tuple[bytes, bytes, str]:
    """Run the ClientApp, and return its reply, its state and the `Description` of any exception, for its traceback."""
    method = cast(FlowerApp, federation.method)
    private.enter_run(run_id)
    app, message = method.load_client(), pickle.loads(delivery.message)
    context = context_of(delivery.client, method.run_info.clients, pickle.loads(delivery.state), method.config, run_id)
    try:
        return pickle.dumps(call(app, message, context, delivery.seed)), pickle.dumps(context.state), ""
    except (Exception, SystemExit) as error:
        raise_if_bug()
        reason = format_exception(error)
        return pickle.dumps(error_reply(message, reason)), delivery.state, reason


def _do_nothing(federation: Federation, shared: None, item: int) -> None:
    pass


def start_workers(session: Session) -> None:
    """Start the workers now, so that forked ones inherit nothing that the ServerApp imports or changes."""
    workers = min(len(session.pool.nodes), session.federation.run_info.clients)
    list(session.pool.map(_do_nothing, range(workers), None))


def error_reply(message: Message, reason: str) -> Message:
    return Message(Error(private.ErrorCode.CLIENT_APP_RAISED_EXCEPTION, reason), reply_to=message)


class SimulatedGrid(Grid):
    """Delivers messages in batches of one type, in order. Pushed messages wait until a reply is pulled.

    Args:
        exchange: exchange(batch, deliver) returns the replies that the ServerApp receives.
    """

    def __init__(self, session: Session, exchange: Callable[[list[Message], Deliver], list[Message]]) -> None:
        self._session, self._exchange = session, exchange
        self._run = private.Run.create_empty(int(session.federation.experiment.identity[:15], 16))
        self._states = [pickle.dumps(RecordDict())] * session.federation.run_info.clients
        self._calls = Counter[tuple[int, str]]()
        self._ids = map(str, count(1))
        self._pushed: list[Message] = []
        self._replies: dict[str, Message] = {}
        self._last_poll, self._polled_s = (monotonic(), thread_time()), 0.0
        self._thread, self._lock = threading.current_thread(), threading.RLock()

    @property
    def run(self) -> private.Run:
        return self._run

    def set_run(self, run: private.Run) -> None:
        self._run = run

    def create_message(
        self, content: RecordDict, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Message:
        return Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)

    def get_node_ids(self) -> list[int]:
        if threading.current_thread() is self._thread:
            before, self._last_poll = self._last_poll, (monotonic(), thread_time())
            wall_s, cpu_s = (now - then for now, then in zip(self._last_poll, before, strict=True))
            self._polled_s += min(wall_s, 1.0) if cpu_s < max(wall_s / 10, 1e-3) else 0.0  # one pause is no polling
            if self._polled_s > POLLING_S:
                raise private.too_few_nodes(len(self._states))
        return [private.FIRST_NODE + client for client in range(len(self._states))]

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        messages = list(messages)
        with self._lock:
            # The ServerApp may change its messages before they are delivered, and finds their replies by their ids.
            ids = self._push(map(deepcopy, messages))
        for message, message_id in zip(messages, ids, strict=True):
            private.set_message_id(message, message_id)
        return ids

    def _push(self, messages: Iterable[Message]) -> list[str]:
        ids = []
        for message in messages:
            if not 0 <= message.metadata.dst_node_id - private.FIRST_NODE < len(self._states):
                raise ValueError(f"the grid has no node {message.metadata.dst_node_id}")
            private.set_message_id(message, next(self._ids))
            ids.append(message.metadata.message_id)
            self._pushed.append(message)
        self._polled_s = 0.0
        return ids

    def pull_messages(
        self, reply_to_message_ids: Iterable[str] | None = None, *, message_ids: Iterable[str] | None = None
    ) -> list[Message]:
        """Return the replies to these messages, or to all. `Grid` has two names for the ids."""
        ids = message_ids if reply_to_message_ids is None else reply_to_message_ids
        with self._lock, own_global_generators():
            for batch in self._batches():
                replies = self._exchange(batch, self._deliver)
                self._replies |= {sent.metadata.message_id: reply for sent, reply in zip(batch, replies, strict=True)}
            wanted = list(self._replies if ids is None else ids)
            return [self._replies.pop(each) for each in wanted if each in self._replies]

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        """Deliver all messages. The timeout is ignored, as the result must not depend on the machine's speed."""
        messages = list(messages)
        with self._lock:  # so that the messages of two threads never share a batch
            return self.pull_messages(self._push(messages))

    def _batches(self) -> Iterator[list[Message]]:
        """Split the pushed messages where their type changes, or where a node has a second one."""
        pushed, self._pushed = self._pushed, []
        batch: dict[int, Message] = {}
        for message in pushed:
            first = next(iter(batch.values()), message).metadata
            if message.metadata.dst_node_id in batch or message.metadata.message_type != first.message_type:
                yield list(batch.values())
                batch = {}
            batch[message.metadata.dst_node_id] = message
        if batch:
            yield list(batch.values())

    def _deliver(self, batch: list[Message]) -> list[Message]:
        kind, streams = batch[0].metadata.message_type, self._session.federation.streams
        clients = [message.metadata.dst_node_id - private.FIRST_NODE for message in batch]

        def delivery(number: int) -> NodeMessage:
            client = clients[number]
            seed = streams.seed_for("fit" if kind == "train" else kind, client, self._calls[client, kind])
            return NodeMessage(client, pickle.dumps(batch[number]), self._states[client], seed)

        results = self._session.pool.map(
            handle_message, TaskItems(len(batch), delivery, sizes=[1] * len(batch)), self.run.run_id
        )
        replies = []
        for client, message, result in zip(clients, batch, results, strict=True):
            if isinstance(result, BlockFailure):
                replies.append(error_reply(message, result.reason))
                continue
            reply, self._states[client], _ = result
            replies.append(pickle.loads(reply))
        self._calls.update((client, kind) for client in clients)
        return replies
