"""The day on which tables are read, which decides the century of two-digit years."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import date

_DAY = ContextVar("reading_day", default="")


def reading_day() -> date:
    """Return the day of `reading_on`, or else today."""
    day = _DAY.get()
    return date.fromisoformat(day) if day else date.today()


@contextmanager
def reading_on(day: str) -> Iterator[None]:
    """Read tables as on a day such as "2026-12-31". An empty text changes nothing."""
    with _DAY.set(day or _DAY.get()):
        yield
