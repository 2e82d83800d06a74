"""The torch.distributed groups of one rank: gloo for the host and NCCL for the GPU. Another thread can abort them.

NCCL is used as torchft uses it (github.com/pytorch/torchft): with a non-blocking communicator that is connected at
once, and that is aborted when a member is lost.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from threading import Thread
from time import monotonic
from typing import Any

import torch
from torch import Tensor

from fedgen.errors import FedgenError
from fedgen.machine.device import HOST

distributed: Any = torch.distributed

POLL = timedelta(seconds=0.1)
CONNECT = timedelta(seconds=60)

UNLIMITED = timedelta(days=7)
"""Gloo's timeout. A rank waits for as long as the others train, and the coordinator notices a worker that hangs."""


class GroupBroken(BaseException):
    """The group is no longer usable. It is no `Exception`, so that no handler blames a client or a component for it."""


@dataclass(frozen=True)
class Membership:
    """A worker's place in a group, which it receives through Ray.

    It listens on `address` only. `key` is the group's secret, and `timeout_s` limits a transfer between GPUs.
    """

    rank: int
    size: int
    address: str
    key: bytes = field(repr=False)
    timeout_s: float


class ProcessGroups:
    """Runs collectives until one fails or `abort` is called. `waited_s` is the time spent in them, also during one."""

    def __init__(self, membership: Membership, device: torch.device) -> None:
        self.membership, self.device = membership, device
        self.waited_s = 0.0
        self._aborted = False
        self._store: Any = None
        self._groups: dict[torch.device, Any] = {}

    def open_store(self) -> int:
        """Start the store through which the ranks find each other, and return its port."""
        address = self.membership.address
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        listener = socket.create_server((address, 0), family=family)  # by itself, it would listen on all interfaces
        port: int = listener.getsockname()[1]
        self._store = distributed.TCPStore(
            address, port, is_master=True, timeout=CONNECT, wait_for_workers=False, master_listen_fd=listener.detach()
        )
        return port

    def connect(self, host: str, port: int) -> None:
        """Join the others at the store of rank 0. A thread does it, as torch cannot interrupt the wait for them."""
        connected = Future[None]()

        def work() -> None:
            try:
                self._connect(host, port)
                connected.set_result(None)
            except Exception as error:
                connected.set_exception(error)

        Thread(target=work, name="fedgen-connect", daemon=True).start()
        deadline = monotonic() + 2 * CONNECT.total_seconds()
        try:
            self._wait_until(lambda: bool(wait([connected], POLL.total_seconds()).done) or monotonic() > deadline)
            connected.result(0)
        except (RuntimeError, TimeoutError) as error:
            raise GroupBroken(f"the workers could not connect to each other ({_first_line(error)})") from error

    def _connect(self, host: str, port: int) -> None:
        member = self.membership
        store = self._store or distributed.TCPStore(host, port, timeout=CONNECT)
        options = distributed.ProcessGroupGloo._Options()
        options._devices = [distributed.ProcessGroupGloo.create_device(hostname=member.address)]
        options._threads, options._timeout = 1, UNLIMITED
        gloo = distributed.ProcessGroupGloo(distributed.PrefixStore("host", store), member.rank, member.size, options)
        self._groups[HOST] = gloo
        if self.device != HOST:
            self._groups[self.device] = nccl_group(distributed.PrefixStore("device", store), member)
            self._groups[self.device].eager_connect_single_device(self.device)

    def run(self, name: str, device: torch.device, *arguments: Tensor | list[Tensor] | list[int] | int) -> None:
        """Run the collective `name` on tensors of this device, and wait for it. Raises GroupBroken."""
        self._check()
        began, before_s = monotonic(), self.waited_s
        try:
            work = getattr(self._groups[device], name)(*arguments)
            if device == HOST:
                self._wait_until(lambda: _has_ended(work))
            work.wait()  # NCCL's wait with a timeout would abort the communicator, so it cannot be polled like gloo's
        except RuntimeError as error:
            raise GroupBroken(f"a transfer between the workers failed ({_first_line(error)})") from error
        self.waited_s = before_s + monotonic() - began
        if device != HOST:
            self._check()  # an aborted kernel ends without an error, and without its result

    def _wait_until(self, is_over: Callable[[], bool]) -> None:
        while not is_over():
            self._check()
            self.waited_s += POLL.total_seconds()

    def _check(self) -> None:
        if self._aborted:
            raise GroupBroken("")

    def abort(self) -> None:
        """End the current collective, from any thread. A node that vanishes closes no socket, so none fails itself."""
        was_aborted, self._aborted = self._aborted, True
        if not was_aborted and self.device != HOST and (nccl := self._groups.get(self.device)):
            nccl.abort()

    def close(self) -> None:
        """Close the sockets, which wakes the other ranks. A thread does it, as gloo first waits for its collective."""
        self.abort()
        owned = [self._store, self._groups]
        self._store, self._groups = None, {}
        Thread(target=owned.clear, name="fedgen-disconnect", daemon=True).start()


def _has_ended(work: Any) -> bool:
    with suppress(RuntimeError):  # a timeout, after which gloo continues, or an error that the next wait repeats
        work.wait(POLL)
    return bool(work.is_completed())


def _first_line(error: Exception) -> str:
    return str(error).partition("\n")[0][:200] or "no answer"


def nccl_group(store: Any, member: Membership) -> Any:
    """Create the NCCL group of a rank, without connecting it."""
    if not distributed.is_nccl_available():
        raise FedgenError(f"torch {torch.__version__} has no NCCL, which the collective transport needs on GPUs")
    # `wait` then blocks and raises in the calling thread, and torch starts no watchdog, which would end the process.
    os.environ["TORCH_NCCL_BLOCKING_WAIT"] = "1"
    os.environ.setdefault("TORCH_NCCL_NONBLOCKING_TIMEOUT", str(int(member.timeout_s) + 1))
    os.environ.setdefault("NCCL_NVLS_ENABLE", "0")  # reported to hang if each process sees only its own GPU
    if "NCCL_SOCKET_IFNAME" not in os.environ:
        os.environ["NCCL_SOCKET_IFNAME"] = f"={interface_of(member.address)}"  # "=" asks for an exact match
    options = distributed.ProcessGroupNCCL.Options()
    options.config.blocking = 0
    options._timeout = timedelta(seconds=member.timeout_s)
    return distributed.ProcessGroupNCCL(store, member.rank, member.size, options)


def interface_of(address: str) -> str:
    """Return the name of this machine's network interface with that address."""
    from ray._private.utils import psutil  # type: ignore[attr-defined]

    for name, entries in psutil.net_if_addrs().items():
        if any(entry.address == address for entry in entries):
            return str(name)
    raise FedgenError(f"no network interface has this node's address {address}; set NCCL_SOCKET_IFNAME")
