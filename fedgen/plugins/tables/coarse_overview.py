"""The overview of a table that a report may show: rounded ranges, and no rare category."""

from math import ceil, floor

from fedgen.basics.arrays import Array
from fedgen.basics.column_summary import ColumnSummary
from fedgen.data.round_ranges import round_bounds, years
from fedgen.files.categories import MIN_CATEGORY_ROWS
from fedgen.plugins.tables.hours import HOURS
from fedgen.plugins.tables.overview import span, summaries
from fedgen.plugins.tables.schema import Column, Schema

EPOCH_YEAR = 2000
"""Dates are encoded as years since the start of this one."""


def coarse_summaries(schema: Schema, x: Array, labels: Array) -> list[ColumnSummary]:
    """Summarise each column like `summaries`, but without the value of any single row."""
    return summaries(schema, x, labels, format_range=rounded_span, min_rows=MIN_CATEGORY_ROWS)


def rounded_span(column: Column, low: float, high: float) -> str:
    """Format a range that is widened to round numbers, whole hours or years.

    >>> rounded_span(Column("income", "feature", decimals=0), 12_285, 1_484_705)
    '0 to 2000000'
    >>> rounded_span(Column("born", "feature", "date"), -68.5, 4.2)
    '1930 to 2009'
    """
    if column.kind != "date":
        return span(column, *round_bounds(low, high))
    if column.unit == HOURS:
        return f"{floor(low):02}:00 to {ceil(high):02}:00"
    first, last = years(EPOCH_YEAR + floor(low), EPOCH_YEAR + floor(high))
    return str(first) if first == last else f"{first} to {last}"
