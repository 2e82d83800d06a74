"""Merges the rare categories of a feature, whose names would identify individuals in an export or a schema file."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from fedgen.data.embedded.embeddings import EncodedInputReader
from fedgen.data.start_run import earlier_input_reader
from fedgen.files.categories import MIN_CATEGORY_ROWS, reading
from fedgen.plugins.tables.column_features import OTHER, parser_of
from fedgen.plugins.tables.declared.schema_file import DeclaredColumn
from fedgen.plugins.tables.new_rows import TableForm

ALL_RARE = "only rare categories"
"""The reason for leaving out a column that merging has made constant."""


def merge_rare(categories: Sequence[str], rows_by_cell: Mapping[str, int], empty: Collection[str]) -> list[str] | None:
    """Return the categories with "other" in place of the rare ones, or None if none is rare. Missing values stay.

    >>> merge_rare(["3", "4", "?"], {"3": 3, "3.0": 2, "4": 4, "?": 1}, ["?"])
    ['3', '?', 'other']
    """
    rows = Counter[str]()
    for cell, count in rows_by_cell.items():
        rows[reading(cell)] += count
    kept = [name for name in categories if rows[reading(name)] >= MIN_CATEGORY_ROWS or name.lower() in empty]
    if len(kept) == len(categories):
        return None
    return kept if any(name.lower() == OTHER for name in kept) else [*kept, OTHER]


def earlier_columns() -> dict[str, DeclaredColumn]:
    """Return the feature columns of the run or export in `model.weights`, if it has read a table."""
    reader: object = earlier_input_reader()
    reader = reader.inner if isinstance(reader, EncodedInputReader) else reader
    return {column.name: column for column in reader.columns} if isinstance(reader, TableForm) else {}


def with_final_categories(
    column: DeclaredColumn, cells: Sequence[str], empty: Collection[str], earlier: DeclaredColumn | None
) -> DeclaredColumn:
    """Give an inferred column the `earlier` categories if they cover its cells, and otherwise merge its rare ones."""
    if column.kind != "category":
        return column
    if earlier is not None and earlier.kind == "category":
        missing = "category" if earlier.missing == "category" else column.missing
        continued = replace(column, categories=earlier.categories, outside=earlier.outside, missing=missing)
        if _covers(continued, column.categories, empty):
            return continued
    merged = merge_rare(column.categories, Counter(cells), empty)
    return column if merged is None else replace(column, categories=tuple(merged), outside="other")


def _covers(column: DeclaredColumn, cells: Collection[str], empty: Collection[str]) -> bool:
    """Return whether a column has a feature for each of these cells."""
    return all(
        index is not None and index >= 0 and (column.outside == "other" or not objection)
        for index, objection in map(parser_of(column, empty), cells)
    )
