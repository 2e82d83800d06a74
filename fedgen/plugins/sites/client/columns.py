"""Validation of the schema and the scaling that the server supplies, before any row is read."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from math import isfinite
from typing import Any

import numpy as np

from fedgen.contracts.intake import InputReader
from fedgen.data.embedded.embeddings import EncodedInputReader
from fedgen.data.preparation import Preparation
from fedgen.plugins.tables.column_features import CodedColumn, fill_of
from fedgen.plugins.tables.declared.schema_file import DeclaredColumn
from fedgen.plugins.tables.schema import FILLED, Column, Schema
from fedgen.plugins.tables.table_intake import TableInputReader

MAX_SCALE = 1e15
"""Bound on a mean and on 1 / standard deviation, so that scaling a value below 1e23 cannot overflow float32."""


def problems_of(preparation: Preparation, columns: Mapping[str, Any], every_row: bool) -> Iterator[str]:
    """Yield each reason why a site refuses to read its file with this preparation.

    `columns` is the schema that methods receive, as in columns.json, and `every_row` forbids dropping rows.
    """
    for scaling in filter(None, (preparation.scaling, preparation.target_scaling)):
        sizes = scaling.mean.abs(), scaling.deviation, 1 / scaling.deviation.abs()
        if not all(bool(((size >= 0) & (size <= MAX_SCALE)).all()) for size in sizes):
            yield f"the scaling has a mean or a standard deviation outside {1 / MAX_SCALE:g} to {MAX_SCALE:g}"
    if preparation.model_scaling:
        yield "the model has a scaling of its own, and sites accept only that of the samples"
    if _has_duplicates(preparation.targets.names):
        yield "the classes have a name twice"
    table = _table_in(preparation.intake)
    for column in table.columns if table else ():
        if _has_duplicates(column.categories):
            yield f"column {column.name!r} has a category twice"
        if every_row and table and not _keeps_rows(column, table.empty):
            instead = "category" if column.kind == "category" else "mark"
            yield (
                f"rows without {column.name!r} would be dropped, which reveals their exact number; set missing = "
                f'"{instead}" in the schema'
            )
    if columns:
        yield from _differences(Schema.of(columns), preparation, table)


def _table_in(intake: InputReader) -> TableInputReader | None:
    """Return the table reader inside any encoders, or None if the input is not a table."""
    while isinstance(intake, EncodedInputReader):
        intake = intake.inner
    return intake if isinstance(intake, TableInputReader) else None


def _has_duplicates(names: tuple[str, ...]) -> bool:
    return len({*names}) < len(names)


def _keeps_rows(column: DeclaredColumn, empty: tuple[str, ...]) -> bool:
    """Return whether a row with an empty cell is kept or causes an error, and so is never dropped silently."""
    if column.missing == "refuse":
        return True
    if column.kind == "category":
        return column.missing == "category" and any(name.lower() in empty for name in column.categories)
    return column.missing in FILLED and isfinite(fill_of(column))


def _differences(schema: Schema, preparation: Preparation, table: TableInputReader | None) -> Iterator[str]:
    """Yield the inconsistencies between the schema that methods see and the one with which the file is read."""
    if _has_duplicates(tuple(column.name for column in schema.columns)):
        yield "the schema has a column twice"
    for column in schema.columns:
        bounds = [bound for bound in (column.low, column.high) if bound is not None]
        if not all(map(isfinite, bounds)) or bounds != sorted(bounds):
            yield f"column {column.name!r} has no finite range"
        if column.role == "target" and column.categories != preparation.targets.names:
            yield f"column {column.name!r} has other categories than the classes by which the file is read"
    if table is None or table is not preparation.intake:  # methods do not see the features of such columns
        return
    first = 0
    expected = []
    for declared in table.columns:
        coded = CodedColumn(replace(declared, low=0.0, high=0.0), np.empty(0))
        expected.append(_feature_layout(coded.describe(first)))
        first += coded.width
    features = sorted((column for column in schema.columns if column.role == "feature"), key=lambda each: each.first)
    if [*map(_feature_layout, features)] != expected:
        yield "the schema has other columns or categories than those by which the file is read"


def _feature_layout(column: Column) -> tuple[object, ...]:
    """Return the properties of a column that determine its features."""
    return column.name, column.kind, column.first, column.width, column.categories, column.gaps
