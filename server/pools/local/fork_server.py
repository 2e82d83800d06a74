"""Starts new Python processes quickly where this one can no longer be forked.

If torch sees a GPU, the first backward pass or query of its driver makes forks useless, even for work on the CPU. A run
or study therefore begins by forking a server, which has imported everything, stays idle, and forks on request.
"""

import os
import signal
import socket
import stat
import subprocess
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from pkgutil import resolve_name
from threading import RLock
from typing import IO

from fedgen.custom.objects import HeldObject
from fedgen.machine.broken_forks import BROKEN_FORKS
from fedgen.machine.linux import message_sockets
from fedgen.server.pools.forks import Process, can_fork, detach_descriptors, fork, sees_gpu
from fedgen.server.pools.project.sources import user_module_files


@dataclass(frozen=True)
class _Request:
    """The entry point of a new process, as "module:function", and the surroundings in which it runs."""

    main: str
    environment: Mapping[str, str]
    folder: Path
    path: list[str]


@dataclass(frozen=True)
class _ServedProcess:
    """A process of the fork server, whose parent reports its end."""

    pid: int
    reports: Connection

    def send_signal(self, number: int, /) -> None:
        os.kill(self.pid, number)

    def wait(self) -> int:
        with self.reports, suppress(EOFError, OSError):
            return int(self.reports.recv())
        return -signal.SIGKILL  # with its parent


class ForkServer:
    """An idle fork of this process. It has the Python objects that `references` name, so that they need no pickling.

    It `is_fresh` during the run or study for which it was forked.
    """

    def __init__(self, references: Collection[str]) -> None:
        self.references = references
        self.is_fresh = True
        self._owner = os.getpid()
        self._modules = _changed_at(path for _, path in user_module_files())
        self._link, theirs = message_sockets()
        with theirs:
            self._process = fork(partial(_serve, theirs), [self._link])

    @property
    def is_usable(self) -> bool:
        """Whether it is alive, and the user's modules that it has imported are unchanged."""
        if self._owner != os.getpid() or self._modules != _changed_at(self._modules):
            return False
        return os.waitid(os.P_PID, self._process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None

    def start(self, request: _Request, connection: int, outputs: tuple[int, int]) -> Process:
        ours, theirs = socket.socketpair()
        reports = Connection(ours.detach())
        with theirs:
            socket.send_fds(self._link, [b"\0"], [theirs.fileno(), connection, *outputs])
        reports.send(request)
        return _ServedProcess(reports.recv(), reports)


def _changed_at(files: Iterable[Path]) -> dict[Path, int]:
    return {path: path.stat().st_mtime_ns if path.exists() else 0 for path in files}


def _serve(link: socket.socket) -> None:
    detach_descriptors(keep=lambda each, mode: each in (1, 2, link.fileno()) or stat.S_ISREG(mode))
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # children leave no zombies
    while descriptors := socket.recv_fds(link, 1, 4)[1]:
        with suppress(OSError):  # the requester notices that nobody answers
            fork(partial(_run_and_report, *descriptors), [link])
        for each in descriptors:
            os.close(each)


def _run_and_report(reporting: int, connection: int, stdout: int, stderr: int) -> None:
    """Fork the requested process, and report its id and later its exit code."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    reports = Connection(reporting)
    request: _Request = reports.recv()
    os.dup2(stdout, 1)
    os.dup2(stderr, 2)
    os.chdir(request.folder)
    os.environ.clear()
    os.environ.update(request.environment)
    sys.path[:] = request.path
    main: Callable[[int], None] = resolve_name(request.main)
    process = fork(partial(main, connection))
    os.close(connection)
    reports.send(process.pid)
    with suppress(OSError):  # nobody waits any more
        reports.send(process.wait())


_LOCK = RLock()  # the server is forked while it is held, and its forks may start runs
_server: ForkServer | None = None


def keep_fork_server(objects: Iterable[HeldObject] = ()) -> None:
    """Start this process's fork server if torch sees a GPU, while that is possible, for a run with these objects."""
    global _server
    with _LOCK:
        if server := fork_server(1):
            server.references = ()  # they may have changed since
            server.is_fresh = False
        elif sees_gpu() and can_fork(1):
            _server = ForkServer({held.reference for held in objects})


def fork_server(threads: int) -> ForkServer | None:
    """Return the server from which a process with this many torch threads can be forked, if there is one."""
    if BROKEN_FORKS.symptom:
        return None
    return _server if threads == 1 and _server is not None and _server.is_usable else None


def has_fresh_server(threads: int) -> bool:
    """Return whether a process of the fork server has the state with which this run or study began."""
    server = fork_server(threads)
    return server is not None and server.is_fresh


def spawn(
    main: str,
    connection: socket.socket,
    output: IO[bytes] | None = None,
    server: ForkServer | None = None,
    variables: Mapping[str, str] | None = None,
) -> Process:
    """Start a process that calls `main`, given as "module:function", with the socket's file descriptor.

    It is a fork of the `server`, or else a new Python. `variables` are added to its environment.
    """
    path = [place or str(Path.cwd()) for place in sys.path]
    environment = {**os.environ, **(variables or {})}
    if server is not None:
        outputs = (1, 2) if output is None else (output.fileno(), output.fileno())
        with suppress(EOFError, ConnectionError):  # it has died, or cannot fork
            return server.start(_Request(main, environment, Path.cwd(), path), connection.fileno(), outputs)
    module, _, function = main.partition(":")
    return subprocess.Popen(
        [sys.executable, "-P", "-c", f"from {module} import {function}; {function}({connection.fileno()})"],
        pass_fds=[connection.fileno()],
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=output,
        start_new_session=True,
        env={**environment, "PYTHONPATH": os.pathsep.join(path)},
    )
