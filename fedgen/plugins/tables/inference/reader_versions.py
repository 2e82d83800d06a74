"""The differences between the versions of the table reader. A stored run keeps the version it began with."""

import re
from collections.abc import Collection
from dataclasses import replace
from functools import partial

from fedgen.files.numerals import BOUND, UNIT, Numerals, plain_characters, units_behind
from fedgen.files.table import CellTable
from fedgen.plugins.tables.dates import (
    MIN_DATE_FRACTION,
    Dates,
    Shorthand,
    dates_in,
    dates_of,
    days_by,
    has_date_word,
    readings_of,
)
from fedgen.plugins.tables.hours import HOURS, times_of
from fedgen.plugins.tables.tidy import tidy


class TableReader:
    """The current table reader.

    `extra_checks` enables the detection of totals, numeric codes, missing-value codes, empty columns, clients
    that lose all rows, and mixed number formats.
    """

    extra_checks = True

    def tidy(self, table: CellTable) -> CellTable:
        return tidy(table)

    def numerals(self, cells: Collection[str]) -> Numerals | None:
        return Numerals.of(cells)

    def bare(self, cell: str) -> str:
        """Strip the prefix of a censored number such as "<5"."""
        return BOUND.sub("", cell)

    def dates(self, cells: Collection[str], name: str) -> Dates | None:
        return dates_of(cells, name)

    def dates_in(self, cells: Collection[str], format: str, name: str) -> Dates:
        return dates_in(cells, format, name)


class SecondReader(TableReader):
    """The frozen reader of versions 1 and 2."""

    extra_checks = False

    def tidy(self, table: CellTable) -> CellTable:
        """Treat a workbook or Parquet file as if it were comma-separated text."""
        return table if table.separator else replace(table, separator=",", typed=frozenset())

    def numerals(self, cells: Collection[str]) -> Numerals | None:
        plain = {cell: plain_characters(cell) for cell in cells}
        return Numerals.with_units(plain, UNIT, units_behind(plain.values(), UNIT))

    def bare(self, cell: str) -> str:
        return cell

    def dates(self, cells: Collection[str], name: str) -> Dates | None:
        if times := times_of(cells):
            return Dates(times, HOURS)
        named_like_date = has_date_word(name)
        return days_by(
            cells,
            self._shorthand(name),
            lambda days: bool(readings_of(days, named_like_date, 0.5)),
            partial(readings_of, named_like_date=named_like_date, min_fraction=MIN_DATE_FRACTION),
        )

    def dates_in(self, cells: Collection[str], format: str, name: str) -> Dates:
        return dates_in(cells, format, name, self._shorthand(name), further=False)

    @staticmethod
    def _shorthand(name: str) -> Shorthand:
        return Shorthand.up_to(2029 if re.search("birth|born|dob|geb", name, re.IGNORECASE) else 2039, 2040)


CURRENT_READER = TableReader()

READERS = {1: SecondReader(), 2: SecondReader(), **dict.fromkeys((3, 4, 5, 6, 7, 8), CURRENT_READER)}
"""The reader for each `reading` of the data set "table"."""
