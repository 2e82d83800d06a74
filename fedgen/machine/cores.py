"""Runs long computations on all cores, through a map function that the calling program supplies."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Protocol


class ParallelMap(Protocol):
    """A parallel, ordered map with the arguments of `on_all_cores`."""

    def __call__(self, work: Callable[[Any], Any], items: Sequence[Any], long: bool) -> Iterator[Any]: ...


_SPREADS: list[ParallelMap] = []


@contextmanager
def cores_used_by(spread: ParallelMap) -> Iterator[None]:
    """Make `on_all_cores` use this map inside the block."""
    _SPREADS.append(spread)
    try:
        yield
    finally:
        _SPREADS.pop()


def on_all_cores[Item, Result](
    work: Callable[[Item], Result], items: Sequence[Item], long: bool = False
) -> Iterator[Result]:
    """Map a pure function over items in order. `long` items take a second or more, so the first is not timed.

    >>> [*on_all_cores(abs, [-1, 2])]
    [1, 2]
    """
    return _SPREADS[-1](work, items, long) if _SPREADS else map(work, items)
