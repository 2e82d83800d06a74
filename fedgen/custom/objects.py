"""Python objects in an experiment. Its settings name each by a reference, such as "object:Net-3fa9c1d2e4b5".

A reference ends in a hash of the object, so it is the same in every process. This module finds the object behind one.

Each experiment keeps a `HeldObject` for each of its objects. The registry here refers to these records weakly, so an
object is freed with its last experiment. A worker has no such experiment, and keeps what it gets through `receive`.

For `Experiment(model=net)`, `lookup(reference)` returns the record or None, and `get(reference)` returns the module in
it or raises an error. A process that only reads the run's folder has no record, and uses `absent(reference)` instead.
"""

import hashlib
import inspect
import pickle
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cached_property
from itertools import count
from typing import Any, NoReturn
from weakref import WeakSet

from fedgen.basics.annotations import signature_of
from fedgen.basics.json_types import SCALARS
from fedgen.errors import SettingError

REFERENCE = re.compile(r"object:\w+-[0-9a-f]{12}")

_PRIORITIES = count()


def is_reference(value: object) -> bool:
    return isinstance(value, str) and REFERENCE.fullmatch(value) is not None


def references_in(value: object, key: str = "") -> Iterator[tuple[str, str]]:
    """Yield (dotted key, reference) for nested tables and lists.

    >>> [*references_in({"model": {"name": "object:Net-0123456789ab", "loss": "huber"}})]
    [('model.name', 'object:Net-0123456789ab')]
    """
    if isinstance(value, Mapping):
        for name, item in value.items():
            if type(item) not in SCALARS or is_reference(item):
                yield from references_in(item, f"{key}.{name}" if key else name)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from references_in(item, key)
    elif is_reference(value):
        yield key, str(value)


def rename_references(value: Any, names: Mapping[str, str]) -> Any:
    """Return nested tables and lists in which these references have their other names, also within keys."""
    if not names:
        return value
    if isinstance(value, Mapping):
        return {rename_references(key, names): rename_references(item, names) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(rename_references(item, names) for item in value)
    return REFERENCE.sub(lambda match: names.get(match[0], match[0]), value) if type(value) is str else value


def is_module(value: object) -> bool:
    """Return whether a value is a `torch.nn.Module`, without importing torch."""
    return any(base.__module__ == "torch.nn.modules.module" for base in type(value).__mro__)


def is_graph(value: object) -> bool:
    """Return whether a value is a graph of networkx, without importing that."""
    return any(base.__module__ == "networkx.classes.graph" for base in type(value).__mro__)


def is_collection(value: object) -> bool:
    """Return whether a value can be indexed or iterated, and is no text, scalar, class or torch module."""
    has_items = hasattr(type(value), "__getitem__") or hasattr(type(value), "__iter__")
    is_scalar = hasattr(type(value), "tolist") and getattr(value, "ndim", 1) == 0  # of NumPy or torch
    return has_items and not (is_scalar or isinstance(value, str | bytes | type) or is_module(value))


@dataclass(eq=False)
class HeldObject:
    """An object that can be found by its reference, for as long as an experiment or a result has this record.

    Attributes:
        reference: Its name in the settings.
        value: The object.
        modules: The Python modules whose code it uses.
        may_change: Whether it is the user's own function or callable object, rather than a copy or data.
        priority: Of several records with the same reference, `lookup` returns the one with the highest priority.
        earlier_reference: The name that versions up to 0.6 gave it, if that is another.
        aliases: The records by which it is also found under the names that stored runs have for it.
    """

    reference: str
    value: Any = field(repr=False)
    modules: frozenset[str] = frozenset()
    may_change: bool = False
    priority: int = 0
    earlier_reference: str | None = None
    aliases: dict[str, HeldObject] = field(default_factory=dict, repr=False)

    def __post_init__(self) -> None:
        self.priority = next(_PRIORITIES)  # the highest so far
        _HELD.add(self)
        if self.earlier_reference:
            self.add_alias(self.earlier_reference)

    def add_alias(self, reference: str) -> None:
        """Let `lookup` also find the object by this reference, for as long as this record exists."""
        if reference not in self.aliases:
            self.aliases[reference] = HeldObject(reference, self.value, self.modules)

    @cached_property
    def maker(self) -> Callable[..., Any]:
        """A function that takes the place of a component's class, which fedgen calls with the component's parameters.

        If the object is a factory, such as `lambda width: Net(width)`, then `maker(width=8)` calls it. If it is a
        module or a data set, `maker()` returns it.
        """
        return _create_maker(self.reference, self.value)

    def __deepcopy__(self, memo: object) -> HeldObject:
        return self

    def __reduce__(self) -> tuple[object, ...]:
        """Become None. A pickled experiment or result has a `PickledObject` instead, unless objects are left out."""
        return type(None), ()  # pickle calls this class, which gives None


class PickledObject(HeldObject):
    """A record that travels with an experiment or a result, with the pickle of its object and its other `fields`.

    The object is unpickled on first use, as an error while a process pool receives a message would hang that pool.
    """

    def __init__(self, contents: bytes, fields: Mapping[str, object]) -> None:
        self.contents, self.fields = contents, fields
        vars(self).update(fields, priority=-1)  # `lookup` prefers the original
        _HELD.add(self)

    @cached_property
    def value(self) -> Any:
        return pickle.loads(self.contents)

    def __reduce__(self) -> tuple[object, ...]:
        return super().__reduce__() if ARE_LEFT_OUT.get() else (PickledObject, (self.contents, self.fields))


ARE_LEFT_OUT = ContextVar("are_left_out", default=False)


def leaving_objects_out() -> AbstractContextManager[object]:
    """Pickle experiments and results without their objects, which fedgen sends once, for `receive`."""
    return ARE_LEFT_OUT.set(True)


_HELD: WeakSet[HeldObject] = WeakSet()
"""All records of this process."""
_RECEIVED: dict[bytes, HeldObject] = {}
"""The records that another process has sent, by the hash of their pickle."""


# Finding objects.


def lookup(reference: str) -> HeldObject | None:
    """Return the most recently preferred object with this reference, if any."""
    matches = [held for held in _HELD if held.reference == reference]
    return max(matches, key=lambda held: held.priority, default=None)


def find_held_objects(dump_settings: Callable[[], object]) -> tuple[HeldObject, ...]:
    """Return the objects of this process to which some settings refer, each once.

    `dump_settings` returns these as nested tables. To save time, it is called only if the process holds any object.
    """
    if not _HELD:
        return ()
    found = {}
    for _, reference in references_in(dump_settings()):
        held = lookup(reference)
        if held is not None:
            found[reference] = held
    return tuple(found.values())


def earlier_references(settings: object, stored: object) -> dict[str, str]:
    """Return {reference in `settings`: the earlier reference of that object}, where only the latter is in `stored`."""
    stored_references = {reference for _, reference in references_in(stored)}
    pairs = {}
    for _, reference in references_in(settings):
        held = None if reference in stored_references else lookup(reference)
        if held and held.earlier_reference in stored_references:
            pairs[reference] = held.earlier_reference
    return pairs


def get(reference: str) -> Any:
    """Return the object. Raises SettingError if this process does not have it."""
    held = lookup(reference)
    if held is None:
        _raise_absent(reference)
    return held.value


def _raise_absent(reference: str) -> NoReturn:
    raise SettingError(
        f"{reference!r} is a Python object that was passed to Experiment, and run folders store no objects; use the "
        "Python API in a script that creates the same Experiment; for the global model alone, call "
        "Result.open(FOLDER).model(like=YOUR_MODULE)"
    )


def absent(reference: str) -> type:
    """Return a class in place of a missing object, with which settings can be read. Calling it raises SettingError."""

    class Absent:
        accepts_any_parameter = True

        def __init__(self, /, *arguments: object, **keywords: object) -> None:
            _raise_absent(reference)

    return Absent


# Changing which object a reference means.


def prefer(objects: Iterable[HeldObject]) -> None:
    """Let `lookup` choose these. Two data sets may have one reference, as only a few samples are hashed."""
    for held in objects:
        held.priority = next(_PRIORITIES)
        prefer(held.aliases.values())


def forget(objects: Iterable[HeldObject]) -> None:
    """Keep `lookup` from finding these, even if something still has them."""
    _HELD.difference_update(objects)


@contextmanager
def standing_in(reference: str, value: object) -> Iterator[None]:
    """Let a reference mean another object for a while."""
    held = HeldObject(reference, value)  # a new record registers itself, with the highest priority
    try:
        yield
    finally:
        _HELD.discard(held)


def receive(pickled: Mapping[str, bytes | memoryview]) -> None:
    """Hold the objects that another process has sent, in place of those that it sent before."""
    received = {}
    for reference, contents in pickled.items():
        key = hashlib.sha256(contents).digest()  # an object that is sent again is not unpickled again
        if key in _RECEIVED:
            received[key] = _RECEIVED[key]
        else:
            value, modules = pickle.loads(contents)
            received[key] = HeldObject(reference, value, modules)
    _RECEIVED.clear()
    _RECEIVED.update(received)
    prefer(received.values())


# Makers. Pickle stores a function as its module and its name. A maker is named by its reference, so pickle asks this
# module for an attribute such as "object:Net-3fa9c1d2e4b5", which `__getattr__` provides.


def _create_maker(reference: str, value: Any) -> Callable[..., Any]:
    """Return `HeldObject.maker`. It holds only the reference, so it neither keeps the object alive nor pickles it."""
    is_factory = callable(value) and not is_module(value) and not is_collection(value)

    def make(**keywords: object) -> Any:
        return get(reference)(**keywords) if is_factory else get(reference)

    make.__qualname__ = reference
    make.__name__ = reference.removeprefix("object:").rpartition("-")[0]  # such as "Net"
    vars(make)["__signature__"] = signature_of(value) if is_factory else inspect.Signature()
    return make


def __getattr__(name: str) -> Callable[..., Any]:
    """Return the maker for a reference, when pickle looks for it in this module."""
    held = lookup(name)
    if held is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return held.maker
