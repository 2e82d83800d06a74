"""Sets a context variable for the duration of a block.

Such a variable carries a fact past code that cannot take it as an argument, such as the user's functions, a library or
a data set's `load`. Examples are debug mode, the device of an encoder, and the active seed. A fork inherits them, but a
new thread or a Ray worker does not, so a task sets those that it needs.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar


@contextmanager
def set_within[T](variable: ContextVar[T], value: T) -> Iterator[None]:
    """Give a variable this value in the block, and restore the earlier one however the block ends.

    >>> depth = ContextVar("depth", default=0)
    >>> with set_within(depth, 1):
    ...     depth.get()
    1
    >>> depth.get()
    0
    """
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)
