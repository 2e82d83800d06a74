"""Converts features back to the cells of a table's columns."""

import re
from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

from fedgen.basics.arrays import Array
from fedgen.contracts.table import Where
from fedgen.errors import SettingError, suggest
from fedgen.files.table import are_numbers, number
from fedgen.plugins.tables.column_kind import categories_at
from fedgen.plugins.tables.columns import kind_of
from fedgen.plugins.tables.hours import hours_of
from fedgen.plugins.tables.rules import SIGNS, Condition
from fedgen.plugins.tables.schema import CellLookup, Column, Schema


def cells_of(schema: Schema, x: Array, y: Array) -> dict[str, Array]:
    """Decode features x[n, d], in the data's units, and targets y[n] to {column: cells[n]} in file order.

    Values are rounded and clipped as their column requires, and derived columns are computed. Missing numbers are NaN,
    and other missing cells "".
    """
    cells = {
        column.name: _target(column, y)
        if column.role == "target"
        else _feature(column, x[:, column.first : column.first + column.width])
        for column in schema.columns
        if column.role in ("feature", "target")
    }
    constant = (column for column in schema.columns if column.role == "left out" and column.categories)
    cells |= {column.name: np.full(len(x), column.categories[0]) for column in constant}
    numbers = formula_features(schema, x)
    cells |= {column.name: _feature(column, numbers[column.name]) for column in schema.columns if column.formula}
    cells |= {column.name: _look_up_cells(column.derived, cells) for column in schema.columns if column.derived}
    return {column.name: cells[column.name] for column in schema.columns if column.name in cells}


def amounts(column: Column, x: Array) -> NDArray[np.float64]:
    """Return a column's values [n] in the units of formulas, with NaN where missing, from unscaled x[n, d]."""
    kind = kind_of(column.kind, column.name)
    values = x[:, column.first].astype(np.float64)
    if column.gaps:
        values = np.where(x[:, column.first + 1] > 0.5, np.nan, values)
    return on_grid(column, values) * kind.formula_scale(column)


def formula_features(schema: Schema, x: Array) -> dict[str, NDArray[np.float64]]:
    """Return {column: feature[n, 1]} for the formula columns, which may depend on each other, from x[n, d]."""
    pending = {column.name: (column, column.formula) for column in schema.columns if column.formula is not None}
    sources = {name for _, formula in pending.values() for name in formula.columns}
    known = {column.name: amounts(column, x) for column in schema.columns if column.name in sources - pending.keys()}
    features = {}
    while pending:
        name = next(name for name, (_, formula) in pending.items() if known.keys() >= {*formula.columns})
        column, formula = pending.pop(name)
        unit = kind_of(column.kind, name).formula_scale(column)
        values = on_grid(column, np.broadcast_to(formula(known) / unit, len(x)))
        known[name] = values * unit
        features[name] = values[:, None]
    return features


def fill_in(schema: Schema, x: NDArray[np.float64], y: Array) -> None:
    """Write the features of derived columns into x[n, d]."""
    columns = [column for column in schema.columns if column.role == "derived" and column.width]
    if not columns:
        return
    numbers = formula_features(schema, x)
    cells = cells_of(schema, x, y)
    for column in columns:
        features = x[:, column.first : column.first + column.width]
        if column.formula is not None:
            features[:, 0] = np.nan_to_num(numbers[column.name][:, 0])
            features[:, 1:] = np.isnan(numbers[column.name]) if column.gaps else 0
        elif column.categories:
            names = np.array(column.categories, np.str_)
            chosen = cells[column.name][:, None].astype(np.str_) == names
            features[:] = chosen if column.kind == "category" else chosen[:, 1:]
        else:
            features[:, 0] = cells[column.name]


def on_grid(column: Column, values: NDArray[np.float64]) -> NDArray[np.float64]:
    """Round values to the column's step."""
    step = kind_of(column.kind, column.name).step(column)
    return values if step is None else np.asarray(((values - column.start) / step).round() * step + column.start)


def file_cells(cells: Array) -> list[object]:
    """Return a column's cells for a file, with "" for missing values and integers without a fraction."""
    if cells.dtype.kind != "f" or not np.isnan(cells).any():
        return [*cells.tolist()]
    all_integers = not (cells[~np.isnan(cells)] % 1).any()
    return ["" if each != each else int(each) if all_integers else each for each in cells.tolist()]


def _target(column: Column, y: Array) -> Array:
    """Decode the targets y[n] to cells."""
    if column.categories:
        return categories_at(column, y)
    return y if column.low is None else _decode_clipped(column, y[:, None])


def _feature(column: Column, features: Array) -> Array:
    """Decode the features [n, width] of one column to cells, keeping missing values."""
    missing = features[:, 1] > 0.5 if column.gaps else np.isnan(features[:, 0])
    if column.gaps or missing.any():
        features = np.where(missing, column.low or 0.0, features[:, 0])[:, None]
    cells = _decode_clipped(column, features)
    if not missing.any():
        return cells
    if cells.dtype.kind == "U":
        return np.where(missing, "", cells)
    return np.where(missing, np.nan, cells)


def _decode_clipped(column: Column, x: Array) -> Array:
    """Clip features to the column's range and decode them."""
    x = x.astype(np.float64)
    if column.low is not None and column.high is not None:
        x = x.clip(column.low, column.high)
    return kind_of(column.kind, column.name).cells(column, x)


def _look_up_cells(derived: CellLookup, table: Mapping[str, Array]) -> Array:
    """Look up the cells of a derived column. Unknown source values give missing cells."""
    distinct, inverse = np.unique(table[derived.source], return_inverse=True)
    known = dict(derived.cells)
    cells = [known.get(_text(each), "") for each in distinct.tolist()]
    texts = [cell for cell in known.values() if cell]
    if not texts or not are_numbers(texts):
        return np.array(cells, np.str_)[inverse]
    numbers: Array = np.array([float(cell or "nan") for cell in cells])
    all_integers = not np.isnan(numbers).any() and not (numbers % 1).any()
    return (numbers.astype(np.int64) if all_integers else numbers)[inverse]


def _text(cell: object) -> str:
    if isinstance(cell, float):
        return "" if cell != cell else f"{cell:.15g}"
    return str(cell)


def conditions_of(where: Where, schema: Schema) -> tuple[Condition, ...]:
    """Parse `--where` conditions, and validate their columns and categories against the schema."""
    columns = {column.name: column for column in schema.columns if column.role in ("feature", "target", "derived")}
    if isinstance(where, Mapping):
        return tuple(_condition(f"{name} = {value}", columns, name, "=", str(value)) for name, value in where.items())
    texts = [where] if isinstance(where, str) else where or ()
    return tuple(_condition(text, columns, *_split_condition(text, columns)) for text in texts)


def _split_condition(text: str, columns: Mapping[str, Column]) -> tuple[str, str, str]:
    """Split a condition into (column, operator, value). The longest known name wins, as names may contain operators."""
    signs = sorted(SIGNS, key=len, reverse=True)
    for name in sorted(columns, key=len, reverse=True):
        rest = text.lstrip()[len(name) :].lstrip()
        if text.lstrip().startswith(name) and (sign := next((each for each in signs if rest.startswith(each)), "")):
            return name, sign, rest[len(sign) :].strip()
    found = sorted((text.index(sign), sign) for sign in signs if sign in text)
    if not found:
        raise SettingError(f"--where {text!r}: expected COLUMN=VALUE, such as {next(iter(columns), 'age')!r}=...")
    position, sign = found[0]
    return text[:position].strip(), sign, ""


def _condition(text: str, columns: Mapping[str, Column], name: str, sign: str, value: str) -> Condition:
    """Build one condition. Raises SettingError if the column is unknown or can never have the value."""
    if name not in columns:
        raise SettingError(f"--where {text!r}: the table has no column {name!r}; {suggest(name, columns)}")
    column = columns[name]
    known, numeric = _cells(column)
    if not value:
        return Condition(name, sign, values=(value,))
    if numeric:
        if not number(value):
            raise SettingError(
                f"--where {text!r}: {name!r} has numbers, and {value!r} is not a number; give each condition separately"
            )
        return Condition(name, sign, values=(float(value),))
    if known and sign in ("=", "!=") and value not in known:
        raise SettingError(f"--where {text!r}: {name!r} is never {value!r}; {suggest(value, known)}")
    if not known and not _are_comparable(value, like := _example_cell(column)):
        raise SettingError(
            f"--where {text!r}: {name!r} is written like {like!r}, and {value!r} is not; use that format"
        )
    return Condition(name, sign, values=(value,))


def _cells(column: Column) -> tuple[tuple[str, ...], bool]:
    """Return a column's possible texts, if they are known, and whether its cells are numbers."""
    if column.derived is None:
        return column.categories, column.kind == "number" and not column.categories
    cells = tuple(dict.fromkeys(cell for _, cell in column.derived.cells if cell))
    return cells, are_numbers(cells)


def _example_cell(column: Column) -> str:
    """Return the column's lowest value as text, as an example of its format."""
    return str(kind_of(column.kind, column.name).cells(column, np.array([[column.low or 0.0]]))[0])


def _are_comparable(*texts: str) -> bool:
    """Return whether texts are comparable: all durations, or dates of one shape, which sort chronologically."""
    return hours_of(np.array(texts)) is not None or len({re.sub(r"\d", "0", text) for text in texts}) == 1
