"""Handles signals, and completes the folder of a run whose process was killed.

Ray ends every process of a cluster, the run included, when the cluster's head or the Ray of this machine is lost; Linux
does when memory runs out. Neither leaves time to complete the run folder. A command therefore executes its run in a
child process, and the small parent completes the folder of a child that was ended so (`run_guarded`).
"""

import atexit
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from time import monotonic
from types import FrameType
from typing import TYPE_CHECKING

from fedgen.files.shared.outages import without_pauses_when
from fedgen.machine.linux import end_with_parent, wait_for_child, wait_for_signal
from fedgen.server.pools.forks import can_fork, forget_parents_processes

if TYPE_CHECKING:
    from fedgen.server.pools.pool import Interrupt

SAME_S = 1.0
"""Signals within this time are one request: `timeout` and Slurm send one to every process, and `guard` forwards it."""

_asked_at = -SAME_S
"""The time of the last stop request. A short run has ended before the forwarded signal arrives."""


@contextmanager
def ending_at_once() -> Iterator[None]:
    """Make SIGTERM raise KeyboardInterrupt like Ctrl-C, while no file needs to be completed yet."""
    with _handling(_interrupt, signal.SIGTERM):
        yield


def end_at_once() -> None:
    """Make SIGINT and SIGTERM raise KeyboardInterrupt in a command's process, until `ignore_signals`."""
    _install(_interrupt)


def _install(handler: Callable[[int, FrameType | None], None] | signal.Handlers) -> None:
    if _in_main_thread():
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, handler)


def _interrupt(number: int, frame: FrameType | None) -> None:
    if monotonic() - _asked_at >= SAME_S:
        raise KeyboardInterrupt


@contextmanager
def stop_on_signal(interrupt: Interrupt, say: Callable[[str], None]) -> Iterator[None]:
    """SIGINT and SIGTERM request a clean stop and call `say`; a later signal ends the process at once."""

    def request(number: int, frame: FrameType | None) -> None:
        global _asked_at
        if interrupt.requested:
            return _interrupt(number, frame)
        interrupt.requested = True
        _asked_at = monotonic()
        _call_off_abort()
        say("stopping: the unfinished round is dropped; Ctrl-C again ends at once")

    with _handling(request, signal.SIGINT, signal.SIGTERM), without_pauses_when(lambda: interrupt.requested):
        interrupt.listen = lambda: _install(request)
        yield


def ignore_signals() -> None:
    """Ignore signals in a process that is about to exit, so that they do not change its exit code."""
    _install(signal.SIG_IGN)


def _call_off_abort() -> None:
    """Cancel the abort in 3 s that Ray's native handler of SIGTERM may have scheduled; keep other alarms."""
    left_s = signal.alarm(0)
    if left_s > 3:
        signal.alarm(left_s)


def _in_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


@contextmanager
def _handling(handler: Callable[[int, FrameType | None], None], *numbers: signal.Signals) -> Iterator[None]:
    """Install a handler; in a thread other than the main one do nothing, as Python does not allow it."""
    if not _in_main_thread():
        yield
        return
    before = {number: signal.signal(number, handler) for number in numbers}
    try:
        yield
    finally:
        for number, old in before.items():
            signal.signal(number, signal.SIG_DFL if old is None else old)  # None: not set by Python


STOPPING = (signal.SIGINT, signal.SIGTERM)

SETTLE_S = 0.2
"""Time in which a child may end by a signal that was sent to both; see `SAME_S`."""

_parent: int | None = None
"""A child's pipe to its parent. It carries the run folder, then a zero byte when the command has ended itself."""

_code: int | None = None
"""The exit code of a command that has ended."""


@dataclass(frozen=True)
class LostRun:
    """A run whose process was ended by something else. `process` is the id that it had."""

    folder: Path
    reason: str
    process: int


def run_guarded() -> LostRun | None:
    """Fork if possible, and return None in the child. The parent exits with it, unless its run was lost."""
    global _parent
    if not can_fork(threads=1):
        return None
    reading, writing = os.pipe()
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD, *STOPPING})
    parent = os.getpid()
    child = os.fork()
    if child == 0:
        os.close(reading)
        _parent = writing
        _end_with(parent)
        forget_parents_processes()
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        return None
    code = _exit_code(child)
    os.write(writing, b"\0")  # there is something to read, whatever the child has written
    folder, *ends = os.read(reading, 2**16).split(b"\0")
    signal.pthread_sigmask(signal.SIG_SETMASK, before)
    if folder and len(ends) == 1:
        return LostRun(Path(os.fsdecode(folder)), _reason(code), child)
    sys.exit(code if code >= 0 else 128 - code)


def begin(folder: Path) -> None:
    """Report to the parent process, if there is one, which run this process executes."""
    if _parent is not None:
        os.write(_parent, os.fsencode(folder))


def leave_at_once() -> None:
    """Exit right after the command and its atexit handlers, which saves Python's half second of freeing memory."""
    atexit.register(_leave)  # what is registered later, such as Ray's, is called before it


def _leave() -> None:
    if _code is not None:
        sys.stderr.flush()
        os._exit(_code)


def end(code: int | None = None) -> None:
    """The last call of a command: from now on nothing changes its exit code, and its parent has nothing to complete."""
    global _code
    _code = code
    ignore_signals()
    try:
        sys.stdout.flush()  # Python would change the exit code if its own flush failed
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    if _parent is not None:
        os.write(_parent, b"\0")


def _end_with(parent: int) -> None:
    """Let Linux kill this process with its parent."""
    end_with_parent()
    if os.getppid() != parent:
        os._exit(1)


def _exit_code(child: int) -> int:
    """Wait for the child, and forward signals that only this process received."""
    while True:
        number, sent_by_terminal = wait_for_signal({signal.SIGCHLD, *STOPPING})
        must_forward = number in STOPPING and not sent_by_terminal  # a terminal signals both processes
        if must_forward:
            wait_for_child(SETTLE_S)
        ended, status = os.waitpid(child, os.WNOHANG)
        if ended:
            return os.waitstatus_to_exitcode(status)
        if must_forward:
            os.kill(child, number)


def _reason(code: int) -> str:
    if code >= 0:
        return "Ray ended the run's process, as it does when the head of the cluster or the Ray of this machine is lost"
    name = signal.Signals(-code).name
    return f"the run's process was ended by {name}" + (", perhaps as memory ran out" if name == "SIGKILL" else "")
