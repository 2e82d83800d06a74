"""Functions that build a module, as models and encoders."""

import inspect
from functools import cache
from pathlib import Path
from typing import Any

from fedgen.basics.annotations import signature_of
from fedgen.custom.origin import is_function


@cache
def factory_of(maker: Any) -> Any:
    """Wrap a function that builds a module, so that the registry can treat it as a class. Return others unchanged.

    The function's arguments are the model's parameters. Arguments whose default an experiment file cannot hold, such as
    a layer class, keep that default. A function with `**kwargs` accepts any further parameter.
    """
    if not is_function(maker):
        return maker
    arguments = signature_of(maker).parameters.values()

    class Factory:
        accepts_any_parameter = any(argument.kind is argument.VAR_KEYWORD for argument in arguments)
        __signature__ = inspect.Signature([argument for argument in arguments if _is_storable(argument.default)])
        __doc__ = maker.__doc__

        def __new__(cls, **parameters: object) -> Any:
            return maker(**parameters)

    Factory.__name__ = maker.__name__
    return Factory


def _is_storable(default: object) -> bool:
    if isinstance(default, tuple | list):
        return all(map(_is_storable, default))
    return default is inspect.Parameter.empty or isinstance(default, str | int | float | Path | None)
