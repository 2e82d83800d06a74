"""The variables of the user's modules: their addresses, members and hashes.

Tables of options, classes and functions are split into their members, each of which is a variable. A changed member
is then set in place, so that every name for its table sees it, and the other members keep this machine's values.
"""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, is_dataclass
from enum import Enum
from functools import reduce
from inspect import isdatadescriptor, ismethoddescriptor
from pathlib import PurePath
from types import FunctionType, SimpleNamespace
from typing import Any

from fedgen.clients.project.files import driver_path
from fedgen.custom.fingerprint import Hasher
from fedgen.custom.variables import is_user_module

MOST_MEMBERS = 256
"""A table with more members is data, such as a vocabulary, and is one variable."""

DEFAULTS = ("__defaults__", "__kwdefaults__")

MISSING = object()


@dataclass(frozen=True)
class Variable:
    """A module variable of the driver, or a member of one.

    Attributes:
        path: The name of the global, followed by the keys and attributes that lead to the member.
        name: How the user's code would write it.
        pickled: The value, or for a table an empty one. None if it is not sent.
        why_unsent: The reason for that; empty for a cache, about which there is nothing to report.
        members: The names of its members, if it is split into them.
        identity: Equal for the variables that are one object in the driver.
        is_changed: False if a fresh import on the driver's machine gives the same value.
    """

    module: str
    path: tuple[str, ...]
    name: str
    digest: str = field(repr=False)
    pickled: bytes | None = field(default=None, repr=False)
    why_unsent: str = ""
    members: tuple[str, ...] | None = None
    identity: int = 0
    is_changed: bool = True

    @property
    def address(self) -> tuple[str, ...]:
        return self.module, *self.path

    def local_value(self) -> Any:
        """Return the value in this process, or `MISSING`."""
        return _member_of(self.local_owner(), self.path[-1])

    def local_owner(self) -> Any:
        """Return the module, table, class or function of this process of which it is a member, or `MISSING`."""
        return reduce(_member_of, self.path[:-1], sys.modules.get(self.module, MISSING))

    def set_local(self, value: object) -> None:
        owner = self.local_owner()
        if isinstance(owner, type | FunctionType):
            setattr(owner, self.path[-1], value)
        else:
            table_of(owner)[self.path[-1]] = value  # also of a frozen dataclass


def _member_of(owner: Any, name: str) -> Any:
    if isinstance(owner, FunctionType) and name in DEFAULTS:
        return getattr(owner, name)
    table = owner if type(owner) is dict else getattr(owner, "__dict__", {})
    return table.get(name, MISSING)


def table_of(owner: Any) -> dict[str, Any]:
    return owner if type(owner) is dict else vars(owner)


def is_user_definition(value: object) -> bool:
    """Return whether a value is a class or function that importing one of the user's modules defines."""
    if not isinstance(value, type | FunctionType) or value.__module__ == "__main__":
        return False
    module: object = sys.modules.get(value.__module__)
    return is_user_module(module) and reduce(_member_of, value.__qualname__.split("."), module) is value


def members_of(value: Any) -> dict[str, Any] | None:
    """Return the members into which a value is split, or None if it is one variable."""
    if is_user_definition(value):
        return _members_of_definition(value)
    kind = type(value)
    is_plain_object = is_user_definition(kind) and kind.__bases__ == (object,) and not _has_own_pickling(kind)
    has_attributes = kind in (Namespace, SimpleNamespace) or is_dataclass(kind) or is_plain_object
    if kind is not dict and not (has_attributes and hasattr(value, "__dict__")):
        return None
    table = table_of(value)
    return table if len(table) <= MOST_MEMBERS and all(type(key) is str for key in table) else None


def _has_own_pickling(kind: type) -> bool:
    return not vars(kind).keys().isdisjoint({"__getstate__", "__reduce__", "__reduce_ex__", "__slots__", "__del__"})


def _members_of_definition(definition: type | FunctionType) -> dict[str, Any]:
    """Return a function's defaults and attributes, or the methods and plain attributes of a class."""
    if isinstance(definition, FunctionType):
        attributes = {name: value for name, value in vars(definition).items() if not name.startswith("_")}
        return {name: getattr(definition, name) for name in DEFAULTS} | attributes
    if issubclass(definition, Enum):
        return {}
    members = {}
    for name, value in vars(definition).items():
        is_internal = name.startswith(("__", "_abc_")) and not is_user_definition(value)
        if not (is_internal or isdatadescriptor(value) or ismethoddescriptor(value)):
            members[name] = value
    return members


def hash_value(value: Any) -> str:
    """Hash a variable without its members, or return "" if that is impossible."""
    if value is MISSING:
        return "missing"
    if is_user_definition(value):
        return f"{value.__module__}:{value.__qualname__}"
    members = members_of(value)
    try:
        return _ValueHasher(in_data=False).digest(value if members is None else (type(value), *members)).hex()
    except Exception:  # the user's own `__reduce__` or `__len__`, or nesting that is too deep
        return ""


class _ValueHasher(Hasher):
    """Hashes the paths of unpacked files as the driver's, and data sets without reading their samples."""

    def digest(self, value: object) -> bytes:
        if type(value) is str:
            return super().digest(driver_path(value))
        if isinstance(value, PurePath):
            return super().digest((type(value), driver_path(str(value))))
        return super().digest(value)

    def _parts(self, value: Any) -> Iterable[object]:
        if not isinstance(value, type | FunctionType) and "__wrapped__" in getattr(value, "__dict__", {}):
            return type(value), value.__wrapped__  # such as a compiled function, whose own state varies
        return super()._parts(value)

    def _of_data_set(self, data: Any) -> Iterator[object]:
        return iter((type(data), getattr(data, "__dict__", None)))
