"""The schema of a table generator: which columns are sampled, which as residuals, and which are computed."""

import json
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import lru_cache
from math import floor

import torch
from torch import Tensor

from fedgen.plugins.tables.columns import kind_of
from fedgen.plugins.tables.dates import SINCE
from fedgen.plugins.tables.formulas import Formula
from fedgen.plugins.tables.rules import Implication
from fedgen.plugins.tables.schema import CellLookup, Column, Schema
from fedgen.plugins.tables.synthetic.digits import SECONDS, undeclared_columns
from fedgen.plugins.tables.synthetic.grid import ROUNDED, ColumnGrid


def drawn_schema(schema: Schema, private: bool) -> Schema:
    """Derive the generator's schema. If it is `private`, it holds nothing that was inferred from the data.

    A rule `a <= b` makes b a residual above a, and a constant category is derived from the label.
    """
    columns = {column.name: column for column in without_inferred(schema, private).columns}
    for column in undeclared_columns(schema):
        if column.kind != "number":
            columns[column.name] = replace(columns[column.name], decimals=SECONDS)
    for name, column in columns.items():
        # whole minutes are counted from the lower bound
        if column.unit == SINCE and column.low is not None and column.step is None:
            step = kind_of(column.kind, name).step(column) or 1.0
            columns[name] = replace(column, low=floor(column.low / step + ROUNDED) * step)
    for name, lower in _lower_bound_columns(columns, schema.rules).items():
        columns[name] = replace(columns[name], near=Formula.sum_of({lower: 1.0}), above=True)
    drawn = [name for name, column in columns.items() if column.role == "feature"]
    constant = [name for name in drawn if len(columns[name].categories) == 1]
    label = next(column for column in columns.values() if column.role == "target")
    for name in constant if len(drawn) - len(constant) > 1 else ():
        cells = tuple((category, columns[name].categories[0]) for category in label.categories)
        columns[name] = replace(columns[name], role="derived", derived=CellLookup(label.name, cells))
    return replace(schema, columns=tuple(columns.values()), dropped=0 if private else schema.dropped)


def without_inferred(schema: Schema, private: bool) -> Schema:
    """Remove the statistics that were inferred from the data, such as a column's minimum, if they are private."""
    if not private:
        return schema
    columns = [
        replace(column, filling=None) if column.declared else replace(column, filling=None, low=None, high=None)
        for column in schema.columns
    ]
    return replace(schema, columns=tuple(columns), dropped=0)


def as_tensor(schema: Schema | None) -> Tensor:
    """Serialise a schema to uint8[bytes] for a state; empty for None."""
    return torch.tensor([*(b"" if schema is None else json.dumps(schema.record()).encode())], dtype=torch.uint8)


def schema_in(tensor: Tensor) -> Schema | None:
    """Invert `as_tensor`."""
    return _read(bytes(tensor.numpy()))


@lru_cache(maxsize=4)
def _read(text: bytes) -> Schema | None:
    return Schema.of(json.loads(text)) if text else None


def grids_of(schema: Schema) -> tuple[ColumnGrid, ...]:
    columns = {column.name: column for column in schema.columns}
    return tuple(ColumnGrid.of(column, columns) for column in schema.columns if column.role == "feature")


def _lower_bound_columns(columns: Mapping[str, Column], rules: tuple[Implication, ...]) -> dict[str, str]:
    """Return {column: the highest column that rules keep below it}, without cycles."""
    ordered = {
        name
        for name, column in columns.items()
        if column.role == "feature" and kind_of(column.kind, name).step(column) is not None
    }
    lows: dict[str, list[str]] = {}
    for low, high in _ordered_pairs(rules):
        if {low, high} <= ordered and columns[low].unit == columns[high].unit:
            lows.setdefault(high, []).append(low)
    depends = {name: {*column.near.columns} for name, column in columns.items() if column.near is not None}

    def below(name: str) -> set[str]:
        """Return the column and all that must be sampled before it."""
        return {name}.union(*map(below, depends.get(name, ())))

    chosen: dict[str, str] = {}
    for high in sorted(lows, key=lambda name: len(_all_lower(name, lows))):
        free = [low for low in lows[high] if high not in below(low)]
        if free and high not in depends:
            chosen[high] = max(free, key=lambda name: len(_all_lower(name, lows)))
            depends[high] = {chosen[high]}
    return chosen


def _all_lower(name: str, lows: Mapping[str, list[str]]) -> set[str]:
    """Return all columns that rules transitively place below one."""
    lower = {name}
    while more := {low for each in lower for low in lows.get(each, ())} - lower:
        lower |= more
    return lower - {name}


def _ordered_pairs(rules: tuple[Implication, ...]) -> Iterator[tuple[str, str]]:
    """Yield (lower column, higher column) for the unconditional rules."""
    for rule in rules:
        for condition in () if rule.when else rule.then:
            names = condition.columns
            if len(names) == 2 and condition.sign != "!=":
                yield names if condition.sign[0] == "<" else names[::-1]
