"""Warns of runs that overlap in threads of one process, as they share the global random generators."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from threading import Event, get_ident

from fedgen.basics.notes import Topic, WarningNote

_OVERLAPS: dict[int, Event] = {}
"""For each thread with a run, an event that is set once another thread has had one at the same time."""

if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_OVERLAPS.clear)


@contextmanager
def watching_threads() -> Iterator[None]:
    """Record that this thread has a run."""
    _OVERLAPS.setdefault(get_ident(), Event())
    if len(overlaps := list(_OVERLAPS.values())) > 1:
        for overlap in overlaps:
            overlap.set()
    try:
        yield
    finally:
        _OVERLAPS.pop(get_ident(), None)


def thread_warnings() -> Iterator[WarningNote]:
    if _OVERLAPS.get(get_ident(), Event()).is_set():
        yield Topic.NOT_REPEATABLE.warning(
            "another run was active in a thread of this process, and threads share the global random generators, so "
            "the result may differ from that of a run alone; give each run its own process, as fedgen.sweep does"
        )
