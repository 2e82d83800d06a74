"""Reads and writes the members of dictionaries and configuration objects, without running their own code."""

import sys
from abc import ABC
from argparse import Namespace
from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import is_dataclass
from types import SimpleNamespace
from typing import Any, Generic

from fedgen.custom.analysis.variable_hashes import is_user_module

ATTRIBUTE = "\0"
"""Marks the attributes of a subclass of dict among its members. EasyDict, for example, also keeps each item as one."""

PLAIN_BASES = (object, ABC, Generic, Namespace, SimpleNamespace)
OWN_PICKLING = {"__getstate__", "__reduce__", "__reduce_ex__", "__slots__", "__del__"}


def is_table(value: object) -> bool:
    """Return whether `members_of_table` gives the whole state of a value."""
    kind = type(value)
    if issubclass(kind, dict):
        subclasses = set(kind.__mro__) - {dict, OrderedDict}
        return not any("default_factory" in vars(each) or vars(each).get("__slots__") for each in subclasses)
    if not kind.__dictoffset__ or issubclass(kind, list):
        return False
    return is_dataclass(kind) or all(map(_is_plain_class, kind.__mro__))


def _is_plain_class(kind: type) -> bool:
    if kind in PLAIN_BASES:
        return True
    return is_user_module(sys.modules.get(kind.__module__)) and OWN_PICKLING.isdisjoint(vars(kind))


def _base_of(kind: type) -> Any:
    return next(base for base in kind.__mro__ if base in (OrderedDict, dict, SimpleNamespace, object))


def members_of_table(table: Any) -> Mapping[str, Any]:
    """Return the items of a dictionary, or the attributes of any other object."""
    if type(table) is dict:
        return table
    attributes: dict[str, Any] = getattr(table, "__dict__", {})
    if not isinstance(table, dict):
        return attributes
    if attributes is table:
        attributes = {"__dict__": table}
    items = dict(_base_of(type(table)).items(table))
    return items | {ATTRIBUTE + name: value for name, value in attributes.items()}


def set_member(table: Any, name: str, value: object) -> None:
    """Set a member, also of a frozen object."""
    if name == f"{ATTRIBUTE}__dict__":
        object.__setattr__(table, "__dict__", value)
    elif isinstance(table, dict) and not name.startswith(ATTRIBUTE):
        _base_of(type(table)).__setitem__(table, name, value)
    else:
        vars(table)[name.removeprefix(ATTRIBUTE)] = value


def delete_member(table: Any, name: Any) -> None:
    if isinstance(table, dict) and not str(name).startswith(ATTRIBUTE):
        _base_of(type(table)).__delitem__(table, name)
    else:
        dict.pop(vars(table), name.removeprefix(ATTRIBUTE), None)


def new_table(kind: type, members: Mapping[str, object]) -> Any:
    """Create a table without its class's `__new__`, which might return an existing one."""
    table = _base_of(kind).__new__(kind)
    for name, value in members.items():
        set_member(table, name, value)
    return table
