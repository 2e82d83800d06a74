"""Shows warnings on stderr through the logger "fedgen", which `python -W error` does not turn into exceptions."""

import logging
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress

from fedgen.basics.notes import WarningNote, reworded, send_to_logger
from fedgen.server.formatting import printable
from fedgen.server.screen.view_base import say

LOGGER = logging.getLogger("fedgen")

_LISTENERS: list[Callable[[WarningNote], None]] = []


class StderrHandler(logging.Handler):
    """Prints to the current stderr, unless the program has its own handler for the console."""

    def emit(self, record: logging.LogRecord) -> None:
        handlers = LOGGER.handlers + (logging.root.handlers if LOGGER.propagate else [])
        streams = [getattr(handler, "stream", None) for handler in handlers if handler.level <= record.levelno]
        if sys.stderr not in streams and sys.stdout not in streams:
            with suppress(OSError, ValueError):  # a closed stream must not end a run
                say(sys.stderr, f"{record.levelname.lower()}: {record.getMessage()}")


LOGGER.addHandler(StderrHandler(logging.WARNING))


def log_warning(warning: WarningNote) -> None:
    if _LISTENERS:
        _LISTENERS[-1](warning)
    else:
        send_to_logger(reworded(warning, printable(warning)))


@contextmanager
def sending_warnings_to(listener: Callable[[WarningNote], None]) -> Iterator[None]:
    """Pass the warnings of the block to `listener` instead of the logger."""
    _LISTENERS.append(listener)
    try:
        yield
    finally:
        _LISTENERS.pop()


def print_notes(notes: Iterable[str]) -> None:
    """Show the notes of a command on stderr, each by its level."""
    for note in notes:
        if isinstance(note, WarningNote):
            log_warning(note)
        elif note:
            say(sys.stderr, f"note: {note}")
