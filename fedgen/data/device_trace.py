"""Reads a trace: a CSV file with the speed, the links and the availability of each client's device.

Its columns are any of `step_s`, `uplink_mbps`, `downlink_mbps`, `latency_s` and `availability`, and these:

- `client` holds numbers from 0 or from 1, or names. Names are matched with those of the data set's clients, or else
  taken in order. Without this column, each row is one client. Every client needs a row, and further ones are ignored.
- `online_from_s` and `online_until_s` replace `availability` by one row per window. A client without a window is always
  online. Times count from `virtual_time.trace_start_s`, and repeat after `virtual_time.availability_period_s`.
"""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from pathlib import Path
from typing import Literal

import numpy as np

from fedgen.basics.amounts import note_unused
from fedgen.basics.arrays import Array
from fedgen.errors import ErrorCollector, SettingError, suggest
from fedgen.files.delimited import IS_SAMPLE, NUMERIC, extract_table, rows_of
from fedgen.files.numerals import READINGS, Mark, plain_characters
from fedgen.files.text import read_text

KEY = "virtual_time.trace"

PROPERTIES = ("step_s", "uplink_mbps", "downlink_mbps", "latency_s", "availability")
"""The properties of a device, which are both keys of [virtual_time] and columns of a trace."""

CLIENT, FROM, UNTIL = "client", "online_from_s", "online_until_s"
COLUMNS = (CLIENT, *PROPERTIES, FROM, UNTIL)
OTHER_NAMES = dict.fromkeys(("client_id", "id", "peer", "device", "device_id"), CLIENT)
SEPARATORS = {".": str.maketrans("", "", ", '"), ",": str.maketrans(",", ".", ". '")}
UNITS = {"s": ("s", "sec", "seconds"), "mbps": ("mbps", "mbit/s"), "availability": ("fraction", "%")}
"""The end of a column's name -> how a row of units below the header may spell its unit."""

YEAR_S = 365 * 86_400
"""Windows that all begin later than this are timestamps, not times since the start of the run."""


def out_of_range(name: str, values: Array) -> tuple[Array, str]:
    """Return which values of a property are invalid, and what is expected instead."""
    if name == "availability":
        return ~((values >= 0) & (values <= 1)), "a fraction from 0 to 1"
    if name.endswith("_mbps"):
        return ~(np.isfinite(values) & (values > 0)), "a number above 0"
    return ~(np.isfinite(values) & (values >= 0)), "a number of at least 0"


@dataclass(frozen=True)
class DeviceTrace:
    """Device properties {name: float64[N]} and optional online windows float64[m, 3] of (client, from, until).

    A client without a window is always online.
    """

    properties: dict[str, Array]
    windows: Array | None = None
    remarks: tuple[str, ...] = ()


def read_trace(
    path: Path,
    clients: int,
    names: Sequence[str] = (),
    period_s: float | None = None,
    start_s: float | Literal["auto"] = "auto",
) -> DeviceTrace:
    """Read the devices of the first `clients` clients, which may have `names`. The run begins at `start_s`."""
    errors = ErrorCollector()
    content = read_text(path).content
    single_name = re.match(r'\s*"?(\w+)"?[ \t]*[\r\n]', content)  # below a single name, commas mark decimals
    only_column = single_name[1] if single_name and single_name[1].casefold() in PROPERTIES else None
    rows, _ = rows_of(content, path, text_column=only_column)
    if len(rows) < 2:
        raise SettingError(f"{KEY}: {path} has no rows; expected a header such as client,step_s and a row per client")
    frame = extract_table(rows, True, path, errors)
    errors.check()

    # Messages cite lines of the file, in which a title may precede the header.
    lines = np.array([line for line, _ in frame.rows])
    header = next((line for line, cells in rows if frame.names[-1] in map(str.strip, cells)), rows[0][0])

    # Keep the known columns. Units are not converted, so a row of units must name the expected ones.
    table = _Table(path, lines, {})
    unused = []
    cells_by_column = zip(*(cells for _, cells in frame.rows), strict=True)
    for name, cells in zip(frame.names, cells_by_column, strict=True):
        column = table.add(name, [*map(str.strip, cells)], header)
        if name and not column:
            unused.append(name)
        unit = frame.units.get(name)
        allowed = UNITS.get(column.rpartition("_")[2])
        if unit and allowed and unit.strip("[]() ").casefold() not in allowed:
            line = next(line for line, _ in rows if line > header)
            expected = "a fraction" if column == "availability" else f"a number in {allowed[0]}"
            raise table.error(line, f"{column} is {unit!r}, expected {expected}")
    if not table.cells.keys() - {CLIENT} or (FROM in table.cells) != (UNTIL in table.cells):
        raise table.error(header, f"expected some of the columns {', '.join(PROPERTIES)}, or both {FROM} and {UNTIL}")
    if FROM in table.cells and "availability" in table.cells:
        raise table.error(header, f"availability and {FROM} both say when a client is online; keep one of them")

    # Every client of the run needs a row. The rows of further clients only get a remark.
    numbers = table.numbers()
    owners = table.owners(names)
    if len(missing := np.setdiff1d(np.arange(clients), owners)):
        by_name = missing[0] < len(names) and not set(names).isdisjoint(table.cells.get(CLIENT, ()))
        client = repr(names[missing[0]]) if by_name else f"{missing[0]} (counted from 0)"
        raise SettingError(
            f"{KEY}: {path} has no row for {len(missing)} of data.clients = {clients} clients, first for client "
            f"{client}; add rows after line {lines[-1]}, or lower data.clients"
            + "".join(f"; {remark.partition(';')[0]}" for remark in frame.remarks)
        )
    properties = {
        name: table.by_client(name, numbers[name], owners)[:clients] for name in PROPERTIES if name in numbers
    }
    unused += [f"line {line}" for line in lines[owners >= clients]]
    remarks = tuple(remark.replace(IS_SAMPLE, "") for remark in frame.remarks)  # a trace has no setting `every_row`
    remarks += note_unused(f"{KEY} {path.name}", "columns and rows", unused)

    if FROM not in numbers:
        return DeviceTrace(properties, None, remarks)
    windows, window_remarks = _online_windows(table, numbers, owners, clients, period_s, start_s)
    return DeviceTrace(properties, windows, remarks + window_remarks)


def _online_windows(
    table: _Table,
    numbers: dict[str, Array],
    owners: Array,
    clients: int,
    period_s: float | None,
    start_s: float | Literal["auto"],
) -> tuple[Array, tuple[str, ...]]:
    """Return the windows float64[m, 3] of (client, from, until) in seconds since the run began, and remarks."""
    start = numbers[FROM]
    end = numbers[UNTIL]
    has_window = ~(np.isnan(start) & np.isnan(end))
    table.check(has_window & ~(start < end), UNTIL, f"a time after {FROM}")  # also refuses a single empty cell
    is_used = has_window & (owners < clients)

    # `origin` is the time in the trace at which the run begins.
    first = float(start[is_used].min()) if is_used.any() else 0.0
    automatic_origin = first if first > YEAR_S else 0.0
    origin = automatic_origin if isinstance(start_s, str) else start_s
    remarks: tuple[str, ...] = ()
    if start_s == "auto" and origin:
        table.check(start > 1e4 * YEAR_S, FROM, "seconds; divide Unix times in milliseconds by 1000")
        remarks += (f"{KEY} has timestamps, so the run begins with its first window, at {first:.0f}",)
    if first > origin and len({*owners[is_used]}) == clients:  # a client without a window would be online
        wait = f"no client is online in the first {first - origin:,.0f} s, which count as simulated time"
        remarks += (f"{KEY}: {wait}; virtual_time.trace_start_s = {first:.0f} skips them",)

    start = start - origin
    end = end - origin
    table.check(is_used & (end <= 0), UNTIL, f"a time after virtual_time.trace_start_s = {origin:.0f}")
    table.check(end > (period_s or np.inf), UNTIL, f"at most virtual_time.availability_period_s = {period_s}")
    windows = np.stack([owners, start.clip(min=0), end], axis=1)
    return windows[is_used], remarks


@dataclass(frozen=True)
class _Table:
    """The cells of the known columns, with the line of each row."""

    path: Path
    lines: Array
    cells: dict[str, list[str]]

    def error(self, line: int, problem: str) -> SettingError:
        return SettingError(f"{KEY}: {self.path}, line {line}: {problem}")

    def check(self, wrong: Array, name: str, expected: str) -> None:
        if wrong.any():
            row = int(wrong.argmax())
            cell = self.cells[name][row]
            raise self.error(self.lines[row], f"{name} is {repr(cell[:40]) if cell else 'empty'}, expected {expected}")

    def add(self, written: str, cells: list[str], header: int) -> str:
        """Keep a known column and return its name. Return "" for a column of text or without a name.

        A column of numbers with an unknown name is an error, and so is any column whose name looks misspelt.
        """
        name = re.sub(r"\W+", "_", plain_characters(written).casefold()).strip("_")
        name = OTHER_NAMES.get(name, name) if CLIENT not in self.cells else name
        if name in self.cells:
            raise self.error(header, f"the column {name} appears twice")
        if name in COLUMNS:
            self.cells[name] = cells
            return name
        is_similar = get_close_matches(name, COLUMNS[1:], 1, 0.7) and any(cell[:1].isdigit() for cell in cells)
        is_numeric = any(cells) and all(map(NUMERIC.fullmatch, filter(None, cells)))
        if name and not name.startswith("unnamed") and (is_numeric or is_similar):
            raise self.error(header, f"the column {written!r} is not known; {suggest(name, COLUMNS)}")
        return ""

    def numbers(self) -> dict[str, Array]:
        """Return {column: float64[rows]} with NaN for empty cells. The whole file has one decimal mark."""
        texts = {name: [*map(plain_characters, cells)] for name, cells in self.cells.items() if name != CLIENT}
        mark = self._mark(texts)
        numbers = {}
        for name, cells in texts.items():
            values = np.array([_number(cell, mark, name == "availability") for cell in cells])
            wrong, expected = out_of_range(name, values)
            self.check(wrong & np.array([*map(bool, cells)]), name, expected)
            numbers[name] = values
        return numbers

    def _mark(self, texts: dict[str, list[str]]) -> Mark:
        commas = [(row, cell) for cells in texts.values() for row, cell in enumerate(cells) if "," in cell]
        if not commas:
            return "."
        votes = Counter[Mark]()
        for cell in (cell.rstrip(" %") for cells in texts.values() for cell in cells):
            marks = [mark for mark, pattern in READINGS.items() if pattern.fullmatch(cell)]
            votes.update(marks if len(marks) == 1 else ())
        if not votes and READINGS[","].fullmatch(commas[0][1]):
            row, cell = commas[0]
            raise self.error(
                self.lines[row],
                f"the comma in {cell!r} may mark decimals or thousands; use a decimal point, and no separator",
            )
        return votes.most_common(1)[0][0] if votes else "."

    def owners(self, names: Sequence[str]) -> Array:
        """Return the client int64[rows] of each row: by name, by number from 0 or 1, or by order of appearance."""
        cells = self.cells.get(CLIENT)
        if cells is None:
            return np.arange(len(self.lines))
        self.check(np.array([not cell for cell in cells]), CLIENT, "a number or a name")
        numbered = np.array([bool(re.fullmatch(r"[0-9]{1,9}([.,]0+)?", cell)) for cell in cells])
        # Serial numbers, none of which could count a client of this file, are names.
        is_serial = all(cell.isdecimal() and len(cell) < 30 and int(cell) > len(cells) for cell in cells)
        if numbered.mean() >= 0.5 and not is_serial and not (names and set(names) <= set(cells)):
            self.check(~numbered, CLIENT, "an integer of at least 0, as in the other rows")
            owners = np.array([int(re.split("[.,]", cell)[0]) for cell in cells])
            owners -= min(1, owners.min())
        else:
            known = () if set(names).isdisjoint(cells) else names
            order = {name: number for number, name in enumerate(dict.fromkeys([*known, *cells]))}
            owners = np.array([order[cell] for cell in cells])
        if FROM not in self.cells:
            repeated = np.ones(len(owners), bool)
            repeated[np.unique(owners, return_index=True)[1]] = False
            self.check(repeated, CLIENT, "each client once")
        return owners

    def by_client(self, name: str, values: Array, owners: Array) -> Array:
        """Return the value of each client, in their order. Its further rows may repeat it or leave it empty."""
        _, first, client = np.unique(owners, return_index=True, return_inverse=True)
        own: Array = values[first]
        self.check(np.isnan(own)[client], name, "a number in the first row of each client")
        self.check(~np.isnan(values) & (values != own[client]), name, "the value of the client's first row")
        return own


def _number(cell: str, mark: Mark, fraction: bool) -> float:
    """Parse a cell; NaN if it is not a number. A fraction may be a percentage."""
    percent = fraction and cell.endswith("%")
    text = cell.rstrip(" %") if percent else cell
    try:
        value = float(text.translate(SEPARATORS[mark])) if READINGS[mark].fullmatch(text) else np.nan
    except ValueError:
        return np.nan
    return value / 100 if percent else value
