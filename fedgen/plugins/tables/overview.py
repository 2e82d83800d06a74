"""Summarises how a table was read, with one line per column."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

import numpy as np

from fedgen.basics.amounts import format_count
from fedgen.basics.arrays import Array
from fedgen.basics.column_summary import ColumnSummary
from fedgen.plugins.tables.columns import kind_of
from fedgen.plugins.tables.hours import HOURS
from fedgen.plugins.tables.schema import MISSING, Column, Schema

MAX_CATEGORIES = 3
"""The number of categories that are shown."""

MAX_WIDTH = 44
"""The maximum length of a shown value."""

RangeFormat = Callable[[Column, float, float], str]


def summaries(
    schema: Schema,
    x: Array,
    labels: Array,
    kept_codes: Mapping[str, Sequence[str]] | None = None,
    format_range: RangeFormat | None = None,
    min_rows: int = 0,
) -> list[ColumnSummary]:
    """Summarise each column in file order, from the unscaled x[s, d] and labels[s]. See `CellTable.kept_codes`.

    `format_range` replaces `span`, and categories of fewer than `min_rows` rows are counted but not named.
    """
    kept_codes = kept_codes or {}
    return [
        _with_kept_codes(_summary(column, x, labels, format_range or span, min_rows), kept_codes.get(column.name, ()))
        for column in schema.columns
    ]


def _with_kept_codes(summary: ColumnSummary, codes: Sequence[str]) -> ColumnSummary:
    if not codes:
        return summary
    return replace(summary, becomes=f"{summary.becomes}, {' and '.join(codes)} kept, not read as missing")


def _summary(column: Column, x: Array, labels: Array, format_range: RangeFormat, min_rows: int) -> ColumnSummary:
    if column.role == "left out":
        return ColumnSummary(column.name, "nothing", becomes=f"left out: {column.why}")
    if column.role == "derived":
        return ColumnSummary(column.name, column.kind, becomes=f"follows from {column.source}")
    if column.role in ("client", "part"):
        return ColumnSummary(column.name, "owner" if column.role == "client" else "train or test")

    features = x[:, column.first : column.first + column.width]
    is_label = column.role == "target"
    numbers = labels if is_label else features[:, 0]
    imputed = column.filling.cells if column.filling else 0
    empty = int(features[:, 1].sum()) if column.gaps else imputed  # with `gaps`, the second feature marks them

    feature_count = f"{column.width} features" if column.width > 1 else "1 feature"
    becomes = "the label" if is_label else feature_count
    if column.filling is not None and column.filling.cells:
        value = column.filling.value
        shown = f"{100 * value:.0f} % {column.categories[1]}" if column.categories else span(column, value, value)
        becomes += f", missing values are imputed with the {column.filling.by}"
        rows_behind = len(numbers) - imputed if column.filling.by == "mean" else 1  # a median is one row's value
        if rows_behind >= min_rows:
            becomes += f", {shown}"

    # A column without categories is summarised by its range.
    if not column.categories:
        low, high = column.low, column.high  # x may hold them less exactly
        if column.declared or low is None or high is None:
            low, high = float(np.nanmin(numbers)), float(np.nanmax(numbers))
        return ColumnSummary(column.name, _kind(column), format_range(column, low, high), empty, becomes)

    # Count the rows of each category. Categorical features are one-hot; labels and yes/no columns hold an index.
    if column.kind == "category" and not is_label:
        rows = features.sum(0)
    else:  # imputed values have a fraction
        known = numbers[features[:, 1] == 0] if column.gaps else numbers
        known = known[known % 1 == 0]
        rows = np.bincount(known.astype(np.int64), minlength=len(column.categories))
    counts = dict(zip(column.categories, map(int, rows), strict=True))
    absent = sum(counts.pop(name) for name in column.categories if name.lower() in MISSING)
    return ColumnSummary(column.name, column.kind, most_frequent(counts, min_rows), absent or empty, becomes)


def _kind(column: Column) -> str:
    """Return the column's type as a schema file names it."""
    if column.kind == "date":
        return "time" if column.unit == HOURS else "date" if column.decimals == 0 else "date and time"
    return "whole number" if column.kind == "number" and column.decimals == 0 else column.kind


def span(column: Column, low: float, high: float) -> str:
    """Format a range in the column's notation.

    >>> span(Column("age", "feature", decimals=0, unit="years"), 18, 94)
    '18 to 94 years'
    """
    first, last = kind_of(column.kind, column.name).cells(column, np.array([[low], [high]])).tolist()
    unit = f" {column.unit}" if column.unit and column.kind == "number" else ""
    shown = [f"{end:.6g}" if isinstance(end, float) else str(end) for end in (first, last)]
    return f"{' to '.join(dict.fromkeys(shown))}{unit}"


def most_frequent(rows: Mapping[str, int], min_rows: int = 0) -> str:
    """Format the most frequent cells that have at least `min_rows` rows, with their percentages.

    >>> most_frequent({"north": 30, "south": 60, "": 2, "east": 9, "west": 1})
    'south 60 %, north 30 %, east 9 %, 1 more'
    >>> most_frequent({"north": 98, "west": 2}, min_rows=5), most_frequent({"east": 1, "west": 2}, min_rows=5)
    ('north 98 %, 1 more', '2 rare values')
    """
    known = {cell: count for cell, count in rows.items() if cell}
    total = max(1, sum(known.values()))
    order = sorted(known, key=lambda cell: (-known[cell], cell))
    shown = [cell for cell in order[:MAX_CATEGORIES] if known[cell] >= min_rows]
    if order and not shown:
        return format_count(len(order), "rare value")
    named = [f"{_short(cell)} {known[cell] / total:.0%}".replace("%", " %") for cell in shown]
    more = f", {len(order) - len(shown):,} more" if len(order) > len(shown) else ""
    return ", ".join(named) + more


def _short(text: str) -> str:
    return text if len(text) <= MAX_WIDTH else f"{text[: MAX_WIDTH - 3]}..."
