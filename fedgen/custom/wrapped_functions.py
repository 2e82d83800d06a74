"""Looks through the wrappers of a callable, for the attributes and arguments that the user has given it."""

from collections.abc import Iterator
from functools import partial
from typing import Any


def unwrap_chain(function: Any) -> Iterator[Any]:
    """Yield a callable, and then what it wraps: through partials, bound methods and `functools.wraps`."""
    while function is not None:
        yield function
        inner = getattr(function, "__wrapped__", getattr(function, "__self__", None))
        function = function.func if isinstance(function, partial) else inner


def declared_by(function: Any, attribute: str, default: Any) -> Any:
    """Return an attribute of a callable, or else of the nearest callable that it wraps."""
    for layer in unwrap_chain(function):
        if hasattr(layer, attribute):
            return getattr(layer, attribute)
    return default


def fixed_keywords(function: Any) -> dict[str, object]:
    """Return the keyword arguments that `functools.partial` has bound."""
    partials = [each for each in unwrap_chain(function) if isinstance(each, partial)]
    return {name: value for each in reversed(partials) for name, value in each.keywords.items()}
