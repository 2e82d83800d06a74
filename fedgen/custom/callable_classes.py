"""Turns a user's class with `__call__` into a rule or an attack whose settings are the parameters of that class.

For example, a class with `__init__(self, radius)` and `__call__(self, updates, steps=3)` has the settings `radius` and
`steps`. The latter is a *call setting*. The `component_class` that wraps it is `FunctionRule` or `FunctionAttack`.
"""

import inspect
from functools import cache
from typing import Any

from torch import nn

from fedgen.basics.annotations import signature_of
from fedgen.custom.callables import Constructor, FunctionSetup


def adapt_class(component_class: type, candidate: Any, method: str) -> Any:
    """Make a component of a class that has `__call__` in place of `method`. Return anything else unchanged."""
    is_callable_class = inspect.isclass(candidate) and any("__call__" in vars(base) for base in candidate.__mro__)
    if is_callable_class and not hasattr(candidate, method):
        return _with_parameters_of(component_class, candidate)
    return candidate


@cache
def _with_parameters_of(component_class: type, user_class: type) -> type:
    """Return a subclass of the component that takes the parameters of the user's class, and those of its call.

    The registry reads a component's settings from its signature, so the subclass presents that of the user's class.
    """
    constructor_parameters = {}
    for name, parameter in signature_of(user_class).parameters.items():
        if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            default = None if name == "f" else parameter.default  # None lets the run supply f
            constructor_parameters[name] = parameter.replace(kind=parameter.KEYWORD_ONLY, default=default)

    def initialise(self: Any, function_setup: FunctionSetup | None = None, **settings: object) -> None:
        constructor_settings = {name: value for name, value in settings.items() if name in constructor_parameters}
        call_settings = {name: value for name, value in settings.items() if name not in constructor_parameters}
        constructor = Constructor(user_class, constructor_settings)
        component_class.__init__(self, function=constructor, settings=call_settings, setup=function_setup)  # type: ignore[misc]

    setup = inspect.Parameter("function_setup", inspect.Parameter.KEYWORD_ONLY, default=None)
    call = user_class.forward if issubclass(user_class, nn.Module) else user_class.__call__
    call_signature = signature_of(call)
    may_have_call_settings = len(call_signature.parameters) > 2  # the first two are `self` and the updates
    class_attributes = {
        "__init__": initialise,
        "__signature__": inspect.Signature([*constructor_parameters.values(), setup]),
        "call_signature": call_signature,
        "accepts_any_parameter": may_have_call_settings,  # `bind` in arguments.py refuses unknown ones later
    }
    return type(user_class.__name__, (component_class,), class_attributes)
