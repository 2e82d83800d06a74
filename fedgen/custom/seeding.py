"""Seeds the global generators of torch, NumPy and Python around the calls of custom components.

A *hook* is a method of a component that fedgen calls. `build_seeded` creates a component, and replaces each of its
hooks by a `SeededHook`, which makes the call inside the context `seeded`.

The seed of a call is the hash of a *key*. In an experiment with the seed 7, a schedule's `factor(3)` has this key:

    ["schedule", 7, "factor", 3]    the kind of component, the experiment's seed, the hook, and each argument

An argument such as a context is represented by its round and clients. A seed therefore depends neither on the process
that makes the call nor on earlier calls.
"""

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from copy import copy
from dataclasses import dataclass, field, replace
from hashlib import sha256
from itertools import count
from typing import Any

import numpy as np
from torch import Tensor

from fedgen.contracts import AttackContext, RunInfo
from fedgen.contracts.method import Evaluator
from fedgen.machine.random_generator import own_global_generators, seed_global_generators
from fedgen.streams import Streams

HOOKS: dict[str, tuple[str, ...]] = {
    "method": (
        "initial_state",
        "broadcast",
        "prepare_samples",
        "client_update",
        "client_sum",
        "server_update",
        "evaluate",
        "personalised_models",
        "state_evaluator",
        "local_steps",
        "update_steps",
        "exhibits",
    ),
    "rule": ("aggregate", "gram_weights", "exhibits"),
    "attack": ("poison", "corrupt", "forger", "triggered", "exhibits"),
    "release": ("sent", "combined"),
    "compression": ("encode", "decode", "remember"),
    "selection": ("select", "remember"),
    "schedule": ("factor",),
    "topology": ("contacts",),
    "distribution": ("quantile",),
    "dataset": ("load", "load_for", "load_custom", "count_clients"),
    "partition": ("split", "owned"),
    "feature_skew": ("amounts", "changed"),
    "metric": ("finish", "tally"),
    "loss": ("finish", "tally"),
    # These run inside the hooks of the method, and continue its random numbers.
    "optimizer": (),
    "server_optimizer": (),
    "augmentation": (),
}
"""Kind of component -> the methods that are seeded. Its constructor is seeded too."""

WRAPPED_KINDS = {"wrapper": "method", "rule_wrapper": "rule"}
"""A wrapper has the hooks of the kind that it wraps."""

IDENTIFYING_FIELDS = ("round", "clients", "client", "purpose", "aggregates")
"""The fields of a hook's arguments, such as its context, that enter its seed."""

HOOKS_RETURNING_FUNCTIONS = ("state_evaluator", "gram_weights", "forger")
"""Hooks whose results fedgen calls later."""

MAY_ADD_NOISE = ("prepare_samples", "client_update", "client_sum", "sent", "combined")
"""Hooks that are not seeded with real sites, where the other parties know the seed and could remove the noise."""


@dataclass(frozen=True)
class SeededCall:
    """A running block of `seeded`. `chunk_seeding.py` derives further seeds from its seed and its counter."""

    kind: str
    seed: int
    chunk_function_numbers: Iterator[int] = field(default_factory=count)


_ACTIVE_CALL: ContextVar[SeededCall | None] = ContextVar("seeded_call", default=None)


def active_call() -> SeededCall | None:
    return _ACTIVE_CALL.get()


def is_seeded() -> bool:
    """Return whether the caller runs inside `seeded`."""
    return _ACTIVE_CALL.get() is not None


@contextmanager
def seeded(kind: str, *key: object) -> Iterator[None]:
    """Seed the generators from a key, and restore them on exit.

    Inside a call of the same kind, such as that of a wrapper, the random numbers continue instead of repeating.
    """
    active = _ACTIVE_CALL.get()
    if active is not None and active.kind == kind:
        yield
        return
    description = repr([kind, *map(_seed_material, key)])
    seed = int.from_bytes(sha256(description.encode()).digest()[:8], "little")
    with _ACTIVE_CALL.set(SeededCall(kind, seed)), own_global_generators():
        seed_global_generators(seed)
        yield


def _seed_material(argument: Any) -> object:
    """Return what represents an argument in a key.

    Most objects give a list of their `IDENTIFYING_FIELDS`. It is empty for a float, a list or a tensor, whose values
    therefore do not affect the seed.
    """
    match argument:
        case int() | np.integer():
            return int(argument)
        case str() | bytes() | Streams():
            return argument
        case np.random.Generator():
            return argument.bit_generator.state
        case AttackContext():
            return argument.receiver, _seed_material(argument.context)
    fields = getattr(argument, "__dict__", {})
    material: list[object] = []
    for name in IDENTIFYING_FIELDS:
        if name in fields:
            value = fields[name]
            material.append(value.tolist() if isinstance(value, Tensor) else _seed_material(value))
    return material


@dataclass(frozen=True)
class SeededFunction:
    """A function that is seeded from a key and its arguments."""

    function: Callable[..., Any]
    kind: str
    key: tuple[object, ...]

    def __call__(self, *arguments: object, **keywords: object) -> Any:
        with seeded(self.kind, *self.key, *arguments, *keywords.values()):
            return self.function(*arguments, **keywords)


class SeededHook:
    """Shadows a method in its instance, so that the component keeps its class and can still be copied and pickled."""

    def __init__(self, component: object, name: str, kind: str, seed: int) -> None:
        self._component = component
        self._name = name
        self._kind = kind
        self._seed = seed
        self.__module__ = self.__wrapped__.__module__  # by which `is_custom` recognises custom code

    @property
    def __wrapped__(self) -> Any:
        """The class's own method, bound to the component."""
        # `getattr(component, name)` would find this hook, so the method is taken from the class and bound by hand.
        member = inspect.getattr_static(type(self._component), self._name)
        return member.__get__(self._component, type(self._component)) if hasattr(member, "__get__") else member

    def __call__(self, *arguments: object, **keywords: object) -> Any:
        seeded_method = self._wrap(self.__wrapped__)
        result = seeded_method(*arguments, **keywords)
        if self._name not in HOOKS_RETURNING_FUNCTIONS or result is None:
            return result
        if isinstance(result, Evaluator):  # a record with the function, from `state_evaluator`
            return replace(result, evaluate=self._wrap(result.evaluate))
        return self._wrap(result)

    def _wrap(self, function: Callable[..., Any]) -> SeededFunction:
        return SeededFunction(function, self._kind, key=(self._seed, self._name))


def install_seeded_hooks[T](kind: str, component: T, run_info: RunInfo | None) -> T:
    """Replace the hooks of a component by `SeededHook`s, in place, and return the component."""
    if not hasattr(component, "__dict__"):
        return component
    for name in HOOKS[kind]:
        needs_secret_noise = run_info is not None and run_info.cross_silo and name in MAY_ADD_NOISE
        is_method = hasattr(type(component), name) and name not in vars(component)
        if is_method and not needs_secret_noise:
            vars(component)[name] = SeededHook(component, name, kind, seed=run_info.streams.seed if run_info else 0)
    return component


def build_seeded[T](kind: str, make: Callable[[], T], run_info: RunInfo | None) -> T:
    """Create a custom component with seeded generators, and seed its hooks. Models are seeded elsewhere."""
    kind = WRAPPED_KINDS.get(kind, kind)
    if kind not in HOOKS:
        return make()
    with seeded(kind, run_info.streams.seed if run_info else 0):
        component = make()
    if kind in ("metric", "loss"):  # it may be the user's own object, which must not be changed
        component = copy(component)
    return install_seeded_hooks(kind, component, run_info)
