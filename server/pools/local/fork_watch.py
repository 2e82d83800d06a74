"""Tells a fork that is broken from one that is slow.

A fork has none of its parent's threads, and any library may have started some. Silence proves nothing, so a fork counts
as broken only if it is deadlocked, or if another fork fails at work that this process then does.
"""

import os
import signal
from collections.abc import Callable
from math import inf
from time import monotonic, sleep

from fedgen.custom.bugs import raise_if_bug
from fedgen.machine.linux import available_bytes, cpu_time_s, lock_waits, resident_bytes
from fedgen.server.pools.forks import can_fork, fork
from fedgen.server.pools.pool import Interrupt

SUSPECT_S = 5.0
"""The time without work after which a fork is examined."""

IDLE_SHARE = 0.1
"""The largest fraction of a core that a process uses while it only polls."""

HEAD_START_S, SLOWDOWN = 8.0, 4
"""A trial fork may take this long, plus this multiple of the time that its parent needs."""

LOOK_S, POLL_S = 1.0, 0.02


class ForkWatch:
    """Observes a fork that owes an answer. `listeners` of its threads only wait for messages of this process."""

    def __init__(self, pid: int, listeners: int = 0) -> None:
        self._pid = pid
        self._listeners = listeners
        self._cpu_s = 0.0
        self._waits: dict[int, int | None] = {}
        self.restart()

    def restart(self) -> None:
        """Begin to count anew, as the fork has got work or has answered."""
        self._since = monotonic()
        self._looked_at = self._since
        self._idle_since = self._since
        self._unchanged_since = self._since

    def look(self) -> None:
        """Read the state of the fork, at most once in LOOK_S."""
        now = monotonic()
        if now - self._looked_at < LOOK_S:
            return
        cpu_s = cpu_time_s(self._pid)
        waits = lock_waits(self._pid)
        if cpu_s - self._cpu_s > IDLE_SHARE * (now - self._looked_at):
            self._idle_since = now
        if waits != self._waits:
            self._unchanged_since = now
        self._looked_at = now
        self._cpu_s = cpu_s
        self._waits = waits

    @property
    def silent_s(self) -> float:
        return self._looked_at - self._since

    @property
    def is_idle(self) -> bool:
        return self._looked_at - self._idle_since > SUSPECT_S

    @property
    def is_suspect(self) -> bool:
        """Whether it has been idle for longer than a deadlock takes to show."""
        return self.is_idle and self.silent_s > 2 * SUSPECT_S

    @property
    def is_overdue(self) -> bool:
        """Whether it has been silent for so long that even a busy fork may only be spinning."""
        return self.silent_s > 3 * SUSPECT_S

    @property
    def is_deadlocked(self) -> bool:
        """Whether all threads wait for each other. One that sleeps, or waits for input or for a process, does not."""
        others = sum(switches is None for switches in self._waits.values())
        is_locked = self._waits.get(self._pid) is not None and others <= self._listeners
        return is_locked and self.is_idle and self._looked_at - self._unchanged_since > SUSPECT_S


def fails_only_in_fork(work: Callable[[], object], interrupt: Interrupt) -> bool:
    """Return whether a new fork hangs, raises or dies at work that this process completes."""
    has_memory = (available_bytes() or inf) > 2 * resident_bytes()  # for the work of both
    if not has_memory or not can_fork(threads=1):
        return False
    try:
        trial = fork(lambda: os._exit(0 if _succeeds(work) else 1))
    except OSError:
        return False
    try:
        if _ends_well(trial.pid, HEAD_START_S, interrupt):
            return False
        began = monotonic()
        return _succeeds(work) and not _ends_well(trial.pid, SLOWDOWN * (monotonic() - began), interrupt)
    finally:
        trial.send_signal(signal.SIGKILL)
        trial.wait()


def _succeeds(work: Callable[[], object]) -> bool:
    try:
        work()
    except Exception:
        raise_if_bug()
        return False
    return True


def _ends_well(pid: int, timeout_s: float, interrupt: Interrupt) -> bool:
    """Wait for a child without reaping it, and return whether it has ended with exit code 0."""
    deadline = monotonic() + timeout_s
    while (ended := os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)) is None:
        if monotonic() > deadline:
            return False
        interrupt.check()
        sleep(POLL_S)
    return ended.si_status == 0
