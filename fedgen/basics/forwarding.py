"""Forwards members of a wrapper to the component inside it."""

from collections.abc import Callable
from functools import wraps
from operator import attrgetter
from typing import Any


def forward_to_inner[T: type](*names: str) -> Callable[[T], T]:
    """Return a class decorator that redefines these inherited methods and properties as those of `self.inner`."""

    def decorate(wrapper: T) -> T:
        for name in names:
            setattr(wrapper, name, _forward(name, getattr(wrapper, name)))
        return wrapper

    return decorate


def _forward(name: str, inherited: Any) -> Any:
    of_inner = attrgetter(f"inner.{name}")
    if isinstance(inherited, property):
        return property(of_inner, doc=inherited.__doc__)
    return wraps(inherited)(lambda self, *args, **keywords: of_inner(self)(*args, **keywords))
