"""Runs a part of the server's work in one process, even if several processes run copies of the server."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from torch import Tensor

Collect = Callable[[], Tensor]
"""Returns all updates [n, d] in this process, as `Rows.collect` does."""

RunOnce = Callable[[Callable[[Collect], Any], Collect], Any]

_RUN_ONCE: ContextVar[RunOnce | None] = ContextVar("run_once", default=None)


def run_once[Result](work: Callable[[Collect], Result], collect: Collect) -> Result:
    """Return work(collect). Of several copies of the server, only one calls it and receives the updates.

    The others get its result or exception, which must be picklable, but none of its side effects. The work need not be
    deterministic. It may reach remote data only through its argument.

    >>> import torch
    >>> run_once(lambda collect: collect().sum(0), lambda: torch.ones(3, 2))
    tensor([3., 3.])
    """
    implementation = _RUN_ONCE.get()
    result: Result = work(collect) if implementation is None else implementation(work, collect)
    return result


@contextmanager
def running_once_by(implementation: RunOnce | None) -> Iterator[None]:
    """Let the copies of the server implement `run_once`. None is for code that only this process runs."""
    with _RUN_ONCE.set(implementation):
        yield
