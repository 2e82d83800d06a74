"""Runs custom code without effects: it writes no file, opens no connection, logs nothing, and changes no variable.

The code runs in a fork that is then discarded. Where a fork could not compute, as after the use of a GPU, it runs in
this process, whose variables are then restored. What it prints there is shown, as a new log handler would keep a
redirected stream.
"""

import fcntl
import os
import pickle
import signal
import stat
import tempfile
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from threading import get_ident
from time import monotonic
from typing import Any, cast

from fedgen.basics.used_settings import forget_used, mark_used, used_settings
from fedgen.clients.project import auditing
from fedgen.custom.analysis.reachable_code import Reach
from fedgen.custom.origin import is_user_code
from fedgen.custom.tracebacks import sendable
from fedgen.machine.linux import cpu_time_s, forbid_writing
from fedgen.server.pools.forks import detach_descriptors, fork, why_no_fork
from fedgen.server.pools.pool import Interrupt
from fedgen.server.pools.verification.user_state import find_irreversible, is_shared_memory, restoring, without_logging

POLL_S = 0.25

CONNECTS = "open a connection"

IDLE_S = 5.0
"""A fork that uses no CPU time for so long is given up. It may wait for a thread that it has not inherited."""


class GivenUp(BaseException):
    """The code cannot be tried without effects, for the reason in the argument. It passes `except Exception`."""


def run_isolated[Result](work: Callable[[], Result], reach: Reach, timeout_s: float, interrupt: Interrupt) -> Result:
    """Return the result of `work`, or raise its exception or `GivenUp`. `reach` is what it may change."""
    if any(map(is_shared_memory, reach.objects)):
        raise GivenUp("your code may write to shared memory or a memory-mapped file")
    tempfile.gettempdir()  # its first call writes a file
    if why_no_fork(threads=1, may_hang=True):
        return _run_and_restore(work, reach)
    receiving, sending = Pipe(duplex=False)
    with receiving:
        with sending:
            child = fork(partial(_serve, work, sending))
        try:
            answer = _receive(receiving, child.pid, timeout_s, interrupt)
        finally:
            child.send_signal(signal.SIGKILL)
            child.wait()
    if isinstance(answer, BaseException):
        raise answer
    return cast(Result, answer)


def _serve(work: Callable[[], object], connection: Connection) -> None:
    def is_kept(descriptor: int, mode: int) -> bool:
        is_read_only = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY
        return descriptor == connection.fileno() or (is_read_only and stat.S_ISREG(mode))

    detach_descriptors(keep=is_kept)  # open logs and the terminal now discard what they get
    forbid_writing(except_in=auditing.cache_folders())  # this also stops C code, which no audit hook sees
    try:
        with _without_effects():
            answer = work()
    except GivenUp as reason:
        answer = reason
    except Exception as error:
        answer = sendable(error)
    connection.send_bytes(pickle.dumps(answer))
    os._exit(0)  # before the exit handlers of the custom code


def _receive(connection: Connection, pid: int, timeout_s: float, interrupt: Interrupt) -> object:
    began = worked_at = monotonic()
    worked_s = 0.0
    while not connection.poll(POLL_S):
        interrupt.check()
        now = monotonic()
        if cpu_time_s(pid) > worked_s:
            worked_s, worked_at = cpu_time_s(pid), now
        if now - began > timeout_s or now - worked_at > IDLE_S:
            raise GivenUp("the trial took too long")
    try:
        return pickle.loads(connection.recv_bytes())
    except EOFError:
        raise GivenUp("the trial's process ended") from None


def _run_and_restore[Result](work: Callable[[], Result], reach: Reach) -> Result:
    if irreversible := find_irreversible(reach.objects):
        raise GivenUp(f"your code uses {irreversible}, whose state cannot be restored")
    if reach.unimported:
        raise GivenUp(f"your code may import {min(reach.unimported)}, which cannot be undone")
    used = used_settings()
    try:
        with without_logging(), restoring(reach.objects), _without_effects():
            return work()
    finally:
        forget_used()
        mark_used(*used)


@contextmanager
def _without_effects() -> Iterator[None]:
    """Raise `GivenUp` before this thread writes a file or opens a connection."""
    thread = get_ident()

    def check_event(event: str, arguments: Sequence[Any]) -> None:
        if get_ident() == thread and (effect := _effect_of(event, arguments)):
            imported = auditing.file_being_imported()
            if not imported or is_user_code(imported):  # a library may prepare itself
                raise GivenUp(f"{auditing.current_user_line()} would {effect}")

    def check_save(name: str, save: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        check_event("open", (auditing.saved_path(name, arguments, keywords), "w", os.O_WRONLY))
        return save(*arguments, **keywords)

    with ExitStack() as stack, warnings.catch_warnings(action="ignore"):
        for name in auditing.SAVERS:
            stack.enter_context(auditing.intercepting(name, partial(check_save, name)))
        with auditing.auditing(check_event):
            yield


def _effect_of(event: str, arguments: Sequence[Any]) -> str:
    """Describe the effect of an audit event, or return "" if it has none that matters."""
    if event in auditing.CONNECTIONS:
        return CONNECTS
    if event != "open" and event not in auditing.FILE_CHANGES:
        return f"call {event}"
    if event == "open" and not arguments[2] & (os.O_WRONLY | os.O_RDWR | os.O_CREAT):
        return ""
    path = auditing.real_path(arguments[0])
    if path is None or path == Path(os.devnull) or auditing.is_cache(path):
        return ""
    return "" if event == "os.mkdir" and path.is_dir() else "write a file"
