"""Derived columns that a schema file defines by formulas, and the check that a table's cells agree with them."""

from collections.abc import Mapping
from pathlib import Path

import numpy as np

from fedgen.basics.arrays import Array
from fedgen.errors import SettingError, suggest
from fedgen.files.table import CellTable, number
from fedgen.plugins.tables.cells import formula_features
from fedgen.plugins.tables.columns import SPAN_HOURS, decimals, kind_of
from fedgen.plugins.tables.dates import SINCE
from fedgen.plugins.tables.formulas import Formula
from fedgen.plugins.tables.hours import HOURS
from fedgen.plugins.tables.schema import Column, Schema

KINDS = {
    "number": ("number", ""),
    "whole number": ("number", ""),
    "date": ("date", SINCE),
    "date and time": ("date", SINCE),
    "time": ("date", HOURS),
    "time span": ("time span", SPAN_HOURS),
}
"""The kind and unit of a column for each type that a formula may have."""


def formula_columns(derived: Mapping[str, Column], columns: Mapping[str, Column], path: Path) -> dict[str, Column]:
    """Infer kind, unit and decimals of the `derived` columns, whose formulas use `columns` and each other."""
    known = dict(columns)
    pending = dict(derived)
    while pending:
        ready = [
            name for name, column in pending.items() if column.formula and known.keys() >= {*column.formula.columns}
        ]
        if not ready:
            raise _unresolved_formula_error(pending, known, path)
        for name in ready:
            known[name] = _complete_column(pending.pop(name), known, path)
    return {name: known[name] for name in derived}


def _unresolved_formula_error(pending: Mapping[str, Column], known: Mapping[str, Column], path: Path) -> SettingError:
    """Return the error for the first pending formula, which is circular or uses a column that is not numeric."""
    name, column = next(iter(pending.items()))
    unresolved = next(source for source in column.source_columns if source not in known)
    reason = (
        "depends on itself" if unresolved in pending else f"is not a column with numbers; {suggest(unresolved, known)}"
    )
    return SettingError(f"{path}, column {name!r}: from = {column.source!r}: {unresolved!r} {reason}")


def _complete_column(column: Column, known: Mapping[str, Column], path: Path) -> Column:
    """Return a derived column with the kind, unit and decimals that follow from its formula and its sources."""
    assert column.formula is not None
    sources = [known[name] for name in column.formula.columns]
    type = column.kind or type_of(column.formula, known)
    if not type:
        raise SettingError(
            f"{path}, column {column.name!r}: from = {column.source!r} has invalid date arithmetic; only subtract "
            "dates, or add numbers of days"
        )
    kind, unit = KINDS[type]
    digits = column.decimals
    if type == "number" and digits is None and sources:
        source_decimals = [0 if source.unit == SINCE else source.decimals for source in sources]
        digits = None if None in source_decimals else max(map(int, filter(None, source_decimals)), default=0)
    if kind != "number":
        digits = 0 if type == "date" else max(1, *(source.decimals or 0 for source in sources if _is_time(source)), 1)
    return Column(
        column.name, "derived", kind, unit=column.unit or unit, decimals=digits, declared=True, formula=column.formula
    )


def type_of(formula: Formula, known: Mapping[str, Column]) -> str:
    """Return the type of a formula's result, or "" for invalid date arithmetic.

    A date plus a number of days is a date. The difference of two dates is in days or, with times, a time span.
    """
    date_weight = 0.0  # the sum of the coefficients of dates: 1 gives a date, and 0 a difference
    only_dates_and_times = True
    whole_days = True
    for powers, factor in formula.terms:
        columns = [known[name] for name, _ in powers]
        is_linear = [exponent for _, exponent in powers] == [1]
        if any(column.unit == SINCE for column in columns):
            if not is_linear:
                return ""
            date_weight += factor
            whole_days &= columns[0].decimals == 0
        else:
            only_dates_and_times &= is_linear and _is_time(columns[0])
            whole_days &= not any(map(_is_time, columns))
    if abs(date_weight - 1) < 1e-9:
        return "date" if whole_days else "date and time"
    if abs(date_weight) > 1e-9:
        return ""
    return "time span" if only_dates_and_times and formula.terms and not whole_days else "number"


def _is_time(column: Column) -> bool:
    """Return whether a column has times of day or durations."""
    return column.unit in (HOURS, SPAN_HOURS)


def check_near(columns: Mapping[str, Column], path: Path) -> None:
    """Raise SettingError if a `near` formula refers to anything but these numeric columns, or is circular."""
    near = {name: column.near for name, column in columns.items() if column.near is not None}
    for name, formula in near.items():
        if unknown := [source for source in formula.columns if source not in columns]:
            reason = f"{unknown[0]!r} is not a column with numbers of its own; {suggest(unknown[0], columns)}"
            raise SettingError(f"{path}, column {name!r}: near = {str(formula)!r}: {reason}")
        dependencies = {*formula.columns}
        while (
            indirect := {each for source in dependencies & near.keys() for each in near[source].columns} - dependencies
        ):
            dependencies |= indirect
        if name in dependencies:
            raise SettingError(
                f"{path}, column {name!r}: near = {str(formula)!r} leads back to {name!r}; leave one out"
            )


def check_formulas(table: CellTable, schema: Schema, x: Array, path: Path) -> None:
    """Check that formula columns match x[s, d] up to their last digit, and that no formula uses the label."""
    label = next(column.name for column in schema.columns if column.role == "target")
    for column in schema.columns:
        formulas = [formula for formula in (column.formula, column.near) if formula is not None]
        if any(label in formula.columns for formula in formulas):
            raise SettingError(
                f"{path}, column {column.name!r}: a formula may not refer to the label {label!r}, as rows are drawn "
                "for each label; leave it out"
            )

    values = formula_features(schema, x)
    for column in schema.columns:
        if column.formula is None or column.name not in table.columns:
            continue

        # A cell may be off by one step of its last digit, and by the rounding of float32. An empty one is NaN, which
        # never counts as a mismatch.
        cells = table.columns[column.name]
        numbers = np.array([float(cell) if number(cell) else np.nan for cell in cells])
        step = kind_of(column.kind, column.name).step(column) or 0.0
        error = np.abs(numbers - values[column.name][:, 0]) - 1e-6 * np.abs(numbers)
        mismatched = error > 1.01 * step
        if mismatched.any():
            row = int(mismatched.argmax())
            # Errors within half of the last written digit suggest that the cells were only rounded.
            digits = max(map(decimals, filter(number, {*cells})))
            rounded = column.kind == "number" and not (error > 0.51 * 10.0**-digits).any()
            remedy = f"as its cells are rounded, add decimals = {digits} there" if rounded else "correct one of them"
            raise SettingError(
                f"{table.place(row)}: column {column.name!r} has {_format_value(column, numbers[row])}, and {path} "
                f"computes {_format_value(column, values[column.name][row, 0])} by {column.source}, as in "
                f"{int(mismatched.sum()):,} of {len(numbers):,} rows; {remedy}"
            )


def _format_value(column: Column, value: float) -> str:
    return str(kind_of(column.kind, column.name).cells(column, np.array([[value]]))[0])
