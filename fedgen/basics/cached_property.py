"""Cached properties without a lock.

In Python 3.11 only, `functools.cached_property` takes a lock, which can deadlock with that of torch's generator.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")


class lazy_property(Generic[T]):  # noqa: N801
    """A property that is cached on first access. Two racing threads may both compute it."""

    def __init__(self, function: Callable[..., T]) -> None:
        self.function = function
        self.__doc__ = function.__doc__

    def __get__(self, instance: object, owner: type | None = None) -> T:
        if instance is None:  # of the class, as with a property
            return self  # type: ignore[return-value]
        value = self.function(instance)
        vars(instance)[self.function.__name__] = value
        return value
