"""Stores the tracebacks of a run in its folder, and shows the user's frames."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from fedgen.custom.tracebacks import Trace, trace_of
from fedgen.server.store.file_names import TRACEBACKS


class Tracebacks:
    """Reports each traceback once, however many clients and rounds raise it."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / TRACEBACKS
        self._origins: set[str] = set()

    def add(self, trace: Trace | None, show: bool = True) -> None:
        if trace is None or trace.origin in self._origins:
            return
        self._origins.add(trace.origin)
        stored = ""
        with suppress(OSError):  # a full disk must not hide the error
            with self._path.open("a", encoding="utf-8", errors="replace") as file:
                print(trace.full, file=file)
            stored = f"Full traceback: {self._path}\n"
        if show and trace.user:
            print(trace.user + stored, end="", file=sys.stderr, flush=True)

    @contextmanager
    def storing(self) -> Iterator[None]:
        """Store the traceback of custom code that fails outside the rounds."""
        try:
            yield
        except Exception as error:
            self.add(trace_of(error), show=False)
            raise
