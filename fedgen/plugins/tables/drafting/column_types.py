"""Infers a column's type and its range or categories for a draft schema, with the reasons."""

import re
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import compress, islice
from math import ceil, log10

import numpy as np
from numpy.typing import NDArray

from fedgen.basics.column_summary import ColumnSummary
from fedgen.data.round_ranges import round_bounds, shortest, years
from fedgen.files.categories import EXACT, FEW, answers, most_categories, reading, spellings
from fedgen.files.numerals import find_unusable_numbers
from fedgen.files.table import are_numbers, number, sort_categories
from fedgen.plugins.tables.column_kind import NotationKind
from fedgen.plugins.tables.columns import CATEGORY, MINUTES, decimals, kind_of
from fedgen.plugins.tables.dates import SINCE, YEAR, dates_in, format_dates, format_of, whole_days
from fedgen.plugins.tables.declared.schema_keys import LEFT_OUT
from fedgen.plugins.tables.hours import HOURS, has_seconds
from fedgen.plugins.tables.inference.rare_categories import merge_rare
from fedgen.plugins.tables.overview import most_frequent, span
from fedgen.plugins.tables.schema import Column


@dataclass(frozen=True)
class Cells:
    """A dictionary-encoded column: row s has names[codes[s]]. `counts` and the mask `missing` are per name."""

    names: tuple[str, ...]
    codes: NDArray[np.int64]
    counts: NDArray[np.int64]
    missing: NDArray[np.bool_]

    @classmethod
    def of(cls, cells: Sequence[str], empty: Collection[str]) -> Cells:
        code_by_cell = defaultdict[str, int]()
        code_by_cell.default_factory = code_by_cell.__len__  # each new cell gets the next number
        codes = np.fromiter(map(code_by_cell.__getitem__, cells), np.int64, len(cells))
        missing_values = frozenset(empty)
        missing = np.fromiter((cell.lower() in missing_values for cell in code_by_cell), np.bool_, len(code_by_cell))
        return cls(tuple(code_by_cell), codes, np.bincount(codes, minlength=len(code_by_cell)), missing)

    @property
    def rows(self) -> int:
        return len(self.codes)

    @property
    def rows_by_name(self) -> dict[str, int]:
        return dict(zip(self.names, self.counts.tolist(), strict=True))

    def without(self, marks: Collection[str]) -> Cells:
        """Return a copy in which these cells are missing values too."""
        is_marked = np.fromiter((name in marks for name in self.names), np.bool_, len(self.names))
        return replace(self, missing=self.missing | is_marked) if marks else self

    @cached_property
    def known(self) -> list[str]:
        """The distinct cells that are not missing."""
        return [*compress(self.names, (~self.missing).tolist())]

    @property
    def absent(self) -> int:
        """The number of rows with a missing value."""
        return int(self.counts[self.missing].sum())

    @cached_property
    def numbers(self) -> NDArray[np.float64]:
        """The value of each name, or NaN if it is missing or not a number."""
        known = self.known
        numbers = np.full(len(self.names), np.nan)
        if are_numbers(known):
            numbers[~self.missing] = np.fromiter(map(float, known), np.float64, len(known))
        else:
            numbers[~self.missing] = [float(name) if number(name) else np.nan for name in known]
        return numbers

    @property
    def column(self) -> list[str]:
        """The cell of every row."""
        cells: list[str] = np.array(self.names, np.object_)[self.codes].tolist()
        return cells


MIN_EVIDENCE = 5
"""The minimum evidence, (distinct values - 2) * log10(step), that a common step is not a coincidence."""

MIN_ROWS_PER_VALUE = 20
"""The mean number of rows per value above which gaps are not a coincidence, as with doses of 0, 10 and 40."""

COMMON_STEPS = (1, 2, 5, 10, 20, 25, 50)
"""Common rounding steps, which are also tried times powers of 100."""


@dataclass(frozen=True)
class Steps:
    """The grid first, first + size, first + 2 size, ..., with `digits` decimals and first < size."""

    size: float
    first: float
    digits: int

    @classmethod
    def of(cls, values: NDArray[np.float64], digits: int, rows: int) -> Steps | None:
        """Return the grid of all distinct values, or None if it is that of their last digit or may be a coincidence."""
        numbers = _as_integers(values, digits)
        size = int(np.gcd.reduce(np.diff(np.unique(numbers)))) if len(numbers) > 1 else 0
        return cls._if_significant(numbers, size, int(numbers[0]) % size, digits, rows) if size else None

    @classmethod
    def of_most(
        cls, values: NDArray[np.float64], digits: int, counts: NDArray[np.int64], min_fraction: float
    ) -> Steps | None:
        """Return the largest common grid that holds `min_fraction` of the rows, given `counts` per value."""
        numbers = _as_integers(values, digits)
        best = None
        for size in (each * 100**power for power in range(4) for each in COMMON_STEPS) if len(numbers) else ():
            remainders, inverse = np.unique(numbers % size, return_inverse=True)
            fractions = np.bincount(inverse, counts) / counts.sum()
            if fractions.max() >= min_fraction:
                best = cls._if_significant(
                    numbers, size, int(remainders[fractions.argmax()]), digits, int(counts.sum())
                )
        return best

    @classmethod
    def _if_significant(cls, numbers: NDArray[np.int64], size: int, first: int, digits: int, rows: int) -> Steps | None:
        """Return the grid, or None if so few numbers could lie on it by coincidence."""
        repeated = size > 1 and 2 < len(numbers) <= rows / MIN_ROWS_PER_VALUE
        if (len(numbers) - 2) * log10(size) < MIN_EVIDENCE and not repeated:
            return None
        return cls(_in_units(size, digits), _in_units(first, digits), digits)

    def from_(self, low: float) -> float:
        """Return the first grid point that is not below `low`."""
        return round(self.first + ceil((low - self.first) / self.size - 1e-9) * self.size, self.digits)


def _as_integers(values: NDArray[np.float64], digits: int) -> NDArray[np.int64]:
    """Return the values in units of their last digit, or nothing if these are too large to be exact."""
    wholes = (values * 10.0**digits).round()
    return wholes.astype(np.int64) if np.abs(wholes).max(initial=0) <= EXACT else np.zeros(0, np.int64)


def _in_units(number: int, digits: int) -> float:
    unit = int(10**digits)
    return round(number / unit, digits) if number % unit else number // unit


Keys = Mapping[str, object]

MAX_DECIMALS = 6
"""The maximum number of decimals of a rounded column. More digits come from a computation."""

SCALE = 12
"""The maximum number of values of a rating scale such as 1 to 5, whose ends reveal no individual."""

TAIL = 0.01
"""The fraction of values on each side that may lie outside the usual range."""

MAX_USUAL_FRACTION = 0.5
"""The largest fraction of the range that is worth declaring as the usual range."""

MIN_NUMERIC_FRACTION = 0.9
"""The minimum fraction of numbers in a numeric column. Its other cells count as errors."""

MIN_IDENTIFIERS = 100
"""The minimum number of unique integers to suspect identifiers, such as card or phone numbers."""

PLAUSIBLE_YEARS = range(1850, 2100)
"""Integers that are years."""

MAX_SPELLINGS = 20
"""The maximum number of spellings of a category."""

RARE = 10
"""The number of rows below which a value may identify individuals."""

DAYS_FOR_FORMAT = 1_000
"""The number of distinct days from which a column's date format is inferred."""


@dataclass(frozen=True)
class ColumnFacts:
    """A column's cells, as parsed by its `kind` in `fedgen/plugins/tables/columns.py` and as `raw` text.

    `is_identifier` is set for identifiers, and `open` for ambiguous dates.
    """

    name: str
    cells: Cells
    raw: Cells
    kind: str = ""
    unit: str = ""
    is_identifier: bool = False
    open: bool = False

    @property
    def rows(self) -> str:
        """The numbers of rows and of missing values, as a phrase."""
        absent = f", {self.cells.absent:,} without a value" if self.cells.absent else ""
        return f"{self.cells.rows:,} rows{absent}"

    @property
    def is_constant(self) -> bool:
        known = self.cells.known
        return (
            not self.cells.absent and len({*spellings(known).values()} if len(known) <= MAX_SPELLINGS else known) == 1
        )

    def summary(self, keys: Keys, label: bool) -> ColumnSummary:
        kind = str(keys.get("type", "derived"))
        if kind in LEFT_OUT or "from" in keys:
            why = LEFT_OUT.get(kind) if self.cells.known else "no value"
            becomes = f"follows from {keys['from']}" if "from" in keys else f"left out: {why}"
            return ColumnSummary(
                self.name, "nothing" if kind in LEFT_OUT else kind, empty=self.cells.absent, becomes=becomes
            )
        numbers = self.cells.numbers[~np.isnan(self.cells.numbers)]
        if kind in ("category", "yes/no") or not len(numbers):
            values = most_frequent(
                {name: rows for name, rows in self.cells.rows_by_name.items() if name in self.cells.known}
            )
        else:
            kind_read = kind_of(self.kind, self.name) if self.kind else None
            digits = kind_read.decimals(numbers, self.unit) if isinstance(kind_read, NotationKind) else None
            column = Column(self.name, "feature", self.kind or "number", unit=self.unit, decimals=digits)
            values = span(column, float(numbers.min()), float(numbers.max()))
        return ColumnSummary(self.name, kind, values, self.cells.absent, "the label" if label else "")

    def missing(self, how: str) -> Keys:
        return {"missing": how} if self.cells.absent else {}


def guess_keys(facts: ColumnFacts, label: bool = False) -> tuple[Keys, str]:
    """Return a column's keys for a schema file, and a comment. A `label` with few values is categorical."""
    known = facts.cells.known

    # The first type that fits is taken. These four follow from what is already known of the column.
    if not known:
        return {"type": "text"}, "left out: no row has a value"
    if facts.is_identifier and not label:
        return {"type": "identifier"}, "left out: identifies the rows"
    if facts.is_constant:
        return {"type": "category", "categories": facts.raw.known[:1]}, f"the same in {facts.rows}"
    if facts.kind and facts.kind != CATEGORY.name:
        return _time_keys(facts), f"from {facts.rows}{'; choose one format' if facts.open else ''}"

    # Numbers, even with a few other cells, which are taken for errors.
    numeric = np.flatnonzero(~np.isnan(facts.cells.numbers))
    is_categorical = facts.kind or (label and len(known) <= FEW)
    if len(numeric) >= MIN_NUMERIC_FRACTION * len(known) and not is_categorical:
        remarks = "" if len(numeric) == len(known) else "; correct the cells that are not numbers, which a run names"
        keys = _numeric_keys(facts, numeric, label)
        if keys["type"] == "whole number" and len(known) >= MIN_IDENTIFIERS and facts.cells.counts.max() == 1:
            remarks += '; all are different: if they identify individuals, set type = "identifier"'
        return keys, f"from {facts.rows}{remarks}"

    # Numbers in a notation that cannot be used are left out, rather than taken for categories.
    if len(known) > FEW and (forms := find_unusable_numbers(known)):
        return {"type": "text"}, f"left out: {forms[0]}"

    # Yes or no. The schema names the two spellings unless they are the default ones.
    distinct = {*spellings(known).values()} if len(known) <= MAX_SPELLINGS else known
    if is_yes_by_cell := answers(distinct):
        spelled = [min(cell for cell, is_yes in is_yes_by_cell.items() if is_yes == wanted) for wanted in (False, True)]
        names = {} if spelled == ["no", "yes"] else {"categories": spelled}
        return {"type": "yes/no", **names, **facts.missing("drop" if label else "mark")}, f"from {facts.rows}"

    return _category_keys(facts, label)


def _category_keys(facts: ColumnFacts, label: bool) -> tuple[Keys, str]:
    """Return the keys and the comment of a column of categories, or of free text if it has too many values."""
    known = facts.cells.known
    max_categories = most_categories(facts.cells.rows)
    if label and are_numbers(known):  # 1.0 is the class 1
        known = [*map(reading, known)]

    # With so many distinct cells, merging their spellings is not expected to leave few enough.
    is_free_text = len(known) > MAX_SPELLINGS * max_categories
    categories = known if is_free_text else sort_categories({*spellings(known).values()})
    if len(categories) > max_categories:
        return {"type": "text"}, f"left out: {len(categories):,} different texts in {facts.rows}"

    merged = None if label else merge_rare(categories, facts.cells.rows_by_name, ())
    categories = merged or categories

    cells = zip(facts.cells.names, facts.cells.missing.tolist(), strict=True)
    missing_spellings = [cell for cell, is_missing in cells if cell and is_missing]
    missing = facts.missing("drop" if label else "category")
    if missing_spellings and "" not in facts.cells.names and not label:  # keep the file's spelling of missing values
        categories = [*categories, min(missing_spellings)]

    keys = {"type": "category", "categories": categories, **missing}
    if merged:
        return {**keys, "outside": "other"}, f"from {facts.rows}; rare categories are merged"
    return keys, f"from {facts.rows}{_rare_categories_remark(facts.cells)}"


def _rare_categories_remark(cells: Cells) -> str:
    """Return a remark on categories that may reveal the few individuals who have them."""
    few = (cells.counts < RARE) & ~cells.missing
    names = [cells.names[place] for place in np.flatnonzero(few)[:3]]
    if not names or (few | cells.missing).all():
        return ""
    more = f" and {int(few.sum()) - 3} more" if few.sum() > 3 else ""
    return f"; fewer than {RARE} rows have {', '.join(map(repr, names))}{more}"


def _numeric_keys(facts: ColumnFacts, numeric: NDArray[np.int64], label: bool) -> Keys:
    """Return the keys of a numeric column. `numeric` indexes the names that are numbers."""
    values = facts.cells.numbers[numeric]
    counts = facts.cells.counts[numeric]
    digits = max(decimals(facts.cells.names[index]) for index in numeric.tolist())
    all_integers = not (values % 1).any()
    low, high = float(values.min()), float(values.max())
    bounds = round_bounds(low, high)
    if all_integers and low in PLAUSIBLE_YEARS and high in PLAUSIBLE_YEARS:
        bounds = years(int(low), int(high))
    rows_at_ends = min(counts[values == end].sum() for end in (low, high))
    if all_integers and 1 < len({*values.tolist()}) == high - low + 1 <= SCALE:
        bounds = (int(low), int(high)) if rows_at_ends >= RARE else bounds
    steps = Steps.of(values, 0 if all_integers else digits, int(counts.sum())) if digits <= MAX_DECIMALS else None
    if steps is not None:
        is_rating_scale = 0 < (high - low) / steps.size < SCALE and rows_at_ends >= RARE
        bounds = (shortest(low), shortest(high)) if is_rating_scale else (steps.from_(bounds[0]), bounds[1])
    return {
        "type": "whole number" if all_integers else "number",
        "range": [*bounds],
        **_usual_range(values, counts, bounds),
        **({} if all_integers else {"decimals": min(digits, MAX_DECIMALS)}),
        **({} if steps is None else {"step": steps.size}),
        **({"unit": facts.unit} if facts.unit else {}),
        **facts.missing("drop" if label else "mark"),
    }


def _usual_range(values: NDArray[np.float64], counts: NDArray[np.int64], bounds: tuple[float, float]) -> Keys:
    """Return the key `usual` if nearly all values lie in a small part of the range."""
    order = values.argsort()
    cumulative = counts[order].cumsum() / counts.sum()
    low, high = (float(values[order][(cumulative >= quantile).argmax()]) for quantile in (TAIL, 1 - TAIL))
    if low == high:
        return {}
    low, high = round_bounds(low, high)
    small = bounds[0] <= low < high <= bounds[1] and high - low <= MAX_USUAL_FRACTION * (bounds[1] - bounds[0])
    return {"usual": [low, high]} if small else {}


def _time_keys(facts: ColumnFacts) -> Keys:
    """Return the keys of a column of dates, times or durations."""
    values = facts.cells.numbers[~np.isnan(facts.cells.numbers)]
    ends = np.array([values.min(), values.max()])
    missing = facts.missing("mark")
    if facts.unit == HOURS:
        day = ["00:00:00", "23:59:59"] if has_seconds(values) else ["00:00", "23:59"]
        return {"type": "time", "range": day, **step_of_times(facts, values), **missing}
    if facts.unit == SINCE:
        first, last = years(*(int(day[:4]) for day in format_dates(ends, SINCE, whole=True).tolist()))
        type = "date" if whole_days(values, SINCE) else "date and time"
        span = [f"{first}-01-01", f"{last}-12-31"]
        if type != "date" and has_seconds(24 * YEAR * values):
            span = [f"{span[0]} 00:00:00", f"{span[1]} 23:59:59"]
        steps = {} if type == "date" else step_of_times(facts, values)
        return {"type": type, "range": span, **steps, **_format_key(facts), **missing}
    kind = kind_of(facts.kind, facts.name)
    assert isinstance(kind, NotationKind)
    column = Column(facts.name, "feature", facts.kind, unit=facts.unit, decimals=kind.decimals(values, facts.unit))
    bounds = np.array(round_bounds(*ends))
    steps = step_of_times(facts, np.append(values, bounds[0])) if facts.unit in MINUTES else {}
    return {"type": facts.kind, "range": kind.cells(column, bounds[:, None]).tolist(), **steps, **missing}


def step_of_times(facts: ColumnFacts, values: NDArray[np.float64]) -> Keys:
    """Return the key `step` if all times are multiples of several minutes from midnight."""
    minutes = values * MINUTES[facts.unit]
    if has_seconds(minutes / 60):
        return {}
    steps = Steps.of(np.unique(np.append(minutes.round(), [0, 1440])), 0, len(facts.cells.missing))
    return {} if steps is None else {"step": int(steps.size)}


def _format_key(facts: ColumnFacts) -> Keys:
    """Return the key `format` of a date column, unless it is ISO or mixed."""
    pairs = islice(zip(facts.raw.names, facts.cells.names, strict=True), DAYS_FOR_FORMAT)
    days = {cell: float(value) for cell, value in pairs if number(value)}
    if all(re.match("[0-9]{4}-[0-9]{2}-[0-9]{2}", cell) for cell in days):
        return {}
    formats = format_of(days, facts.name)
    if facts.open:
        return {"format": " or ".join(formats)}
    fitting = [format for format in formats if dates_in(days, format, facts.name).values == days]
    return {"format": fitting[0]} if fitting else {}
