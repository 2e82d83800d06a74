"""Finds and seeds the random generators from which a user's data set may draw.

A random transform may hold a generator of its own, as in `self.rng = np.random.default_rng()`, which no global seed
reaches. A breadth-first search finds these: it follows the data set's attributes, and the names in its methods.
"""

import pickle
import random
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from types import BuiltinMethodType, CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch

from fedgen.custom.analysis.bytecode import walk_code
from fedgen.custom.origin import closure_values
from fedgen.machine.random_generator import own_global_generators, seed_global_generators

GENERATOR_TYPES = (np.random.Generator, np.random.RandomState, random.Random, torch.Generator)

SEED_STEP = 0x85EBCA6B
"""The difference between the seeds of two generators. It is large and odd, which keeps them distinct."""
LEAF_TYPES = (*GENERATOR_TYPES, ModuleType, type, torch.Tensor, np.ndarray, str, int, float, type(None))
"""The search does not look into objects of these types."""

MAX_DEPTH = 12
"""The longest chain of references that the search follows."""

MAX_LENGTH = 100
"""The search skips longer containers, which hold samples rather than transforms."""

ENTRY_METHODS = ("__getitem__", "__iter__", "__call__", "forward")
"""The methods through which data sets and transforms are called."""


class RandomStates:
    """The global generators of torch, NumPy and Python, and those that a data set or its transforms hold."""

    def __init__(self, data: object) -> None:
        self._generators = [] if data is None else [*_generators_in(data)]

    @classmethod
    def joined(cls, several: Iterable[RandomStates]) -> RandomStates:
        """Return the generators of several data sets, without searching them again."""
        states = cls(data=None)
        by_id = {id(generator): generator for each in several for generator in each._generators}
        states._generators = list(by_id.values())
        return states

    @contextmanager
    def borrow(self) -> Iterator[None]:
        """Let a block seed and use the generators, and restore their states afterwards."""
        with own_global_generators():
            states = [*map(_state_of, self._generators)]
            try:
                yield
            finally:
                for generator, state in zip(self._generators, states, strict=True):
                    _restore(generator, state)

    def seed(self, seed: int) -> None:
        """Seed every generator, each differently."""
        seed_global_generators(seed)
        folded_seed = seed ^ (seed >> 32)  # `RandomState` takes only 32 bits
        for number, generator in enumerate(self._generators, 1):
            generator_seed = (folded_seed + number * SEED_STEP) & 0xFFFFFFFF
            if isinstance(generator, np.random.Generator):
                algorithm = type(generator.bit_generator)  # it has no method to seed it again
                generator.bit_generator.state = algorithm(generator_seed).state
            elif isinstance(generator, torch.Generator):
                generator.manual_seed(generator_seed)
            else:
                generator.seed(generator_seed)

    def state(self) -> bytes:
        """Return bytes that change when any of the generators is used."""
        states = [torch.get_rng_state(), np.random.get_state(), random.getstate(), *map(_state_of, self._generators)]
        return pickle.dumps([each.numpy() if isinstance(each, torch.Tensor) else each for each in states])


def _state_of(generator: Any) -> Any:
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    return generator.getstate() if isinstance(generator, random.Random) else generator.get_state()


def _restore(generator: Any, state: Any) -> None:
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif isinstance(generator, random.Random):
        generator.setstate(state)
    else:
        generator.set_state(state)


def _generators_in(data: object) -> Iterator[Any]:
    """Yield the generators that an object's attributes and code refer to, except the global ones, in a fixed order."""
    numpy_global = vars(np.random.mtrand)["_rand"]  # neither library has a public name for its global generator
    python_global = vars(random)["_inst"]
    global_generators = torch.default_generator, numpy_global, python_global
    for value in reachable_from(data):
        is_seedable = isinstance(value, GENERATOR_TYPES) and not isinstance(value, random.SystemRandom)
        if is_seedable and not any(value is each for each in global_generators):
            yield value


def reachable_from(data: object) -> Iterator[Any]:
    """Yield an object and, level by level, what its attributes and its code refer to."""
    seen: dict[int, object] = {}
    level = [data]
    for _ in range(MAX_DEPTH):
        new = {id(value): value for value in level if id(value) not in seen}
        seen |= new
        yield from new.values()
        level = [inner for value in new.values() for inner in _referred_to_by(value)]


def _referred_to_by(value: Any) -> list[object]:
    """Return the objects that are one reference away from a value."""
    if isinstance(value, LEAF_TYPES):
        return []
    if isinstance(value, dict | list | tuple):
        items = value.values() if isinstance(value, dict) else value
        return [] if _holds_samples(items) else list(items)
    if isinstance(value, FunctionType):
        return _referred_to_by_function(value)
    if isinstance(value, MethodType):
        return [value.__self__, value.__func__]
    if isinstance(value, BuiltinMethodType):
        return [value.__self__]
    if isinstance(value, partial):
        return [value.func, value.args, value.keywords]
    return [*getattr(value, "__dict__", {}).values(), *_members_used_by(value)]


def _holds_samples(items: Collection[object]) -> bool:
    """Return whether a container is long, and is not one of data sets, such as those of many clients."""
    if len(items) <= MAX_LENGTH:
        return False
    first = next(iter(items))
    return not isinstance(first, torch.utils.data.Dataset)


def _referred_to_by_function(function: FunctionType) -> list[object]:
    """Return a function's globals, closure and defaults, and the generators that it may read as in `module.rng`."""
    names = _names_in(function.__code__)
    used_globals = [function.__globals__.get(name) for name in names]
    generators: list[object] = []
    for value in used_globals:
        if isinstance(value, ModuleType | type):
            members = [vars(value).get(name) for name in names]
            generators += [member for member in members if isinstance(member, GENERATOR_TYPES)]
    return [*used_globals, *generators, *closure_values(function), function.__defaults__, function.__kwdefaults__]


def _members_used_by(value: object) -> Iterator[object]:
    """Yield the entry methods of an object, and in turn the methods, class attributes and slots that they name."""
    classes = [base for base in type(value).__mro__ if base is not torch.nn.Module]
    pending = deque(ENTRY_METHODS)
    known_names = set(ENTRY_METHODS)
    while pending:
        name = pending.popleft()
        definitions = [vars(base)[name] for base in classes if name in vars(base)]
        for member in definitions:
            if isinstance(member, MemberDescriptorType):  # a slot
                yield getattr(value, name, None)
                continue
            unwrapped = _unwrap_member(member)
            if isinstance(unwrapped, FunctionType):
                new_names = [each for each in _names_in(unwrapped.__code__) if each not in known_names]
                known_names.update(new_names)
                pending.extend(new_names)
            yield unwrapped


def _unwrap_member(member: object) -> object:
    """Return the function behind a property, static method or class method, and any other member as it is."""
    return member.fget if isinstance(member, property) else getattr(member, "__func__", member)


def _names_in(code: CodeType) -> list[str]:
    """Return the global and attribute names of some code, including its lambdas and comprehensions."""
    names = [name for nested in walk_code(code) for name in nested.co_names]
    return list(dict.fromkeys(names))
