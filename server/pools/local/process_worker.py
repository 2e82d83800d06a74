"""The worker's side of the process pool, and the messages that it exchanges with the coordinator."""

import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from time import monotonic
from typing import Any

from torch import Tensor

from fedgen.basics.leaves import RemoteRef, extract_leaves, restore_leaves, with_leaves
from fedgen.clients.worker import Worker
from fedgen.custom.tracebacks import sendable
from fedgen.errors import FedgenError
from fedgen.files import progress
from fedgen.machine.linux import end_with_parent
from fedgen.server.pools.local.shared_memory import Window
from fedgen.server.pools.local.shared_messages import SharedMessage, receive, send
from fedgen.server.pools.pool import (
    SHARE,
)


@dataclass(frozen=True)
class MapCall:
    """One call of `map`, which workers receive before its first block.

    The shared input is split into `outline` and its large tensors, `leaves`. With `keep`, results leave values in
    shared memory. A block may use `cores` cores if there are fewer blocks than workers.
    """

    number: int
    task: Callable[..., Any]
    outline: Any
    leaves: tuple[Any, ...]
    keep: bool
    cores: int


@dataclass(frozen=True)
class Done:
    """The result of a block, with what it cost, or the error that its task has raised.

    `has_failed_reads` says that the user's data set has raised an error in this worker.
    """

    call: int
    block: int
    result: Any = None
    error: Exception | None = None
    seconds: float = 0.0
    size_bytes: int = 0
    has_failed_reads: bool = False


def serve_spawned(descriptor: int) -> None:
    """Run a spawned worker, which builds the federation itself, unlike a forked one."""
    end_with_parent()
    link = socket.socket(fileno=descriptor)
    worker = Worker()
    setup, shared_data = receive(link)
    if shared_data is not None:
        with suppress(FedgenError):  # `start` reports it
            setup.install()
            data, client_split = shared_data.opened()
            setup = replace(setup, data=data, client_split=client_split)
    startup = worker.start(setup)
    send(link, startup)
    if not startup.failure:
        serve(worker, link)


def serve(worker: Worker, link: socket.socket) -> None:
    """Compute blocks until the coordinator disconnects, and send it system errors such as a limit that was reached."""
    SharedMessage.open_files = 0  # a forked worker has its own budget besides the files that it has inherited
    try:
        _compute_blocks(worker, link)
    except EOFError, ConnectionError:
        return
    except OSError as error:
        send(link, error)


def _compute_blocks(worker: Worker, link: socket.socket) -> None:
    call = MapCall(0, serve, None, (), keep=False, cores=1)
    shared: Any = None
    inherited_failures = progress.failed_reads
    while True:
        message = receive(link)
        if isinstance(message, MapCall):
            call = message
            SHARE.cores = call.cores
            shared = with_leaves(
                restore_leaves(call.outline, call.leaves), (Window, SharedMessage), lambda leaf: leaf.opened()
            )
            continue
        number, item = message
        began = monotonic()
        try:
            result = worker.run(call.task, shared, with_leaves(item, SharedMessage, SharedMessage.opened))
            spent = monotonic() - began, tensor_bytes(result)
            if call.keep:
                result = with_leaves(result, RemoteRef, _in_shared_memory)
            done = Done(call.number, number, result, None, *spent)
        except Exception as error:
            done = Done(call.number, number, error=sendable(error))
        sys.stdout.flush()
        send(link, replace(done, has_failed_reads=progress.failed_reads > inherited_failures))


def _in_shared_memory(ref: RemoteRef[Any]) -> RemoteRef[Any]:
    """Move a value to its own shared memory, unless open files run short."""
    return RemoteRef(SharedMessage.of(ref.value)) if SharedMessage.affordable() else ref


def tensor_bytes(result: object) -> int:
    return sum(leaf.nbytes for leaf in extract_leaves(result, Tensor)[1])
