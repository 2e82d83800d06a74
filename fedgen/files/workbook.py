"""Reads sheets of Excel workbooks as rows of text cells."""

import re
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from functools import cache
from importlib import import_module
from itertools import islice
from math import isfinite
from pathlib import Path
from typing import IO, Any
from zipfile import BadZipFile, ZipFile

from fedgen.errors import SettingError, suggest
from fedgen.files.delimited import LINE
from fedgen.files.packed_rows import Row
from fedgen.files.progress import EVERY, report_reading
from fedgen.files.shared.outages import raise_if_outage
from fedgen.files.text import MOST_BYTES

WITH_SHEET = re.compile(r"(.+\.xls[xm])(?:#(.+))?", re.IGNORECASE)
"""A workbook's name with an optional sheet, as in stays.xlsx#Basel."""

ROWS_FOR_TABLE = 200
"""The number of rows from which it is inferred whether a sheet has a table."""

NEEDED = "openpyxl is not installed; pip install openpyxl, or save it as CSV"


def is_workbook(path: Path) -> bool:
    """Return whether a path has the name of a workbook, with or without a sheet."""
    return WITH_SHEET.fullmatch(path.name) is not None


def file_of(path: Path) -> Path:
    """Return a path without the name of its sheet.

    >>> file_of(Path("stays.xlsx#Basel")).name, file_of(Path("stays.csv")).name
    ('stays.xlsx', 'stays.csv')
    """
    named = WITH_SHEET.fullmatch(path.name)
    return path.with_name(named[1]) if named and named[2] and not path.exists() else path


@dataclass(frozen=True)
class Sheet:
    """A sheet's rows, a remark on ignored sheets, and the indices of the columns with cells stored as floats."""

    rows: list[Row]
    remark: str
    fractions: Set[int]


def sheet_rows(path: Path, blank_rows: bool = False) -> Sheet:
    """Read the named sheet, or the only one with a table. `blank_rows` keeps blank rows, except trailing ones."""
    file = file_of(path)
    with _open_workbook(file) as book:
        sheet, remark = _choose_sheet(book, file, path.name.removeprefix(f"{file.name}#") if file != path else "")
        rows: list[Row] = []
        fractions = set[int]()
        last = 0
        for number, cells, own_fractions in _rows(sheet):
            fractions.update(own_fractions)
            if number % EVERY == 0:
                report_reading(file.name, f"{number:,} rows")
            if any(map(LINE.search, cells)):
                last = len(rows) + 1
                rows.append((number, cells))
            elif blank_rows:
                rows.append((number, cells))
        _check_computed(sheet, file)
    width = max((len(cells) for _, cells in rows), default=0)  # empty cells at the end of a row are not stored
    return Sheet([(number, cells + [""] * (width - len(cells))) for number, cells in rows[:last]], remark, fractions)


@contextmanager
def _open_workbook(file: Path) -> Iterator[Any]:
    try:
        openpyxl = import_module("openpyxl")
    except ImportError as error:
        raise SettingError(f"{file} is an Excel workbook, and {NEEDED}") from error

    # The handlers below also cover the caller's block, since a read-only workbook is parsed only while it is read.
    try:
        # A workbook is a zip archive, and the limit applies to its unpacked size.
        with ZipFile(file) as archive:
            size = sum(entry.file_size for entry in archive.infolist())
        if size > MOST_BYTES:
            raise SettingError(
                f"{file} holds more than {MOST_BYTES >> 30} GiB, which is all that is read; save it as Parquet, or in "
                "parts"
            )

        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # about unsupported features, such as data validation
            book = openpyxl.load_workbook(file, read_only=True, data_only=True, keep_links=False)
            try:
                yield book
            finally:
                book.close()
    except SettingError:
        raise
    except FileNotFoundError as error:
        raise SettingError(f"{file} does not exist") from error
    except BadZipFile as error:
        raise SettingError(
            f"{file} is not a readable Excel workbook; save it as .xlsx again, without a password, or as CSV"
        ) from error
    except Exception as error:  # of openpyxl's own kinds
        raise_if_outage(file, error)
        raise SettingError(f"{file} cannot be read ({type(error).__name__}: {error}); save it as CSV") from error


def _choose_sheet(book: Any, file: Path, name: str) -> tuple[Any, str]:
    """Return the named sheet or else the only one with a table, and a remark if others have content too."""
    sheets = {sheet.title: sheet for sheet in book.worksheets}
    if name:
        matching = [title for title in sheets if title.strip().casefold() == name.strip().casefold()]
        if not matching:
            raise SettingError(f"{file} has no sheet {name!r}; {suggest(name, sheets)}")
        return sheets[matching[0]], ""
    cells = {title: _most_cells(sheet) for title, sheet in sheets.items()}
    filled = [title for title, most in cells.items() if most]
    tables = [title for title in filled if cells[title] > 1] or filled
    tables = [title for title in tables if sheets[title].sheet_state == "visible"] or tables
    if not tables:
        raise SettingError(f"{file} has no rows; expected one per sample")
    if len(tables) > 1:
        raise SettingError(
            f"{file} has a table in {len(tables)} sheets ({', '.join(tables)}); name the one that is meant, such as "
            f"{f'{file.name}#{tables[0]}'!r}"
        )
    others = [title for title in filled if title != tables[0]]
    left_out = f"{file.name}: the table of the sheet {tables[0]!r} is read, and {', '.join(others)} left out"
    return sheets[tables[0]], left_out if others else ""


def _most_cells(sheet: Any) -> int:
    """Return the second largest width among the first rows, and at least 1 if there is any cell."""
    widths = [sum(map(bool, cells)) for _, cells, _ in islice(_rows(sheet), ROWS_FOR_TABLE)]
    return max(sorted(widths)[-2] if len(widths) > 1 else 0, min(1, max(widths, default=0)))


def _rows(sheet: Any) -> Iterator[tuple[int, list[str], list[int]]]:
    """Yield each row's number, its cells as text, and the indices of its floats."""
    sheet.reset_dimensions()  # which some programs write wrongly
    forms: dict[int, str] = {}
    for number, cells in enumerate(sheet.iter_rows(), 1):
        texts = []
        fractions = []
        for place, cell in enumerate(cells):
            value = cell.value
            if value is None or cell.data_type == "e":  # such as #N/A
                texts.append("")
            elif isinstance(value, str):
                texts.append(value)
            else:
                style = cell._style_id
                if style not in forms:
                    forms[style] = cell.number_format
                texts.append(_text(value, forms[style]))
                if isinstance(value, float):
                    fractions.append(place)
        yield number, texts, fractions


def _text(value: Any, form: str) -> str:
    """Format a value as the sheet displays it, but with all digits and with ISO dates.

    >>> [_text(value, form) for value, form in ((0.125, "0%"), (1067, "00000"), (2.5, '0.00 "kg"'), (True, "General"))]
    ['12.5%', '01067', '2.5 kg', 'TRUE']
    """
    if isinstance(value, bool):
        return str(value).upper()
    if isinstance(value, int | float):
        return _number(value, form)
    if isinstance(value, timedelta):
        minutes, seconds = divmod(round(abs(value).total_seconds()), 60)
        sign = "-" if value < timedelta(0) else ""
        return f"{sign}{minutes // 60}:{minutes % 60:02}{f':{seconds:02}' if seconds else ''}"
    if isinstance(value, datetime) and value.time() == time():
        return value.date().isoformat()
    if isinstance(value, datetime | time):
        exact = "auto" if value.second or value.microsecond or "s" in form.lower() else "minutes"
        return value.isoformat(" ", exact) if isinstance(value, datetime) else value.isoformat(exact)
    return value.isoformat() if isinstance(value, date) else str(value)


def _number(value: float, form: str) -> str:
    """Format a number so that its decimal point cannot be mistaken for a thousands separator."""
    digits, unit = _parse_format(form)
    scale = 100 if "%" in QUOTED.sub("", form) else 1
    text = f"{value * scale:.15g}".zfill(digits)
    if re.fullmatch(r"-?[0-9]{1,3}\.[0-9]{3}", text):
        text += "e+0"
    return f"{text} {unit}" if unit and unit != "%" else text + unit


QUOTED = re.compile(r'"[^"]*"')
"""Texts in a number format."""


@cache
def _parse_format(form: str) -> tuple[int, str]:
    """Return the minimum number of integer digits and the unit of a number format.

    >>> [*map(_parse_format, ("00000", "#,##0.00 [$CHF]", '0.0"°C"', "General", "0.00%"))]
    [(5, ''), (0, 'CHF'), (0, '°C'), (0, ''), (0, '%')]
    """
    form = form.partition(";")[0]
    texts = re.findall(r'\[\$([^\]-]+)[^\]]*\]|"([^"]*)"|([%€$£¥](?![^\[]*\]))', form)
    units = [unit for groups in texts for unit in map(str.strip, groups) if unit]
    return len(form) if re.fullmatch("0{2,}", form) else 0, units[0] if len(units) == 1 else ""


UNCOMPUTED = re.compile(rb'<c r="([A-Z]+[0-9]+)"(?: s="[0-9]+")?><f[^>]*(?:/>|>[^<]*</f>)(?:<v ?/>|<v></v>)?</c>')
"""A formula without its value; an empty text, which is one, has the type "str"."""


def _check_computed(sheet: Any, file: Path) -> None:
    """Reject formulas without a cached value, whose cells would be read as empty."""
    with sheet._get_source() as source:
        left = b""
        while piece := source.read(1 << 20):
            if wrong := UNCOMPUTED.search(left + piece):
                raise SettingError(
                    f"{file}: the formula in {sheet.title}!{wrong[1].decode()} has no value yet; open and save the "
                    "workbook in a spreadsheet"
                )
            left = piece[-1000:]


MOST_ROWS = 1 << 20
"""Excel's maximum number of rows per sheet."""

DAY = re.compile(r"(19|2[0-9])[0-9]{2}-[0-9]{2}-[0-9]{2}( [0-9]{2}:[0-9]{2}(:[0-9]{2})?)?")

HOURS = re.compile(r"([0-9]+):([0-9]{2})(?::([0-9]{2}))?")


def check_sheet_rows(count: int) -> None:
    """Raise SettingError unless a sheet holds so many rows below its header."""
    if count >= MOST_ROWS:
        raise SettingError(f"a sheet of Excel has at most {MOST_ROWS:,} rows with its header; write .csv or .parquet")


class NewSheet:
    """Writes a workbook with one sheet. `forms` has the columns' date or number formats, such as "# kg"."""

    def __init__(self, file: IO[bytes], names: Sequence[str], forms: Mapping[str, str]) -> None:
        self._file = file
        self._forms = [forms.get(name, "") for name in names]
        self._book = import_module("openpyxl").Workbook(write_only=True)
        self._sheet = self._book.create_sheet("rows")
        self._rows = 0
        self._cell = import_module("openpyxl.cell").WriteOnlyCell
        self._illegal: re.Pattern[str] = import_module("openpyxl.cell.cell").ILLEGAL_CHARACTERS_RE
        self._sheet.append([self._text(name) for name in names])

    def add(self, rows: Iterable[Sequence[object]]) -> None:
        for row in rows:
            self._rows += 1
            check_sheet_rows(self._rows)
            self._sheet.append([self._value(cell, form) for cell, form in zip(row, self._forms, strict=True)])

    def close(self) -> None:
        self._book.save(self._file)

    def _value(self, cell: object, form: str) -> object:
        if isinstance(cell, str):
            value, shown = _day(cell, form) if form and "#" not in form else (None, "")
            return self._text(cell) if value is None else self._format_cell(value, shown)
        if isinstance(cell, float) and not isfinite(cell):
            return None if cell != cell else str(cell)
        if "#" not in form or not isinstance(cell, int | float):
            return cell
        if form.strip("# ") == "%":
            digits = len(f"{cell:.15g}".partition(".")[2])
            return self._format_cell(cell / 100, f"0{'.' * (digits > 0)}{'0' * digits}%")
        before, _, after = form.partition("#")
        return self._format_cell(cell, "General".join(f'"{part}"' if part else "" for part in (before, after)))

    def _text(self, text: str) -> object:
        """Return a cell that Excel cannot take for a formula or an error."""
        if text in ("TRUE", "FALSE"):
            return text == "TRUE"
        text = self._illegal.sub("", text)
        if not text.startswith(("=", "#")):
            return text or None
        cell = self._cell(self._sheet, text)
        cell.data_type = "s"
        return cell

    def _format_cell(self, value: object, form: str) -> object:
        cell = self._cell(self._sheet, value)
        cell.number_format = form
        return cell


def _day(text: str, form: str) -> tuple[datetime | timedelta | None, str]:
    """Parse a date, time or duration, and return it with its number format."""
    if day := DAY.fullmatch(text):
        time_form = f" HH:MM{':SS' * bool(day[3])}" if day[2] else ""
        return datetime.fromisoformat(text), form + time_form
    if length := HOURS.fullmatch(text):
        hours, minutes, seconds = (int(part or 0) for part in length.groups())
        return timedelta(hours=hours, minutes=minutes, seconds=seconds), f"[h]:mm{':ss' * bool(length[3])}"
    return None, ""
