"""Progress reports before a run, such as how much of a long file has been read."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

Listener = Callable[[str], None]
"""Receives a progress report such as "reading visits.csv: 420,000 rows"."""

EVERY = 1 << 14
"""The number of rows between two progress reports."""

_LISTENERS: list[Listener] = []

samples_read = 0
"""The number of samples that this process has read, which shows that it is not stuck."""


def count_sample() -> None:
    global samples_read
    samples_read += 1


failed_reads = 0
"""The number of times that a user's data set has raised an error in this process."""


@contextmanager
def counting_failure() -> Iterator[None]:
    """Count an error of the block in `failed_reads`."""
    global failed_reads
    try:
        yield
    except Exception:
        failed_reads += 1
        raise


@contextmanager
def reporting_to(*listeners: Listener) -> Iterator[None]:
    """Send the progress reports of the `with` block to these listeners."""
    before = [*_LISTENERS]
    _LISTENERS.extend(listeners)
    try:
        yield
    finally:
        _LISTENERS[:] = before


def report_reading(name: str, how_far: str) -> None:
    say(f"reading {name}: {how_far}")


def say(what: str) -> None:
    """Report an activity before a run, in words."""
    for listener in _LISTENERS:
        listener(what)
