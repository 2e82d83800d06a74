"""Records what a Ray worker prints and warns, so that the coordinator can show and store it."""

import io
import os
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True)
class Printed:
    """A text for `sys.stdout` or `sys.stderr`, which `stream` names."""

    stream: str
    text: str


@dataclass(frozen=True)
class Warned:
    text: str
    category: type[Warning]
    filename: str
    line: int


Output = list[Printed | Warned]


class OutputRecorder:
    """Collects the output of this process. While it is `muted`, it keeps only warnings."""

    def __init__(self) -> None:
        self.output: Output = []
        self.muted = False
        self.process = os.getpid()
        self._streams = _Stream(self, "stdout"), _Stream(self, "stderr")  # a logger may keep them between commands

    @contextmanager
    def recording(self, muted: bool = False) -> Iterator[None]:
        self.muted = muted
        self.process = os.getpid()
        before, warnings.showwarning = warnings.showwarning, self._record_warning
        try:
            with redirect_stdout(self._streams[0]), redirect_stderr(self._streams[1]):
                yield
        finally:
            warnings.showwarning = before

    def take_output(self) -> Output:
        """Return what was recorded since the last call."""
        output, self.output = self.output, []
        return output

    @contextmanager
    def unmuted(self) -> Iterator[None]:
        """Record the prints of work that no other rank does."""
        before, self.muted = self.muted, False
        try:
            yield
        finally:
            self.muted = before

    def _record_warning(
        self,
        message: Warning | str,
        category: type[Warning],
        filename: str,
        lineno: int,
        file: object = None,
        line: str | None = None,
    ) -> None:
        built_in = next(kind for kind in category.__mro__ if kind.__module__ == "builtins")  # which can be pickled
        self.output.append(Warned(str(message), built_in, filename, lineno))


class _Stream(io.TextIOBase):
    encoding = "utf-8"

    def __init__(self, recorder: OutputRecorder, stream: str) -> None:
        self._recorder, self._stream = recorder, stream
        self.buffer = _Bytes(self)

    def write(self, text: str) -> int:
        if self._recorder.process != os.getpid():  # a fork, such as a reader, whose record nobody would take
            os.write(self.fileno(), text.encode(errors="replace"))
        elif not self._recorder.muted:
            self._recorder.output.append(Printed(self._stream, text))
        return len(text)

    def fileno(self) -> int:
        """Return the descriptor of the worker's log, for code that passes the stream to another program."""
        return 1 if self._stream == "stdout" else 2


class _Bytes(io.RawIOBase):
    def __init__(self, stream: _Stream) -> None:
        self._stream = stream

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        self._stream.write(bytes(data).decode(errors="replace"))
        return len(data)


RECORDER = OutputRecorder()

Listener = Callable[[str], None]

_LISTENERS = ContextVar[tuple[Listener, ...]]("output_listeners", default=())
_STDOUT_IS_RESERVED = ContextVar("stdout_is_reserved", default=False)


@contextmanager
def copying_output(listener: Listener) -> Iterator[None]:
    """Also give the listener the text that is shown in the block."""
    with _LISTENERS.set((*_LISTENERS.get(), listener)):
        yield


@contextmanager
def reserving_stdout(is_reserved: bool) -> Iterator[None]:
    """Show all output on stderr in the block if stdout `is_reserved`, as for `--json`."""
    with _STDOUT_IS_RESERVED.set(is_reserved):
        yield


def append_output(path: Path, text: str) -> None:
    """Add a text to a log. A full disk is left for the run's own files to report."""
    with suppress(OSError), path.open("a", encoding="utf-8", errors="replace") as file:
        file.write(text)


def show_output(output: Iterable[Printed | Warned], shown: set[Warned]) -> None:
    """Repeat the workers' output in this process, except for the warnings that were `shown` already."""
    texts = []
    for entry in output:
        if isinstance(entry, Printed):
            texts.append(entry.text)
            _print(entry)
        elif entry not in shown:
            shown.add(entry)
            warning = entry.text, entry.category, entry.filename, entry.line
            try:
                warnings.warn_explicit(*warning)
            except Warning:  # a filter makes it an error, but the workers have completed the command
                warnings.showwarning(*warning)
            texts.append(warnings.formatwarning(*warning))
    if texts:
        with suppress(OSError):
            sys.stdout.flush()
        for listener in _LISTENERS.get():
            listener("".join(texts))


def _print(entry: Printed) -> None:
    stream = sys.stderr if entry.stream == "stderr" or _STDOUT_IS_RESERVED.get() else sys.stdout
    with suppress(OSError, UnicodeError):  # a terminal that is gone or lacks a character does not end the run
        stream.write(entry.text)
