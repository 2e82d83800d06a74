"""Finds the variables that the script has changed, by importing the modules once more in a new process.

A variable that has the same value there, and another on a worker, depends on the machine, as `DEVICE` often does.
"""

from __future__ import annotations

import os
import signal
import socket
from contextlib import suppress
from dataclasses import replace
from multiprocessing.connection import Connection
from time import monotonic

from fedgen.clients.project.snapshot import ProjectSnapshot
from fedgen.clients.project.variables import hash_value
from fedgen.machine.linux import end_with_parent
from fedgen.server.pools.fork_server import spawn
from fedgen.server.pools.pool import Interrupt

POLL_S, TIMEOUT_S = 0.25, 300.0


def with_baseline(snapshot: ProjectSnapshot, interrupt: Interrupt) -> ProjectSnapshot:
    """Return the snapshot with `Variable.is_changed`. If the import fails or hangs, all count as changed."""
    if snapshot.has_baseline or not snapshot.variables:
        return snapshot
    addresses = [replace(each, pickled=None) for each in snapshot.variables]
    request = replace(snapshot, is_remote=False, variables=addresses, inputs={}, main=b"", objects={})
    digests = _ask_new_process(request, interrupt) or [""] * len(addresses)
    variables = [
        replace(variable, is_changed=not digest or digest != variable.digest)
        for variable, digest in zip(snapshot.variables, digests, strict=True)
    ]
    return replace(snapshot, variables=variables, has_baseline=True)


def _ask_new_process(request: ProjectSnapshot, interrupt: Interrupt) -> list[str]:
    ours, theirs = socket.socketpair()
    with theirs, open(os.devnull, "wb") as silence:
        process = spawn(f"{__name__}:report_hashes", theirs, silence)
    try:
        with Connection(ours.detach()) as connection, suppress(EOFError, OSError):
            connection.send(request)
            deadline = monotonic() + TIMEOUT_S
            while monotonic() < deadline:
                if connection.poll(POLL_S):
                    return list(connection.recv())
                interrupt.check()
        return []
    finally:
        with suppress(ProcessLookupError):
            process.send_signal(signal.SIGKILL)  # before the exit handlers of the user's modules run
        process.wait()


def report_hashes(descriptor: int) -> None:
    """In the new process, import the modules of a snapshot, and send the hashes of its variables."""
    end_with_parent()
    with Connection(descriptor) as connection:
        snapshot: ProjectSnapshot = connection.recv()
        snapshot.install_files()
        snapshot.import_modules(snapshot.used)
        connection.send([hash_value(variable.local_value()) for variable in snapshot.variables])
        connection.poll(None)
