"""Checks what the methods of a custom component return."""

from fedgen.errors import FedgenError

CONTRACTS = "fedgen.contracts"
"""The package from which components import their result types."""


def check_return_type[T](value: object, kind: type[T], part: object, function: str) -> T:
    """Return the value, or raise a FedgenError that names the component and the function."""
    if not isinstance(value, kind):
        home = CONTRACTS if kind.__module__.startswith(CONTRACTS) else kind.__module__
        raise FedgenError(
            f"{type(part).__name__}.{function} must return {home}.{kind.__name__}; it returned "
            f"{type(value).__name__}".replace("builtins.", "")
        )
    return value
