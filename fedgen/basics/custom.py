"""Tells custom code from fedgen's own."""

from __future__ import annotations


def is_custom(code: object) -> bool:
    """Return whether a class, a function or the class of an object is defined outside fedgen.

    >>> is_custom(is_custom), is_custom(print)
    (False, True)
    """
    return not (getattr(code, "__module__", None) or "").startswith("fedgen.")


def has_custom_hook(part: object, name: str) -> bool:
    """Return whether custom code implements this method of a component, or of one that it wraps."""
    inner = getattr(part, "inner", None)
    return is_custom(getattr(part, name)) or (hasattr(inner, name) and has_custom_hook(inner, name))
