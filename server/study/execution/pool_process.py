"""Starts a process for the runs of a study, and exchanges messages with it. `process_loop.py` is what it executes.

A process starts in the first of these ways that is possible:

1. As a *direct fork* of the study's process. It inherits all imports, and the user's current code and objects.
2. As a fork of the *fork server*, a copy of the study's process from before it used a GPU. It inherits the user's code
   as it was then. The server is *fresh* if that is still the current code.
3. *Spawned* as a new interpreter, which inherits nothing and imports the user's code again.
"""

import os
import signal
import socket
import sys
from collections.abc import Mapping
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from fedgen.custom.objects import leaving_objects_out
from fedgen.machine.device import environment_for_gpu
from fedgen.server.pools.forks import Process, can_fork, detach_descriptors, fork, wait_and_describe_exit
from fedgen.server.pools.local.fork_server import fork_server, has_fresh_server, spawn
from fedgen.server.pools.local.fork_watch import ForkWatch
from fedgen.server.pools.pool import Share
from fedgen.server.study.execution.messages import GivesWay, GpuPlan, Progress, RunMessage
from fedgen.server.study.execution.preloading import await_preloading
from fedgen.server.study.execution.process_loop import ProcessCall, RunJob, main


class PoolProcess:
    """The study's handle on one of its processes.

    Attributes:
        gpu: The number of the only GPU that it sees, or None for all.
        job: The run that it executes, if any.
        share: Its share of the machine's cores.
        has_loaded_data: Whether that run has loaded its data.
        is_fork: Whether it has started in way 1 or 2.
        is_direct_fork: Whether it has started in way 1.
        needs_verification: Whether it may see other custom code than the study, so that a trial must compare them.
        hang_watch: Notices if a forked process hangs; None for a spawned one.
    """

    def __init__(self, log: Path, threads: int, gpu: int | None, may_fork: bool = True) -> None:
        """Start the process with `start_process`. `may_fork=False` rules out only a direct fork."""
        self.gpu = gpu
        self.job: RunJob | None = None
        self.share = Share()
        self.has_loaded_data = False

        # Record in which of the three ways `start_process` is going to start it.
        await_preloading()  # a fork would inherit the lock of an import in the background
        self.is_direct_fork = may_fork and can_fork(threads)
        inherits_current_code = self.is_direct_fork or has_fresh_server(threads)
        self.needs_verification = not inherits_current_code
        self.is_fork = self.is_direct_fork or fork_server(threads) is not None

        ours, theirs = socket.socketpair()
        self.connection = Connection(ours.detach())
        environment = None if gpu is None else environment_for_gpu(gpu)
        with theirs:
            self.process = start_process(theirs, log, threads, environment, may_fork)
        # One thread of the process always waits for messages, which is no sign that it hangs.
        self.hang_watch = ForkWatch(self.process.pid, listeners=1) if self.is_fork else None

    def send(self, message: RunJob | ProcessCall | Share | None) -> None:
        """Send a run, a function to call, a new share of the cores, or None to let the process exit."""
        with suppress(OSError), leaving_objects_out():  # the process may have died, which `receive` notices
            self.connection.send(message)

    def receive(self) -> RunMessage | GpuPlan | GivesWay | None:
        """Return the next message, or None if the process has died."""
        try:
            message: RunMessage | GpuPlan | GivesWay = self.connection.recv()
        except EOFError, OSError:
            return None
        self.has_loaded_data = self.has_loaded_data or isinstance(message, Progress)
        if self.hang_watch is not None:
            self.hang_watch.restart()
        return message

    def receive_answer(self) -> Any:
        """Return the answer to a `ProcessCall`, or None if the process has died."""
        with suppress(EOFError, OSError):
            return self.connection.recv()
        return None

    def stop(self) -> None:
        """Ask the run to stop after a checkpoint."""
        self.process.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            self.process.send_signal(signal.SIGKILL)

    def await_exit(self) -> None:
        """Wait until a process that was asked to exit has released its workers, and end it."""
        while self.receive() is not None:
            pass
        self.end()

    def end(self) -> str:
        """Close the connection, which ends the process, and return its exit code or signal in words."""
        self.connection.close()
        return wait_and_describe_exit(self.process)


def start_process(
    connection: socket.socket,
    log: Path,
    threads: int,
    environment: Mapping[str, str] | None = None,
    may_fork: bool = True,
) -> Process:
    """Start a process that receives runs over the connection, prints to `log`, and uses `threads` torch threads.

    `environment` has further environment variables for it.
    """
    if may_fork and can_fork(threads):
        return fork(lambda: _serve(connection.fileno(), log, environment or {}))
    with log.open("ab") as output:
        return spawn(
            "fedgen.server.study.execution.process_loop:main", connection, output, fork_server(threads), environment
        )


def _serve(connection: int, log: Path, environment: Mapping[str, str]) -> None:
    """Run `main` in a fork, with its output redirected to the log."""
    os.environ.update(environment)
    output = os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666)
    detach_descriptors(keep=lambda descriptor, _: descriptor in (connection, output))
    for descriptor in (1, 2):  # stdout and stderr
        os.dup2(output, descriptor)
    sys.stdout = os.fdopen(1, "w", buffering=1, closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, closefd=False)
    main(connection)
