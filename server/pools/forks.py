"""Decides whether a fork of this process could compute, and starts processes by forking.

Where torch sees a GPU, a backward pass prevents forking, so workers come from a fork server that was started before. No
list of libraries with threads is complete, so every fork is watched, and a process whose forks have proved broken
spawns from then on.
"""

import atexit
import os
import signal
import sys
import threading
import traceback
import warnings
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from socket import socket
from typing import Protocol

from fedgen.basics.sample_loading import THREAD_NAME
from fedgen.machine.broken_forks import BROKEN_FORKS
from fedgen.machine.linux import (
    die_before_parent,
    end_with_parent,
    file_positions,
    is_linux,
    open_descriptors,
    reopen_files,
)

QUIET = ("fedgen", "rich", "ipykernel", "IPython", "threading", "flwr")
"""Packages whose threads a fork does not need: they compute nothing, and hold no lock that a worker needs."""

NATIVE = ("jax", "tensorflow", "xgboost", "lightgbm", "catboost")
"""Packages with native threads, without which a fork would hang. `fork_watch` notices others after some seconds."""


def can_fork(threads: int) -> bool:
    """Return whether a fork can compute. It inherits no other thread, and no driver that this process has started."""
    return not why_no_fork(threads)


def why_no_fork(threads: int, may_hang: bool = False) -> str:
    """Return why a fork could not compute with this many torch threads, or "" if it can.

    If the caller accepts that it `may_hang`, other Python threads are no reason.
    """
    torch = sys.modules.get("torch")
    others = [_package(each) for each in threading.enumerate() if each is not threading.current_thread()]
    if not is_linux():
        return "forking is safe only on Linux"
    if threads != 1:
        return f"training.threads = {threads}"
    if BROKEN_FORKS.symptom:
        return BROKEN_FORKS.symptom
    if torch is not None and torch.cuda.is_initialized():
        return "this process has used a GPU"
    if may_hang:
        others.clear()
    others += [package for package in NATIVE if package in sys.modules]
    unsafe = next((package for package in others if package not in QUIET), "")
    if unsafe:
        return f"{unsafe} has threads of its own"
    return "torch has started a GPU's driver or autograd's threads" if sees_gpu() and _is_fork_refused() else ""


def sees_gpu() -> bool:
    """Return whether torch is imported and sees a GPU. Unlike `is_available`, this does not start the driver."""
    return "torch" in sys.modules and bool(sys.modules["torch"].cuda.device_count())


_fork_was_refused = False


def _is_fork_refused() -> bool:
    """Return whether torch would refuse backward passes or CUDA calls in a fork, which only a fork can ask it."""
    global _fork_was_refused
    with suppress(OSError):  # then no other fork will start either
        _fork_was_refused = _fork_was_refused or fork(_try_torch).wait() != 0
    return _fork_was_refused


def _try_torch() -> None:
    torch = sys.modules["torch"]
    os.environ["CUDA_VISIBLE_DEVICES"] = ""  # the backward pass would start the driver, which takes long
    with suppress(RuntimeError), torch.inference_mode(False), torch.enable_grad():
        if not torch.cuda._is_in_bad_fork():
            torch.ones((), device="cpu", requires_grad=True).backward()
            os._exit(0)
    os._exit(1)


def _package(thread: threading.Thread) -> str:
    if thread.name == THREAD_NAME:
        return "fedgen"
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


def wait_and_describe_exit(process: Process) -> str:
    """Wait for a process, and describe its exit code or signal."""
    code = process.wait()
    if code >= 0:
        return f"exit code {code}"
    hints = {signal.SIGKILL: ", perhaps as memory ran out", signal.SIGXCPU: ", at the limit of CPU time (ulimit -t)"}
    return f"signal {signal.Signals(-code).name}{hints.get(signal.Signals(-code), '')}"


def fork(work: Callable[[], None], others: Iterable[socket] = ()) -> Process:
    """Run `work` in a fork that closes the sockets `others`, and ends with the work or with this process."""
    # The child would inherit buffered output, and print it a second time.
    sys.stdout.flush()
    sys.stderr.flush()
    parent, positions = os.getpid(), file_positions()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # about threads: see `can_fork`
        child = os.fork()
    if child:
        return Fork(child)

    # Only the child gets here. It never returns, but leaves through `os._exit`.
    code = 1
    try:
        # The inherited exit handlers would clean up what the parent still uses.
        atexit._clear()
        forget_parents_processes()
        end_with_parent()
        if os.getppid() != parent:  # the parent ended before that took effect
            os._exit(code)
        die_before_parent()  # the parent can replace a worker that is killed for lack of memory

        os.setsid()  # Ctrl-C reaches the first process alone, which ends the others
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)

        # A fork shares file positions and sockets with its parent, and inherits any redirection of Python's streams.
        reopen_files(positions)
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
        # `os._exit` neither calls the handlers that the work has registered nor flushes the streams.
        atexit._run_exitfuncs()
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


def forget_parents_processes() -> None:
    """Make `multiprocessing` in a new fork forget the parent's processes, for which only the parent can wait.

    The fork then starts a fork server of its own when it needs one, as for a DataLoader with workers.
    """
    if process := sys.modules.get("multiprocessing.process"):
        process._children.clear()
    if tracker := sys.modules.get("multiprocessing.resource_tracker"):
        tracker._resource_tracker._pid = None  # the first releases of Python 3.14 would wait for it at exit
    if forkserver := sys.modules.get("multiprocessing.forkserver"):
        server = forkserver._forkserver
        if server._forkserver_pid is not None:
            os.close(server._forkserver_alive_fd)
            server._forkserver_pid = server._forkserver_address = server._forkserver_alive_fd = None


def detach_descriptors(keep: Callable[[int, int], bool]) -> None:
    """Redirect inherited files to /dev/null, so that their other ends notice a close, unless keep(descriptor, mode)."""
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in open_descriptors():
        with suppress(OSError):  # the descriptor of the listing itself
            if descriptor != null and not keep(descriptor, os.fstat(descriptor).st_mode):
                os.dup2(null, descriptor)
