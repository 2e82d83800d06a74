"""Calls a user's function or callable object, such as one of ByzFL, as a rule or an attack."""

from __future__ import annotations

import inspect
import pickle
from collections.abc import Collection, Mapping
from copy import deepcopy
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor

from fedgen.basics.own_code import format_exception
from fedgen.basics.state_tree import read_tree, write_trees
from fedgen.errors import FedgenError, SettingError
from fedgen.machine.generator import own_global_generators, seed_global_generators
from fedgen.parameters import Tensors

POSITIONAL = (
    inspect.Parameter.POSITIONAL_ONLY,
    inspect.Parameter.POSITIONAL_OR_KEYWORD,
    inspect.Parameter.VAR_POSITIONAL,
)


@dataclass(frozen=True)
class Constructor:
    """A callable class with its parameters. If `f` among them is None, the run supplies it."""

    kind: type
    parameters: Mapping[str, object]

    def build(self, f: int) -> Any:
        """Create the object. An integer becomes a float where the default is one, as ByzFL demands."""
        defaults = {name: each.default for name, each in inspect.signature(self.kind).parameters.items()}
        parameters = dict(self.parameters)
        for name, value in parameters.items():
            if type(value) is int and isinstance(defaults[name], float):
                parameters[name] = float(value)
        if "f" in defaults and parameters.get("f") is None:
            parameters["f"] = f
        return self.kind(**parameters)


def adapt_class(wrapper: type, member: Any, method: str) -> Any:
    """Make a component of a class that has `__call__` in place of `method`. Return anything else unchanged."""
    is_callable_class = inspect.isclass(member) and any("__call__" in vars(base) for base in member.__mro__)
    return _with_parameters_of(wrapper, member) if is_callable_class and not hasattr(member, method) else member


@cache
def _with_parameters_of(wrapper: type, kind: type) -> type:
    """Return a subclass of `wrapper` that takes the parameters of the class `kind`."""

    def initialise(self: Any, **parameters: object) -> None:
        wrapper.__init__(self, Constructor(kind, parameters))  # type: ignore[misc]

    arguments = inspect.signature(kind).parameters.values()
    keywords = [each for each in arguments if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]
    keywords = [each.replace(kind=each.KEYWORD_ONLY) for each in keywords]
    signature = inspect.Signature([each.replace(default=None) if each.name == "f" else each for each in keywords])
    return type(kind.__name__, (wrapper,), {"__init__": initialise, "__signature__": signature})


class OwnCallable:
    """A user's callable that takes a matrix, and those of the `optional` arguments that it names.

    Its random numbers are seeded. Its argument `memory`, and the attributes that an object changes in itself, are
    returned as tensors. Each gossip peer therefore has its own, and checkpoints include them.
    `name` has the setting and the callable's name, for messages.
    """

    def __init__(self, setting: str, given: Any, optional: Collection[str], usage: str) -> None:
        """Check the signature. If `f` is optional, a second argument of another name may receive it."""
        is_class = isinstance(given, Constructor)
        self.name = f"{setting} {getattr(given.kind if is_class else given, '__name__', type(given).__name__)!r}"
        self._given = given
        function = given.build(1) if is_class else given  # which refuses invalid parameters before the run
        try:
            signature = inspect.signature(function)
            named = [name for name in list(signature.parameters)[1:] if name in optional]
            positional = [each for each in signature.parameters.values() if each.kind in POSITIONAL]
            is_open = any(each.kind is each.VAR_POSITIONAL for each in positional)
            if positional and positional[0].name in optional:
                raise TypeError(f"its first argument is named {positional[0].name!r}")
            has_second = _stands_for_f(positional[1], optional) if len(positional) > 1 else is_open
            self._passes_f = "f" in optional and has_second
            self._named = [name for name in named if not (name == "f" and self._passes_f)]
            signature.bind(*[None] * (1 + self._passes_f), **dict.fromkeys(self._named))
        except (TypeError, ValueError) as error:
            names = ", ".join(optional)
            raise SettingError(f"{self.name} must be called as {usage}, and may take {names}: {error}") from error
        # An object that is called as rule(updates, f) is used as it is.
        self._has_state = is_class or not (inspect.isroutine(given) or isinstance(given, partial) or self._passes_f)

    def __call__(
        self, matrix: Tensor, arguments: Mapping[str, object], memory: Tensors, f: int, seed: int
    ) -> tuple[Tensor, Tensors]:
        """Return the result on the matrix's device, and the memory for the next call. Raises FedgenError."""
        kept = read_tree(memory, 0)
        values = {**arguments, "memory": kept.get("memory", {})}
        positional = [matrix, f] if self._passes_f else [matrix]
        try:
            with own_global_generators():
                seed_global_generators(seed)
                function = self._restore(kept.get("attributes", {}), f)
                watched = vars(function) if self._has_state and hasattr(function, "__dict__") else {}
                before = _snapshot(watched)
                result = function(*positional, **{name: values[name] for name in self._named})
        except Exception as error:
            raise FedgenError(f"{self.name} failed ({format_exception(error)})") from error
        result = self._as_tensor(result).detach().to(matrix.device)
        after = _snapshot(watched)
        changed = [name for name in after if name in kept.get("attributes", {}) or after[name] != before.get(name)]
        kept = {"memory": values["memory"], "attributes": {name: watched[name] for name in changed}}
        try:
            return result, write_trees([{key: each for key, each in kept.items() if each}], {}, matrix.device)
        except FedgenError as error:
            raise FedgenError(f"{self.name} cannot keep its state for the next round: {error}") from error

    def _as_tensor(self, result: Any) -> Tensor:
        try:
            is_list = isinstance(result, list) and any(isinstance(row, Tensor) for row in result)
            return torch.stack(result) if is_list else torch.as_tensor(result)
        except (TypeError, ValueError, RuntimeError) as error:
            raise FedgenError(
                f"{self.name} must return a tensor or an array; it returned a {type(result).__name__} ({error})"
            ) from error

    def _restore(self, attributes: Mapping[str, object], f: int) -> Any:
        """Return the function, or a new object with the attributes that its earlier calls have changed."""
        function = self._given
        if self._has_state:
            function = deepcopy(function.build(f) if isinstance(function, Constructor) else function)
            for name, value in attributes.items():
                object.__setattr__(function, name, value)
        return function


def _stands_for_f(second: inspect.Parameter, optional: Collection[str]) -> bool:
    """Whether a rule's second argument receives f: it is named so, or it has no other meaning and can be a count."""
    if second.name in optional:
        return second.name == "f"
    return second.default is second.empty or second.default is None or type(second.default) is int


def _snapshot(attributes: Mapping[str, object]) -> dict[str, object]:
    """Return for each attribute of an object a value that changes with it."""

    def contents(value: object) -> object:
        try:
            return pickle.dumps(value)
        except Exception:  # such as a lambda
            return id(value)

    return {name: contents(value) for name, value in attributes.items()}
