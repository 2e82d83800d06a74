"""Turns a user's class with `__call__` into a rule or an attack whose settings are the parameters of that class."""

from __future__ import annotations

import inspect
from functools import cache
from typing import Any

from torch import nn

from fedgen.custom.callables import Constructor, FunctionSetup


def adapt_class(component_class: type, member: Any, method: str) -> Any:
    """Make a component of a class that has `__call__` in place of `method`. Return anything else unchanged."""
    is_callable_class = inspect.isclass(member) and any("__call__" in vars(base) for base in member.__mro__)
    if is_callable_class and not hasattr(member, method):
        return _with_parameters_of(component_class, member)
    return member


@cache
def _with_parameters_of(component_class: type, user_class: type) -> type:
    """Return a subclass of the component that takes the parameters of the user's class, and those of its call.

    The registry reads a component's settings from its signature, so the subclass presents that of the user's class.
    """
    keywords = {}
    for name, parameter in inspect.signature(user_class).parameters.items():
        if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            default = None if name == "f" else parameter.default  # None lets the run supply f
            keywords[name] = parameter.replace(kind=parameter.KEYWORD_ONLY, default=default)

    def initialise(self: Any, function_setup: FunctionSetup | None = None, **parameters: object) -> None:
        constructor = Constructor(user_class, {name: value for name, value in parameters.items() if name in keywords})
        call_settings = {name: value for name, value in parameters.items() if name not in keywords}
        component_class.__init__(self, constructor, call_settings, function_setup)  # type: ignore[misc]

    setup = inspect.Parameter("function_setup", inspect.Parameter.KEYWORD_ONLY, default=None)
    call = user_class.forward if issubclass(user_class, nn.Module) else user_class.__call__
    members = {
        "__init__": initialise,
        "__signature__": inspect.Signature([*keywords.values(), setup]),
        "call_signature": inspect.signature(call),
        "accepts_any_parameter": len(inspect.signature(call).parameters) > 2,  # which `bind` then checks
    }
    return type(user_class.__name__, (component_class,), members)
