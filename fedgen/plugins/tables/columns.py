"""The column types. To add one, define its class here and list it in `KINDS`."""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from decimal import Decimal
from math import floor, inf
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fedgen.basics.arrays import Array
from fedgen.basics.notes import quoting_cells
from fedgen.errors import SettingError
from fedgen.files.categories import are_codes, most_categories
from fedgen.files.numerals import Mark, Numerals
from fedgen.files.table import CellTable, are_numbers, number
from fedgen.files.toml_json import toml_key
from fedgen.plugins.tables.column_kind import Category, CellForm, ColumnKind, NotationKind, ReadingHints, YesNo
from fedgen.plugins.tables.dates import (
    BIRTH_SERIALS,
    MIN_DATE_FRACTION,
    SERIALS,
    SINCE,
    YEAR,
    AmbiguousDates,
    ConflictingFormats,
    format_dates,
    format_of,
    future_dates,
    has_date_name,
    has_date_word,
    is_birth_date_name,
    placeholder_dates,
    serials_of,
    whole_days,
)
from fedgen.plugins.tables.hours import DAY, HOURS, clock, has_seconds, lengths_of
from fedgen.plugins.tables.inference.column_roles import is_code_column

if TYPE_CHECKING:
    from fedgen.plugins.tables.schema import Column


class AmbiguousCell(SettingError):
    """A number or date that can be read in two ways. A caller may give another remedy for the same `problem`."""

    def __init__(self, problem: str, remedy: str) -> None:
        super().__init__(problem, remedy)
        self.problem, self.remedy = problem, remedy

    def __str__(self) -> str:
        return f"{self.problem}; {self.remedy}"


GROUPED = re.compile(r"[-+]?([1-9][0-9]{0,2}\.[0-9]{3}|[0-9]+)")
"""A number whose point may also be a thousands separator."""


MAX_DECIMALS = 20
"""The maximum number of decimals to which values are rounded; with more, rounding would change them."""

MAX_STEP_DECIMALS = 9
"""The maximum number of decimal places that distinguish two numbers."""


class Number(ColumnKind):
    """A numeric column, written with as many decimals as the file has."""

    name = "number"
    parses_all_columns = True

    def read(self, table: CellTable, names: Iterable[str], hints: ReadingHints) -> CellTable:
        return plain_numbers(table, names, hints)

    def form(self, cells: Collection[str], unit: str) -> CellForm | None:
        return CellForm(unit=unit, decimals=most_decimals(cells)) if are_numbers(cells) else None

    def cells(self, column: Column, x: Array) -> Array:
        values = x[:, 0]
        if column.decimals is None or column.decimals > MAX_DECIMALS:
            return values
        return values.round().astype(np.int64) if column.decimals == 0 else values.round(column.decimals)

    def step(self, column: Column) -> float | None:
        if column.step is not None:
            return column.step
        return 10.0 ** -(MAX_STEP_DECIMALS if column.decimals is None else min(column.decimals, MAX_STEP_DECIMALS))


def decimals(cell: str) -> int:
    """Count the decimal places of a number.

    >>> [decimals(cell) for cell in ("12", "1.50", "2.5e-3", "1e3")]
    [0, 2, 4, 0]
    """
    if "e" in cell or "E" in cell:
        return max(0, -int(Decimal(cell).as_tuple().exponent))
    return len(cell.partition(".")[2])


def most_decimals(cells: Collection[str]) -> int:
    """Return the largest number of decimal places among the cells.

    >>> most_decimals(["12", "1.50", "0.5"]), most_decimals(["1.5", "2.5e-3"])
    (2, 4)
    """
    text = " ".join(cells)
    if "e" in text or "E" in text:
        return max(map(decimals, cells))
    digits = 0
    while re.search(rf"\.\S{{{digits + 1}}}", text):
        digits += 1
    return digits


def are_plain(cells: Collection[str]) -> bool:
    """Return whether all cells are Python numbers whose points cannot be thousands separators.

    >>> are_plain(["1.234", "5.6"]), are_plain(["1.234", "5"]), are_plain(["1", "5"])
    (True, False, True)
    """
    may_have_thousands = any("." in cell for cell in cells) and all(map(GROUPED.fullmatch, cells))
    return are_numbers(cells) and not may_have_thousands


def plain_numbers(table: CellTable, names: Iterable[str], hints: ReadingHints) -> CellTable:
    """Convert the numbers of the named columns to Python literals, or fail at an ambiguous decimal mark."""
    # First collect the decimal marks of the unambiguous columns. They help to decide cells such as "1,234" in others.
    numerals_by_column: dict[str, Numerals] = {}
    marks: dict[str, Mark] = {}
    for name in names:
        distinct = table.cells_with_value(name, hints.empty)
        if are_plain(distinct):
            if any("." in cell for cell in distinct) and name not in table.typed:
                marks[name] = "."
        elif numerals := hints.reader.numerals(distinct):
            numerals_by_column[name] = numerals
            if numerals.decided:
                marks[name] = numerals.decided
    known = _decimal_mark_of_file(table, marks, hints)
    if not numerals_by_column:
        return replace(table, decimal=known, marks=marks)

    # Then rewrite the columns that are not Python literals yet, and record their units and notation.
    columns = dict(table.columns)
    units = {name: numerals.unit for name, numerals in numerals_by_column.items() if numerals.unit}
    forms = {}
    warnings = [*table.warnings]
    for name, numerals in numerals_by_column.items():
        mark = _decimal_mark(table, name, numerals, marks, hints)
        read = numerals.readings[mark]
        columns[name] = [read.get(cell, cell) for cell in columns[name]]
        if numerals.open:
            marks[name] = mark
        if name in units:
            forms[name] = _number_form(next(iter(numerals.readings.values())), units[name])
        if bounds := {cell: read[cell] for cell in numerals.bounds & read.keys()}:
            warnings.append(_censoring_remark(table, name, bounds))

    return replace(
        table,
        columns=columns,
        units={**table.units, **units},
        number_forms={**table.number_forms, **forms},
        decimal=known,
        marks=marks,
        warnings=tuple(warnings),
    )


def _number_form(cells: Iterable[str], unit: str) -> str:
    """Return the pattern with which a column writes a number and its unit.

    >>> _number_form(["CHF 12.50"], "CHF"), _number_form(["5%"], "%"), _number_form(["-2 kg"], "kg")
    ('CHF #', '#%', '# kg')
    """
    before, _, after = next(iter(cells)).partition(unit)
    if not before.strip("-+( "):
        return f"{unit}{' ' * after[:1].isspace()}#"
    return f"#{' ' * before[-1:].isspace()}{unit}"


def _censoring_remark(table: CellTable, name: str, numbers: Mapping[str, str]) -> str:
    """Return a remark on censored cells such as "<5", given {cell: number read}."""
    bound = min(numbers)
    rows = sum(cell in numbers for cell in table.columns[name])
    where = f"{rows:,} row{'s' * (rows > 1)}"
    return quoting_cells(
        f"column {name!r} has {bound!r} or the like in {where}, read as {numbers[bound]}; for another number, set "
        f'same = {{ {toml_key(name)} = {{ {toml_key(bound)} = "..." }} }}',
        unquoted=f"column {name!r} has bounds instead of numbers in {where}, which are read as numbers",
    )


def invalid_numbers(cells: Iterable[str], hints: ReadingHints) -> set[str]:
    """Return the cells of a numeric column that are not numbers or have another unit than most cells.

    >>> hints = ReadingHints([""])
    >>> invalid_numbers(["70,5", "old", "71,5", ""], hints), invalid_numbers(["1 kg", "2 kg", "3 m"], hints)
    ({'old'}, {'3 m'})
    """
    distinct = {cell for cell in {*cells} if cell.lower() not in hints.empty}
    if are_numbers(distinct) or hints.reader.numerals(distinct):
        return set()
    read = {cell: hints.reader.numerals([cell]) for cell in distinct}
    units = Counter(numerals.unit for numerals in read.values() if numerals)
    usual = max(units, key=lambda unit: (units[unit], unit), default="")
    return {cell for cell, numerals in read.items() if numerals is None or numerals.unit != usual}


def _decimal_mark_of_file(table: CellTable, marks: Mapping[str, Mark], hints: ReadingHints) -> Mark | None:
    """Return the decimal mark that was given, that the columns' `marks` share, or that a related table had."""
    like = hints.like
    common = {*marks.values()}
    if not common and like is not None and like.decimal is not None and _is_separated_alike(table, like):
        common = {"," if like.decimal == "," else "."}
    return hints.decimal or (next(iter(common)) if len(common) == 1 else None)


def _decimal_mark(
    table: CellTable, name: str, numerals: Numerals, marks: Mapping[str, Mark], hints: ReadingHints
) -> Mark:
    """Decide a column's decimal mark, using the `marks` of the unambiguous columns."""
    if len(numerals.readings) == 1:
        return next(iter(numerals.readings))
    if name in table.typed:
        return "."
    related_marks = hints.like.marks if hints.like is not None and hints.reader.extra_checks else {}
    shared_columns = marks.keys() & related_marks.keys()
    same_convention = (
        all(marks[other] == related_marks[other] for other in shared_columns)
        if shared_columns
        else _is_separated_alike(table, hints.like)
    )
    if hints.decimal is None and same_convention and name in related_marks:
        return related_marks[name]
    if known := _decimal_mark_of_file(table, marks, hints):
        return known
    cells: Sequence[str] = table.columns[name]
    integers = [cell for cell in {*cells} if cell.isdecimal()]
    if related_marks.get(name) != ",":
        if numerals.open == "." and (table.separator == "," or any(len(cell) > 3 for cell in integers)):
            return "."
        # 850 beside 1,024: the comma separates thousands
        if numerals.open == "," and integers and table.separator == ",":
            return "."
    row = next(row for row, cell in enumerate(cells) if numerals.open in cell)
    raise AmbiguousCell(
        f"{table.place(row)}: column {name!r} has {cells[row]!r}, which is {numerals.readings['.'][cells[row]]} or "
        f"{numerals.readings[','][cells[row]]}",
        'set decimal = "." or decimal = ",", whichever the file has in fractions',
    )


def _is_separated_alike(table: CellTable, like: CellTable | None) -> bool:
    """Return whether the separators are consistent with both tables coming from one source."""
    return like is not None and (table.separator == like.separator or "" in (table.separator, like.separator))


ISO = re.compile(r"[0-9]{4}-|[0-9]+:|[0-9]{5}(\.|$)|(19|20)[0-9]{6}")
"""The beginnings of unambiguous dates and times."""


def date_numbers(
    table: CellTable, name: str, cells: Collection[str], hints: ReadingHints
) -> tuple[Mapping[str, float], str]:
    """Parse a column's distinct dates or times to ({cell: number}, unit). Raises AmbiguousCell."""
    remedy = f"write dates as 2025-01-31, or set ignore = [{name!r}]"
    is_date_column = hints.like is not None and hints.like.units.get(name) == SINCE
    is_date_column |= hints.reader.extra_checks and has_date_name(name)
    days = BIRTH_SERIALS if hints.reader.extra_checks and is_birth_date_name(name) else SERIALS
    try:
        serials = serials_of("date" if is_date_column else name, cells, days) if cells else None
        dates = serials or hints.reader.dates(cells, name)
    except AmbiguousDates as error:
        row = table.columns[name].index(str(error))
        raise AmbiguousCell(
            f"{table.place(row)}: column {name!r} has {str(error)!r}, which can be read as two dates", remedy
        ) from error
    except ConflictingFormats as error:
        first, second = error.args
        raise AmbiguousCell(
            f"{table.place(table.columns[name].index(second))}: column {name!r} has {second!r}, and {first!r} "
            "elsewhere, which cannot have one form",
            remedy,
        ) from error
    return (dates.values, dates.unit) if dates else ({}, "")


def _late_births(table: CellTable) -> Iterator[str]:
    """Yield a remark on each column with past birth dates over a year after all other dates of the table."""
    dated = [name for name, unit in table.units.items() if unit == SINCE and name in table.columns]
    births = [name for name in dated if is_birth_date_name(name)]
    last = {name: max(map(float, filter(number, table.distinct(name))), default=0.0) for name in dated if births}
    latest = max((name for name in last if name not in births), key=last.__getitem__, default=None)
    for name in births:
        if latest is not None and last[name] > last[latest] + 1 and not future_dates(name, {name: last[name]}):
            yield quoting_cells(
                f"column {name!r} has days after all of {latest!r}, up to {2000 + floor(last[name])}; where they are a "
                f"century earlier, write years with four digits, or set ignore = [{name!r}]",
                unquoted=f"column {name!r} has days after all of {latest!r}, which may be a century earlier",
            )


class Date(NotationKind):
    """A column of dates or times of day, in any format."""

    name = "date"
    plural = "dates"

    def numbers(
        self, table: CellTable, name: str, cells: Collection[str], hints: ReadingHints
    ) -> tuple[Mapping[str, float], str]:
        return date_numbers(table, name, cells, hints)

    def read(self, table: CellTable, names: Iterable[str], hints: ReadingHints) -> CellTable:
        table = super().read(table, names, hints)
        return replace(table, warnings=(*table.warnings, *_late_births(table))) if hints.reader.extra_checks else table

    def no_answers(self, cells: Collection[str], numbers: Mapping[str, float], unit: str) -> Collection[str]:
        return placeholder_dates(cells, numbers) if unit == SINCE else ()

    def implausible(self, name: str, numbers: Mapping[str, float], unit: str) -> Collection[str]:
        return future_dates(name, numbers) if unit == SINCE else ()

    def format(self, name: str, cells: Collection[str]) -> str:
        return "" if all(map(ISO.match, cells)) else next(iter(format_of(cells, name)), "")

    def decimals(self, values: NDArray[np.float64], unit: str) -> int:
        """Return 0 for dates without a time, 1 for minutes and 2 for seconds."""
        if whole_days(values, unit):
            return 0
        return 1 + has_seconds(values if unit == HOURS else values * YEAR * 24)

    def decimals_written(self, cells: Collection[str]) -> int:
        return 2 if any(cell.count(":") > 1 for cell in cells) else 0

    def cells(self, column: Column, x: Array) -> Array:
        return format_dates(x[:, 0], column.unit, whole=column.decimals == 0, seconds=column.decimals == 2)

    def step(self, column: Column) -> float | None:
        """Return the declared step, or else a day, a minute or a second."""
        if column.step is not None:
            return column.step
        parts = 86_400 if column.decimals == 2 else 1440
        if column.unit != SINCE:
            return 24 / parts
        return 1 / YEAR if column.decimals == 0 else 1 / YEAR / parts

    def formula_scale(self, column: Column) -> float:
        return YEAR if column.unit == SINCE else 1 / 24


SPAN_HOURS = "hours"

MINUTES = {SINCE: 1440 * YEAR, HOURS: 60, SPAN_HOURS: 60}
"""The number of minutes in each unit of time columns."""


def span_numbers(
    table: CellTable, name: str, cells: Collection[str], hints: ReadingHints
) -> tuple[Mapping[str, float], str]:
    """Parse a column's distinct durations to ({cell: hours}, unit), or return ({}, "") if too few are durations."""
    lengths = lengths_of(cells)
    return (lengths, SPAN_HOURS) if cells and len(lengths) >= MIN_DATE_FRACTION * len(cells) else ({}, "")


class TimeSpan(NotationKind):
    """A column of durations, which differ from times of day by being negative or longer than a day."""

    name = "time span"
    plural = "time spans"

    def read(self, table: CellTable, names: Iterable[str], hints: ReadingHints) -> CellTable:
        """Parse the columns with a negative duration or one over a day, also if only the related table had one."""
        related_kinds = {} if hints.like is None else hints.like.kinds
        min_hours = 0 if hints.reader.extra_checks else -inf
        durations = [
            name
            for name in names
            if related_kinds.get(name) == self.name
            or any(
                not min_hours <= hours <= DAY or "day" in cell
                for cell, hours in lengths_of(table.distinct(name)).items()
            )
        ]
        return super().read(table, durations, hints)

    def numbers(
        self, table: CellTable, name: str, cells: Collection[str], hints: ReadingHints
    ) -> tuple[Mapping[str, float], str]:
        return span_numbers(table, name, cells, hints)

    def decimals(self, values: NDArray[np.float64], unit: str) -> int:
        """Return 1 for minutes and 2 for seconds."""
        return 1 + has_seconds(values)

    def decimals_written(self, cells: Collection[str]) -> int:
        return 2 if any(cell.count(":") > 1 for cell in cells) else 0

    def cells(self, column: Column, x: Array) -> Array:
        return clock(x[:, 0], seconds=column.decimals == 2, digits=1)

    def step(self, column: Column) -> float | None:
        return column.step or (1 / 60 if column.decimals != 2 else 1 / 3600)

    def formula_scale(self, column: Column) -> float:
        return 1 / DAY


NOTATION_PARSERS = {"date": date_numbers, "time span": span_numbers}
"""The parser of each `NotationKind` type."""

KINDS: tuple[ColumnKind, ...] = (YesNo(), Number(), TimeSpan(), Date())
"""The types in the order in which they are tried on a column."""

CATEGORY = Category()
"""The type of all other columns."""


def read(table: CellTable, names: Iterable[str], apart: Collection[str], hints: ReadingHints) -> CellTable:
    """Convert the named columns to Python number literals. `apart` names the label and client columns."""
    names = [*names]
    if hints.reader.extra_checks:
        table = with_codes(table, names, hints.empty)
    for kind in KINDS:
        unread_names = [
            name for name in names if name not in table.kinds and (kind.parses_all_columns or name not in apart)
        ]
        table = kind.read(table, unread_names, hints)
    return table


def with_codes(table: CellTable, names: Iterable[str], empty: Collection[str]) -> CellTable:
    """Mark as categorical the named columns whose numbers are codes that several rows share."""
    codes = []
    max_categories = most_categories(len(table.places))
    for name in names:
        distinct = table.cells_with_value(name, empty)
        are_few = len(distinct) <= max_categories and not has_date_word(name)
        values_repeat = 2 * len(distinct) <= len(table.places)
        if are_few and (are_codes(distinct) or (values_repeat and is_code_column(name, distinct))):
            codes.append(name)
    return replace(table, kinds={**table.kinds, **dict.fromkeys(codes, CATEGORY.name)}) if codes else table


def kind_of(name: str, column: str) -> ColumnKind:
    """Return the type with this name, or raise SettingError that names the column."""
    known: dict[str, ColumnKind] = {}
    for kind in (*KINDS, CATEGORY):
        known.setdefault(kind.name, kind)
    if name not in known:
        raise SettingError(
            f"column {column!r} is of the kind {name!r}, and this fedgen knows {', '.join(known)}; use the "
            "version that wrote it"
        )
    return known[name]
