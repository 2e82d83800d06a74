"""Estimates the number of decimal places of undeclared numeric columns from counts."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from fedgen.parameters import Array
from fedgen.plugins.tables.columns import SPAN_HOURS, kind_of
from fedgen.plugins.tables.hours import HOURS
from fedgen.plugins.tables.schema import Column, Schema
from fedgen.plugins.tables.synthetic.grid import Numbers, Whole

MAX_DECIMALS = 6
"""The maximum number of decimal places of numbers that are not results of computations."""

SECONDS = 2
"""The precision code of times with seconds; 1 means minutes."""

FEW = 0.02
"""The fraction of rows that may have more digits than the others."""

FLOAT32_EPSILON = 2.0**-23
"""The relative error of float32."""


def undeclared_columns(schema: Schema) -> tuple[Column, ...]:
    """Return the columns of unknown precision: numbers without decimals, and times or durations without a range."""
    return tuple(
        column
        for column in schema.columns
        if column.role == "feature" and column.step is None and _max_precision(column)
        if (column.decimals is None if column.kind == "number" else schema.declared and not column.declared)
    )


def _max_precision(column: Column) -> int:
    """Return the highest precision code that is distinguished for a column."""
    if kind_of(column.kind, column.name).step(column) is None:
        return 0
    return MAX_DECIMALS + 1 if column.kind == "number" else SECONDS if column.unit in (HOURS, SPAN_HOURS) else 0


def count_digits(columns: Sequence[Column], x: Array) -> Numbers:
    """Count the rows of x[n, features] that need 0, 1, 2, ... digits. A row adds 1 per column."""
    return np.concatenate(
        [np.zeros(0), *(np.bincount(_digits(c, x), minlength=_max_precision(c) + 1) for c in columns)]
    )


def _digits(column: Column, x: Array) -> Whole:
    """Return the number of digits [n] that each value needs."""
    numbers = x[:, column.first].astype(np.float64)
    units = [60, 3600] if column.kind != "number" else [10**digits for digits in range(MAX_DECIMALS + 1)]
    scaled = np.abs(numbers)[:, None] * units
    exact = np.abs(scaled - scaled.round()) <= np.maximum(0.02, scaled * FLOAT32_EPSILON)
    digits = np.where(exact.any(1), exact.argmax(1), len(units)) + (column.kind != "number")
    if column.gaps:
        digits = np.where(x[:, column.first + 1] > 0.5, 0, digits)
    return np.asarray(digits, np.int64).clip(0, _max_precision(column))


def size_of_digits(columns: Sequence[Column]) -> int:
    return sum(_max_precision(column) + 1 for column in columns)


def estimate_digits(columns: Sequence[Column], counts: Numbers, noise: float) -> tuple[int, ...]:
    """Return the digits that suffice for nearly all rows of each column, given the noise in each count."""
    digits = []
    for of_column in (
        np.split(counts, np.cumsum([_max_precision(column) + 1 for column in columns])[:-1]) if columns else ()
    ):
        needing_more = of_column[::-1].cumsum()[::-1] - of_column  # rows that need more than these
        allowed = np.maximum(FEW * of_column.sum(), 3 * noise * np.sqrt(np.arange(len(of_column))[::-1]))
        digits.append(int((needing_more <= allowed).argmax()))
    return tuple(digits)


def with_digits(schema: Schema, digits: Mapping[str, int]) -> Schema:
    """Set the estimated decimal places of the undeclared columns."""
    columns = [
        replace(column, decimals=digits[column.name])
        if digits.get(column.name, MAX_DECIMALS + 1) <= (MAX_DECIMALS if column.kind == "number" else SECONDS)
        else column
        for column in schema.columns
    ]
    return replace(schema, columns=tuple(columns))
