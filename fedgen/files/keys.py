"""Dotted keys, such as `training.optimizer.lr`, in nested tables; no function changes the tables that it gets."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from fedgen.basics.json_types import SCALARS, Table

ABSENT = object()
"""A sentinel default for `get`."""


def get(tables: Mapping[str, Any], path: str, default: object = None) -> Any:
    """Return the value at a dotted key, or the default.

    >>> get({"a": {"b": 1}}, "a.b"), get({"a": {"b": 1}}, "a.b.c", 0)
    (1, 0)
    """
    value: Any = tables
    for key in path.split("."):
        if not isinstance(value, Mapping) or key not in value:
            return default
        value = value[key]
    return value


def paths(
    tables: Mapping[str, Any],
    is_value: Callable[[str, Mapping[str, Any]], bool] = lambda path, table: False,
    above: str = "",
) -> Iterator[tuple[str, Any]]:
    """Yield (dotted key, value) for nested tables, without descending into those for which `is_value` holds.

    >>> dict(paths({"a": {"b": 1, "c": {"d": 2}}}))
    {'a.b': 1, 'a.c.d': 2}
    """
    for key, value in tables.items():
        path = f"{above}{key}"
        if isinstance(value, Mapping) and not is_value(path, value):
            yield from paths(value, is_value, f"{path}.")
        else:
            yield path, value


def put(tables: Mapping[str, Any], path: str, value: object) -> Table:
    """Return a copy with the value set at a dotted key, adding tables as needed.

    >>> put({"a": {"b": 1}}, "a.c.d", 2)
    {'a': {'b': 1, 'c': {'d': 2}}}
    """
    key, _, below = path.partition(".")
    inner = tables.get(key)
    return {**tables, key: put(inner if isinstance(inner, Mapping) else {}, below, value) if below else value}


def drop(tables: Mapping[str, Any], path: str) -> Table:
    """Return a copy without a dotted key.

    >>> drop({"a": {"b": 1, "c": 2}}, "a.b"), drop({"a": 1}, "a.b")
    ({'a': {'c': 2}}, {'a': 1})
    """
    key, _, below = path.partition(".")
    if below and isinstance(tables.get(key), Mapping):
        return {**tables, key: drop(tables[key], below)}
    return {name: value for name, value in tables.items() if below or name != key}


def strings_in_settings(value: object) -> Iterator[str]:
    """Yield the text values of nested tables and lists."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for member in value.values() if isinstance(value, Mapping) else value:
            if isinstance(member, str):
                yield member
            elif type(member) not in SCALARS:
                yield from strings_in_settings(member)
