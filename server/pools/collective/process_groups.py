"""The torch.distributed groups of one rank: gloo for the host and NCCL for the GPU.

NCCL's communicator is non-blocking, and its work is polled. It may not be aborted during another call, so `abort` only
sets a flag, and the communicator is freed when the thread that uses it has seen that.
"""

import os
import socket
from collections.abc import Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from ipaddress import ip_address
from threading import Thread
from time import monotonic, sleep
from typing import Any

import torch
from torch import Tensor

from fedgen.errors import FedgenError
from fedgen.machine.device import HOST, on_host
from fedgen.server.pools.collective.group_failures import GroupBroken, RankFailure, breaking_group

distributed: Any = torch.distributed

POLL = timedelta(seconds=0.1)

NCCL_POLL_S = 0.001
"""The interval of torch's own blocking wait. NCCL's wait with a timeout would abort the communicator."""

CONNECT = timedelta(seconds=120)
"""The time limit of a connection, including its trial exchange."""

UNLIMITED = timedelta(days=7)
"""Gloo's timeout. A rank waits for as long as the others train, and the coordinator notices if all of them wait."""

TRIAL_NUMBERS = 1024
"""The numbers that a rank sends to each other one in the trial exchange."""


@dataclass(frozen=True)
class Membership:
    """A worker's place in a group, which it receives through Ray.

    It listens on `address` only. `key` is the group's secret, and `timeout_s` limits NCCL's own waits.
    """

    rank: int
    size: int
    address: str
    key: bytes = field(repr=False)
    timeout_s: float


class ProcessGroups:
    """Runs collectives until one fails or `abort` is called.

    `carrier` is the device on which tensors of `device` travel: the host, unless NCCL is used.
    """

    def __init__(self, membership: Membership, device: torch.device, uses_nccl: bool = True) -> None:
        self.membership, self.device = membership, device
        self.carrier = device if uses_nccl else HOST
        self._clock: tuple[float, float | None] = 0.0, None  # the seconds of earlier waits, and the start of this one
        self._aborted = False
        self._store: Any = None
        self._gloo: Any = None
        self._nccl: Any = None
        self._nccl_work: Any = None  # keeps the buffers of a running transfer alive
        self._connecting: Thread | None = None
        self._releasing: Thread | None = None

    @property
    def waiting_s(self) -> float:
        """The duration of the current wait, or 0. Any thread may read it."""
        _, since = self._clock
        return 0.0 if since is None else monotonic() - since

    @property
    def waited_s(self) -> float:
        """The duration of all waits, including the current one."""
        earlier_s, since = self._clock
        return earlier_s if since is None else earlier_s + monotonic() - since

    @contextmanager
    def _waiting(self) -> Iterator[None]:
        self._clock = self._clock[0], monotonic()
        try:
            yield
        finally:
            self._clock = self.waited_s, None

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
        """Join the others at the store of rank 0, and exchange tensors of the device. Raises GroupBroken.

        NCCL reports errors of its setup only in a collective, and opens a link between two ranks when it is first used.
        A thread does the work, as torch cannot interrupt it.
        """
        with self._waiting(), breaking_group():
            trial, connected = _CollectiveTrial(self.membership, self.device, self.carrier), Future[None]()

            def work() -> None:
                try:
                    self._connect(host, port, trial)
                    connected.set_result(None)
                except BaseException as error:
                    connected.set_exception(error)

            self._connecting = Thread(target=work, name="fedgen-connect", daemon=True)
            self._connecting.start()
            while not wait([connected], POLL.total_seconds()).done:
                self._check(in_nccl=self._nccl is not None)
                if self.waiting_s > CONNECT.total_seconds():
                    late = f"no answer within {CONNECT.total_seconds():g} s"
                    raise GroupBroken(RankFailure(late, in_nccl=self._nccl is not None))
            connected.result()
            if not trial.is_correct():
                raise GroupBroken(
                    RankFailure("a trial exchange delivered wrong values", in_nccl=self._nccl is not None)
                )

    def _connect(self, host: str, port: int, trial: _CollectiveTrial) -> None:
        member = self.membership
        store = self._store or distributed.TCPStore(host, port, timeout=CONNECT)
        options = distributed.ProcessGroupGloo._Options()
        options._devices = [distributed.ProcessGroupGloo.create_device(hostname=member.address)]
        options._threads, options._timeout = 1, UNLIMITED
        gloo = distributed.ProcessGroupGloo(distributed.PrefixStore("host", store), member.rank, member.size, options)
        self._check()
        self._gloo = gloo
        if self.carrier != HOST:
            with breaking_group(in_nccl=True):
                self._nccl = nccl_group(distributed.PrefixStore("device", store), member)
                self._nccl.eager_connect_single_device(self.device)
        for name, arguments in trial.collectives:
            self._run(name, self.carrier, arguments)

    def run(self, name: str, device: torch.device, *arguments: Tensor | list[Tensor] | list[int] | int) -> None:
        """Run the collective `name` on tensors of the host or the carrier, and wait for it. Raises GroupBroken."""
        with self._waiting():
            self._run(name, device, arguments)

    def _run(self, name: str, device: torch.device, arguments: tuple[object, ...]) -> None:
        self._check()
        with breaking_group(in_nccl=device != HOST):
            if device == HOST:
                work = getattr(self._gloo, name)(*arguments)
                while not _has_ended(work):
                    self._check()
            else:
                work = self._nccl_work = getattr(self._nccl, name)(*arguments)
                while not work.is_completed():
                    self._check(in_nccl=True)
                    sleep(NCCL_POLL_S)
            work.wait()  # raises its error
        self._nccl_work = None

    def _check(self, in_nccl: bool = False) -> None:
        if self._aborted:
            raise GroupBroken(RankFailure(in_nccl=in_nccl))

    def abort(self) -> None:
        """End the current collective, from any thread and without waiting. A node that vanishes closes no socket."""
        self._aborted = True

    def close(self) -> None:
        """Close the sockets, which wakes the other ranks, and free NCCL. Call it only between collectives.

        Further threads do the work, as gloo first waits for its collective, and NCCL for its kernels.
        """
        self.abort()
        owned = [self._store, self._gloo]
        self._store = self._gloo = None
        Thread(target=owned.clear, name="fedgen-disconnect", daemon=True).start()
        if self.carrier != HOST and self._releasing is None:
            self._releasing = Thread(target=self._release_nccl, name="fedgen-release", daemon=True)
            self._releasing.start()

    def _release_nccl(self) -> None:
        if self._connecting is not None:
            self._connecting.join()  # it may still be inside a call of NCCL
        if self._nccl is not None:
            self._nccl.abort()
        self._nccl = self._nccl_work = None

    def await_release(self) -> bool:
        """After `close`, wait for NCCL to stop, and return whether it has. The coordinator limits the wait."""
        if self._releasing is not None and self._nccl is not None:
            with self._waiting():
                self._releasing.join()
        return self._nccl is None


class _CollectiveTrial:
    """One collective of each kind that carries tensors of the device, with values that name sender and receiver."""

    def __init__(self, member: Membership, device: torch.device, carrier: torch.device) -> None:
        rank, size = member.rank, member.size
        table = torch.arange(size * size, dtype=torch.int32).view(size, size).repeat_interleave(TRIAL_NUMBERS, 1)
        by_receiver = table.split(TRIAL_NUMBERS, 1)
        self._expected = torch.cat([by_receiver[rank].flatten(), by_receiver[0].flatten(), table[0]])
        sent = table[rank].to(device).to(carrier)
        self._received = swapped, gathered, first = torch.zeros_like(sent), torch.zeros_like(sent), sent.clone()
        splits = [TRIAL_NUMBERS] * size
        self.collectives: list[tuple[str, tuple[object, ...]]] = [
            ("alltoall_base", (swapped, sent, splits, splits)),
            ("_allgather_base", (gathered, sent[:TRIAL_NUMBERS])),
            ("broadcast", (first, 0)),
        ]

    def is_correct(self) -> bool:
        return torch.equal(on_host(torch.cat(self._received)), self._expected)


def _has_ended(work: Any) -> bool:
    with suppress(RuntimeError):  # a timeout, after which gloo continues, or an error that the next wait repeats
        work.wait(POLL)
    return bool(work.is_completed())


def nccl_group(store: Any, member: Membership) -> Any:
    """Create the NCCL group of a rank, without connecting it."""
    if not distributed.is_nccl_available():
        raise FedgenError(f"torch {torch.__version__} has no NCCL, which the collective transport needs on GPUs")
    # `wait` then blocks and raises in the calling thread, and torch starts no watchdog, which would end the process.
    os.environ["TORCH_NCCL_BLOCKING_WAIT"] = "1"
    os.environ.setdefault("TORCH_NCCL_NONBLOCKING_TIMEOUT", str(int(CONNECT.total_seconds())))
    os.environ.setdefault("NCCL_NVLS_ENABLE", "0")  # reported to hang if each process sees only its own GPU
    if "NCCL_SOCKET_IFNAME" not in os.environ:
        os.environ["NCCL_SOCKET_IFNAME"] = f"={interface_of(member.address)}"  # "=" asks for an exact match
    options = distributed.ProcessGroupNCCL.Options()
    options.config.blocking = 0
    options._timeout = timedelta(seconds=member.timeout_s)
    return distributed.ProcessGroupNCCL(store, member.rank, member.size, options)


def interface_of(address: str) -> str:
    """Return the name of this machine's network interface with that address or host name."""
    from ray._private.utils import psutil  # type: ignore[attr-defined]

    found = {str(entry[4][0]) for entry in socket.getaddrinfo(address, None)}
    found |= {"127.0.0.1" for each in found if ip_address(each).is_loopback}  # which also serves 127.0.0.2
    for name, entries in psutil.net_if_addrs().items():
        if any(entry.address in found for entry in entries):
            return str(name)
    raise FedgenError(f"no network interface has this node's address {address}; set NCCL_SOCKET_IFNAME")
