"""Finds the values None that a file may leave out, because reading it gives them again as defaults."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from typing import Any

from fedgen import registry
from fedgen.basics.json_types import Table
from fedgen.custom.objects import is_reference
from fedgen.errors import SettingError
from fedgen.settings.experiment import Experiment
from fedgen.settings.names import PART_OF, PARTS_OF, component_kind
from fedgen.settings.stored_parts import read_parts


def without_default_none(tables: Table) -> Table:
    """Return the dump of an experiment without these values.

    >>> without_default_none({"model": {"name": "object:net-0123456789ab", "momentum": None, "weights": None}})
    {'model': {'name': 'object:net-0123456789ab', 'momentum': None}}
    """
    tables = deepcopy(tables)
    for name, section in Experiment.model_fields.items():
        _drop_none(tables.get(name, {}), _fields_of(section))
    for kind, table in components_in(tables):
        if None in table.values() and not is_reference(table["name"]):  # an object's None is never filled in
            _drop_none(table, parameters_of(kind, table["name"]))
    return tables


def _drop_none(table: Table, fields: Mapping[str, Any]) -> None:
    for key, field in fields.items():
        if key in table and table[key] is None and field.default is None:
            del table[key]
        elif isinstance(table.get(key), dict) and not component_kind(field):  # such as data.synthetic
            _drop_none(table[key], _fields_of(field))


def _fields_of(field: Any) -> Mapping[str, Any]:
    """Return the fields of the section that a field holds, if it holds one."""
    fields: Mapping[str, Any] = getattr(field.annotation, "model_fields", {})
    return fields


def parameters_of(kind: str, name: str) -> Mapping[str, Any]:
    """Return the fields of a component's parameters, or none if it cannot be imported."""
    with suppress(SettingError):
        return registry.parameters(registry.find(kind, name)).model_fields
    return {}


def components_in(tables: Table) -> Iterator[tuple[str, Table]]:
    """Yield the kind and the table of each component, also of those within others."""
    for name, section in Experiment.model_fields.items():
        for key, field in _fields_of(section).items():
            if kind := component_kind(field):
                yield from _within(kind, tables.get(name, {}).get(key))
    yield from _within("model", tables.get("model"))


def _within(kind: str, value: object) -> Iterator[tuple[str, Table]]:
    for table in value if isinstance(value, list | tuple) else [value]:
        if isinstance(table, dict) and isinstance(table.get("name"), str):
            yield kind, table
            for key, type_name in read_parts()["types"].get(kind, {}).get(table["name"], {}).items():
                if type_name.startswith((PART_OF, PARTS_OF)):
                    yield from _within(type_name.partition(" ")[2], table.get(key))
