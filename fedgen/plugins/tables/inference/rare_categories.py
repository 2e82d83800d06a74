"""Merges the rare categories of a feature, whose names would identify individuals in an export or a schema file."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import replace
from itertools import compress

import numpy as np
from numpy.typing import NDArray

from fedgen.basics.notes import quoting_cells
from fedgen.data.embedded.embeddings import EncodedInputReader
from fedgen.data.start_run import earlier_input_reader
from fedgen.errors import SettingError
from fedgen.files.categories import MIN_CATEGORY_ROWS, reading
from fedgen.files.table import CellTable
from fedgen.plugins.tables.column_features import OTHER, parser_of
from fedgen.plugins.tables.declared.schema_file import DeclaredColumn
from fedgen.plugins.tables.new_rows import TableForm
from fedgen.plugins.tables.unknown_categories import describe_excess, hash_of, near_spellings

ALL_RARE = "only rare categories"
"""The reason for leaving out a column that merging has made constant."""

IS_SAMPLE = ContextVar("table_is_sample", default=False)


def reading_sample(is_sample: bool = True) -> AbstractContextManager[object]:
    """Merge nothing in the tables that are read in this block: what is rare in a sample may be common in training."""
    return IS_SAMPLE.set(is_sample)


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
    column: DeclaredColumn, cells: Sequence[str], empty: Collection[str], earlier: DeclaredColumn | None, is_kept: bool
) -> DeclaredColumn:
    """Give an inferred column the `earlier` categories if they cover its cells, and otherwise merge its rare ones."""
    if column.kind != "category":
        return column
    if earlier is not None and earlier.kind == "category":
        missing = "category" if earlier.missing == "category" else column.missing
        continued = replace(column, categories=earlier.categories, outside=earlier.outside, missing=missing)
        if _covers(continued, column.categories, empty):
            if continued.outside != "other":
                return continued
            continued = replace(continued, rare_share=earlier.rare_share or 0.0)
            return continued if IS_SAMPLE.get() else _with_merged_cells(continued, cells, empty)
    merged = None if is_kept or IS_SAMPLE.get() else merge_rare(column.categories, Counter(cells), empty)
    if merged is None:
        return column
    return _with_merged_cells(replace(column, categories=tuple(merged), outside="other"), cells, empty)


def _merged_cells(column: DeclaredColumn, cells: Sequence[str], empty: Collection[str]) -> Counter[str]:
    """Return {cell: rows} of the cells that become "other"."""
    parse = parser_of(column, empty)
    return Counter({cell: rows for cell, rows in Counter(cells).items() if parse(cell)[1]})


def _with_merged_cells(column: DeclaredColumn, cells: Sequence[str], empty: Collection[str]) -> DeclaredColumn:
    merged = _merged_cells(column, cells, empty)
    share = max(round(merged.total() / len(cells), 4), column.rare_share or 0.0)
    return replace(column, rare_share=share, merged=frozenset(map(hash_of, merged)))


def check_continued(
    column: DeclaredColumn, earlier: DeclaredColumn, cells: Sequence[str], empty: Collection[str]
) -> None:
    """Refuse frequent categories that the "other" of `model.weights` would swallow, as `predict` does."""
    if column.outside != "other" or column.categories != earlier.categories:
        return
    merged = _merged_cells(column, cells, empty)
    frequent = Counter({cell: rows for cell, rows in merged.items() if rows >= MIN_CATEGORY_ROWS})
    problem = describe_excess(replace(earlier, rare_share=earlier.rare_share or 0.0), frequent, len(cells))
    for cell, category in near_spellings(frequent, earlier.categories).items():
        problem = f"column {column.name!r} has {cell!r}, and training had {category!r}; correct it, or write {OTHER!r}"
    if problem:
        raise SettingError(f"model.weights were trained on other categories: {problem}")


def check_remains(column: DeclaredColumn, empty: Collection[str], where: str) -> None:
    """Refuse a column that the user has named, and of which merging has left no category."""
    if column.outside == "other" and {*map(str.lower, column.categories)} <= {OTHER, *empty}:
        raise SettingError(
            f"{where}: each category of column {column.name!r} has fewer than {MIN_CATEGORY_ROWS} rows, so none would "
            f"reach the model; name it in both categorical and keep, and exports will name its values, or set "
            f"ignore = [{column.name!r}]"
        )


def _covers(column: DeclaredColumn, cells: Collection[str], empty: Collection[str]) -> bool:
    """Return whether a column has a feature for each of these cells."""
    return all(
        index is not None and index >= 0 and (column.outside == "other" or not objection)
        for index, objection in map(parser_of(column, empty), cells)
    )


def note_merged_test_cells(
    columns: Iterable[DeclaredColumn], table: CellTable, test: NDArray[np.bool_], empty: Collection[str]
) -> Iterator[str]:
    """Yield a remark on each column in which "other" hides a misspelling that only test rows have."""
    for column in (each for each in columns if each.merged):
        cells = table.columns[column.name]
        unseen = _merged_cells(column, cells, empty).keys() - compress(cells, ~test)
        if near := near_spellings(sorted(unseen), column.categories):
            cell = next(iter(near))
            yield quoting_cells(
                f"column {column.name!r} has {cell!r} in test rows alone, and {near[cell]!r} in training; correct what "
                "is misspelt",
                unquoted=f"column {column.name!r} has categories in test rows alone",
            )
