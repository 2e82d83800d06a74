"""Kills workers on purpose (`--chaos`), to demonstrate fault tolerance."""

import os
import re
import signal
import threading
from contextlib import suppress

from fedgen.errors import SettingError
from fedgen.machine.linux import running_processes
from fedgen.tracking.observer import Observer, Plan
from fedgen.tracking.result import Result

COMPUTING = "ray::RayWorker.answer"
"""The name that Ray gives to a local process while it computes a block."""

POLL_S = 0.1


class Chaos(Observer):
    """Kills the oldest busy worker with SIGKILL every `every_s` seconds, but only if there are several.

    One must survive, because a block whose workers all die would count as the cause.
    """

    def __init__(self, every_s: float) -> None:
        self.every_s = every_s
        self._over = threading.Event()

    @classmethod
    def of(cls, text: str) -> Chaos:
        """Parse an option such as `kill-worker=2s`."""
        match = re.fullmatch(r"kill-worker=(\d*\.?\d+)s", text)
        if match is None or float(match[1]) == 0:
            raise SettingError(f"--chaos {text!r}: expected kill-worker= and seconds, such as kill-worker=2s")
        return cls(float(match[1]))

    def start(self, plan: Plan) -> None:
        threading.Thread(target=self._kill, name="fedgen-chaos", daemon=True).start()

    def end(self, result: Result) -> None:
        self._over.set()

    def _kill(self) -> None:
        pause = self.every_s
        while not self._over.wait(pause):
            computing = descendants(COMPUTING)
            several = len(computing) > 1
            pause = self.every_s if several else POLL_S
            if several:
                with suppress(ProcessLookupError):
                    os.kill(min(computing), signal.SIGKILL)


def descendants(name: str) -> list[int]:
    """Processes that this process has started, directly or not, and whose command line contains `name`."""
    processes = list(running_processes())
    parents = {process.pid: process.parent for process in processes}

    def ours(pid: int) -> bool:
        while pid and pid != os.getpid():
            pid = parents.get(pid, 0)
        return bool(pid)

    return [process.pid for process in processes if name in process.command and ours(process.pid)]
