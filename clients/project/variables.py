"""The variables of the user's modules: their addresses, members and hashes.

Tables of options, classes and functions are split into their members, each of which is a variable. A changed member
is then set in place, so that every name for its table sees it, and a member that cannot travel affects no other.
"""

import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum
from functools import reduce
from inspect import isdatadescriptor, ismethoddescriptor, unwrap
from pathlib import PurePath
from types import CellType, FunctionType
from typing import Any

from fedgen.clients.project.files import driver_path
from fedgen.clients.project.imports import has_plain_loader
from fedgen.clients.project.node_values import device_type_of
from fedgen.clients.project.option_tables import is_table, members_of_table, set_member
from fedgen.custom.analysis.fingerprint import Hasher
from fedgen.custom.analysis.variable_hashes import is_user_module
from fedgen.custom.bugs import raise_if_bug, suppress_unless_bug
from fedgen.custom.origin import is_user_code

MOST_MEMBERS = 256
"""A table with more members is data, such as a vocabulary, and is one variable."""

OF_FUNCTION = ("__code__", "__defaults__", "__kwdefaults__")

MISSING = object()


@dataclass(frozen=True)
class Variable:
    """A module variable of the driver, or a member of one.

    Attributes:
        path: The name of the global, followed by the keys and attributes that lead to the member.
        name: How the user's code would write it.
        pickled: The value, or for a table its type. None if it is not sent.
        why_unsent: The reason for that; empty if there is nothing to report, as for a cache.
        members: The names of its members, if it is split into them.
        is_definition: Whether it is a class or function of the user's modules, which is pickled by its name.
        identity: Equal for the variables that are one object in the driver.
    """

    module: str
    path: tuple[str, ...]
    name: str
    digest: str = field(repr=False)
    pickled: bytes | None = field(default=None, repr=False)
    why_unsent: str = ""
    members: tuple[str, ...] | None = None
    is_definition: bool = False
    identity: int = 0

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
        owner, name = self.local_owner(), self.path[-1]
        if isinstance(owner, FunctionType) and name in OF_FUNCTION:
            setattr(unwrap(owner), name, value)
        elif isinstance(owner, FunctionType) and name in _cells_of(owner):
            _cells_of(owner)[name].cell_contents = value
        elif isinstance(owner, type | FunctionType):
            setattr(owner, name, value)
        else:
            set_member(owner, name, value)


def _member_of(owner: Any, name: str) -> Any:
    if isinstance(owner, FunctionType) and name in OF_FUNCTION:
        return getattr(unwrap(owner), name, MISSING)
    if isinstance(owner, FunctionType) and name in _cells_of(owner):
        return _cells_of(owner)[name].cell_contents
    if isinstance(owner, type) and name == "__bases__":
        return owner.__bases__
    return members_of_table(owner).get(name, MISSING)


def _cells_of(function: FunctionType) -> dict[str, CellType]:
    """Return the cells in which a decorator of the user's holds its options."""
    if not function.__closure__ or not is_user_code(function.__code__.co_filename):
        return {}
    cells = zip(function.__code__.co_freevars, function.__closure__, strict=True)
    return {f"<{name}>": cell for name, cell in cells if cell != CellType() and not callable(cell.cell_contents)}


def is_user_definition(value: object) -> bool:
    """Return whether a value is a class or function that importing one of the user's modules defines."""
    if not isinstance(value, type | FunctionType) or value.__module__ == "__main__":
        return False
    module: object = sys.modules.get(value.__module__)
    return is_user_module(module) and reduce(_member_of, value.__qualname__.split("."), module) is value


def members_of(value: Any) -> Mapping[str, Any] | None:
    """Return the members into which a value is split, or None if it is one variable."""
    if is_user_definition(value):
        return _members_of_definition(value)
    if not is_table(value) or len(value if isinstance(value, dict) else vars(value)) > MOST_MEMBERS:
        return None
    members = members_of_table(value)
    return members if all(type(key) is str for key in members) else None


def _members_of_definition(definition: type | FunctionType) -> dict[str, Any]:
    """Return a function's code, defaults and attributes, or the bases, methods and plain attributes of a class.

    Code and bases count, as an option that the script has set before the import may choose among definitions.
    """
    if isinstance(definition, FunctionType):
        names = [*OF_FUNCTION, *_cells_of(definition), *(name for name in vars(definition) if not name.startswith("_"))]
        if not has_plain_loader(sys.modules[definition.__module__]):
            names.remove("__code__")
        return {name: value for name in names if (value := _member_of(definition, name)) is not MISSING}
    if issubclass(definition, Enum):
        return {}
    members: dict[str, Any] = {"__bases__": definition.__bases__}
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
        methods = [name for name, member in vars(value).items() if isinstance(member, FunctionType)]
        return f"{value.__module__}:{value.__qualname__} {sorted(methods) if isinstance(value, type) else ''}"
    members = members_of(value)
    try:
        return _ValueHasher(in_data=False).digest(value if members is None else (type(value), *members)).hex()
    except Exception:  # the user's own `__reduce__` or `__len__`, or nesting that is too deep
        raise_if_bug()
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
        if value is os.environ:
            return ["environ"]
        if not isinstance(value, type | FunctionType) and "__wrapped__" in getattr(value, "__dict__", {}):
            return type(value), value.__wrapped__  # such as a compiled function, whose own state varies
        return super()._parts(value)

    def _data_set_parts(self, data: Any) -> Iterator[object]:
        return iter((type(data), getattr(data, "__dict__", None)))


def pair_devices(first: object, second: object) -> list[tuple[object, object]]:
    """Return the corresponding devices within two values that differ in nothing else, and otherwise no pairs."""
    of_first, of_second = _DeviceCollector(), _DeviceCollector()
    with suppress_unless_bug():
        if of_first.digest(first) == of_second.digest(second):
            return list(zip(of_first.devices, of_second.devices, strict=True))
    return []


class _DeviceCollector(_ValueHasher):
    """Hashes all devices alike, and lists them."""

    def __init__(self) -> None:
        super().__init__(in_data=False)
        self.devices: list[object] = []

    def digest(self, value: object) -> bytes:
        if not device_type_of(value):
            return super().digest(value)
        self.devices.append(value)
        return b"device"
