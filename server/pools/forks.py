"""Starts worker processes by forking this one, or by spawning new ones if a fork could not compute."""

from __future__ import annotations

import atexit
import os
import signal
import subprocess
import sys
import threading
import traceback
import warnings
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from socket import socket
from typing import IO, Protocol

from fedgen.machine.linux import die_before_parent, end_with_parent, is_linux

QUIET = ("fedgen", "rich", "ipykernel", "IPython", "threading", "flwr")
"""Packages whose threads a fork does not need: they compute nothing, and hold no lock that a worker needs."""

NATIVE = ("jax", "tensorflow", "xgboost", "lightgbm", "catboost")
"""Packages whose native threads Python cannot see, and without which a fork would hang."""


def can_fork(threads: int) -> bool:
    """Return whether a fork can compute. It inherits no other thread, and cannot use a GPU that this process used."""
    return not why_no_fork(threads)


def why_no_fork(threads: int) -> str:
    """Return why a fork could not compute with this many torch threads, or "" if it can."""
    torch = sys.modules.get("torch")
    others = [_package(each) for each in threading.enumerate() if each is not threading.current_thread()]
    if not is_linux():
        return "forking is safe only on Linux"
    if threads != 1:
        return f"training.threads = {threads}"
    if torch is not None and torch.cuda.is_initialized():
        return "this process has used a GPU"
    others += [package for package in NATIVE if package in sys.modules]
    unsafe = next((package for package in others if package not in QUIET), "")
    return f"{unsafe} has threads of its own" if unsafe else ""


def _package(thread: threading.Thread) -> str:
    target = getattr(thread, "_target", None) or thread
    return str(getattr(target, "__module__", type(target).__module__)).partition(".")[0]


class Process(Protocol):
    """A child process."""

    @property
    def pid(self) -> int: ...

    def send_signal(self, number: int, /) -> None: ...

    def wait(self) -> int:
        """Wait for its end, and return the exit code or minus the number of the signal."""
        ...


@dataclass(frozen=True)
class Fork:
    """A forked child process."""

    pid: int

    def send_signal(self, number: int, /) -> None:
        os.kill(self.pid, number)

    def wait(self) -> int:
        _, status = os.waitpid(self.pid, 0)
        return os.waitstatus_to_exitcode(status)


def how_ended(process: Process) -> str:
    """Wait for a process, and describe its exit code or signal."""
    code = process.wait()
    if code >= 0:
        return f"exit code {code}"
    hints = {signal.SIGKILL: ", perhaps as memory ran out", signal.SIGXCPU: ", at the limit of CPU time (ulimit -t)"}
    return f"signal {signal.Signals(-code).name}{hints.get(signal.Signals(-code), '')}"


def fork(work: Callable[[], None], others: Iterable[socket] = ()) -> Process:
    """Run `work` in a fork that closes the sockets `others`, and ends with the work or with this process."""
    sys.stdout.flush()
    sys.stderr.flush()
    parent = os.getpid()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # of Python 3.12 and later, for threads: see `can_fork`
        child = os.fork()
    if child:
        return Fork(child)
    code = 1
    try:
        atexit._clear()
        end_with_parent()
        if os.getppid() != parent:
            os._exit(code)
        die_before_parent()  # which can replace it
        os.setsid()  # Ctrl-C reaches the first process alone, which ends the others
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        for each in others:
            each.close()
        sys.stdout, sys.stderr = (os.fdopen(number, "w", buffering=1, closefd=False) for number in (1, 2))
        if "torch" in sys.modules:
            sys.modules["torch"].set_num_threads(1)
        work()
        code = 0
    except BaseException:  # nothing of what called this function may continue in the fork
        traceback.print_exc()
    finally:
        atexit._run_exitfuncs()
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


def spawn(main: str, connection: socket, output: IO[bytes] | None = None) -> Process:
    """Start a Python process that calls `main`, given as "module:function", with the socket's file descriptor."""
    module, _, function = main.partition(":")
    path = os.pathsep.join(place or str(Path.cwd()) for place in sys.path)
    return subprocess.Popen(
        [sys.executable, "-P", "-c", f"from {module} import {function}; {function}({connection.fileno()})"],
        pass_fds=[connection.fileno()],
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=output,
        start_new_session=True,
        env={**os.environ, "PYTHONPATH": path},
    )
