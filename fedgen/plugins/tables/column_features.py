"""Encodes the cells of declared or inferred columns as features."""

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from math import floor, isnan, nan
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from fedgen.basics.arrays import Array, coarse
from fedgen.basics.notes import quoting_cells
from fedgen.errors import MOST_SHOWN, ErrorCollector, SettingError, nearest, suggest
from fedgen.files.categories import parse_yes_no, reading
from fedgen.files.progress import report_reading
from fedgen.files.table import CellTable, are_numbers, number
from fedgen.files.toml_json import toml_key, toml_value
from fedgen.plugins.tables.columns import MINUTES, kind_of
from fedgen.plugins.tables.dates import YEAR
from fedgen.plugins.tables.declared.schema_file import DeclaredColumn
from fedgen.plugins.tables.schema import FILLED, Column, Schema, to_fill

Values = NDArray[np.floating]

OTHER = "other"
"""The category for undeclared values."""

STEP_TOLERANCE = 1e-6
"""The share of a declared step by which a number may miss its grid."""

TIME_TOLERANCE_S = 0.5
"""The same for a time, in seconds."""

DAY_TOLERANCE = 1e-4
"""The share of a day by which the rounding of a date in years may fall short of midnight."""


@dataclass(frozen=True)
class CodedColumn:
    """A column's values[s], which are numbers or category indices, with NaN where missing."""

    column: DeclaredColumn
    values: Values
    remark: str = ""

    @property
    def has_missing(self) -> bool:
        return self.column.missing == "mark"

    @property
    def filled(self) -> bool:
        """Whether missing numbers are imputed."""
        return self.column.missing in FILLED

    @property
    def width(self) -> int:
        return len(self.column.categories) if self.column.kind == "category" else 1 + self.has_missing

    @property
    def fill(self) -> float:
        return fill_of(self.column)

    @property
    def known(self) -> Values:
        return self.values[~np.isnan(self.values)]

    def is_coarse(self, values: Values) -> bool:
        """Return whether float32 would lose digits of these values."""
        return not self.column.categories and bool(coarse(values[:, None]).any())

    def select(self, rows: NDArray[np.int64]) -> CodedColumn:
        return replace(self, values=self.values[rows])

    def write(self, x: NDArray[np.floating]) -> None:
        """Write the features of all rows into the zeros x[s, width]."""
        if self.column.kind == "category":
            x[np.arange(len(x)), self.values.astype(np.int64)] = 1
        else:
            missing = np.isnan(self.values)
            x[:, 0] = np.where(missing, self.fill, self.values)
            x[:, 1:] = missing[:, None]

    def describe(self, first: int | None = None) -> Column:
        """Return the schema column whose features begin at `first`, or the target column for None."""
        column = self.column
        low = column.low
        high = column.high
        if column.kind not in ("category", "yes/no") and low is None and first is not None:
            low = float(np.nanmin(self.values))
            high = float(np.nanmax(self.values))
        return Column(
            column.name,
            "target" if first is None else "feature",
            "category" if first is None and column.categories else column.kind,
            first or 0,
            0 if first is None else self.width,
            column.categories,
            unit=column.unit,
            decimals=column.decimals,
            low=low,
            high=high,
            declared=bool(column.categories) or column.low is not None,
            gaps=self.has_missing,
            usual=column.usual,
            step=column.step,
            near=column.near,
            filling=to_fill(column.missing) if isnan(self.fill) else None,
        )


def fill_of(column: DeclaredColumn) -> float:
    """Return the imputed value, or NaN until it has been computed from the training rows.

    Marked values get the middle of a declared range, so that nothing is inferred from the data.
    """
    if column.fill is not None:
        return column.fill
    if column.missing != "mark" or column.low is None or column.high is None:
        return nan
    middle = (column.low + column.high) / 2
    return float(round(middle)) if column.type == "whole number" else middle


def with_gap_categories(column: DeclaredColumn, empty: Collection[str]) -> DeclaredColumn:
    """Add the categories for missing and for undeclared values, if the column asks for them."""
    names = column.categories
    if column.outside == "other" and not any(name.lower() == OTHER for name in names):
        names = (*names, OTHER)
    if column.missing == "category" and not any(name.lower() in empty for name in names):
        names = (*names, "")
    return replace(column, categories=names)


def code_column(table: CellTable, column: DeclaredColumn, empty: Collection[str], schema: Path) -> CodedColumn:
    """Encode a column, or raise SettingError at a cell that the file `schema` does not allow."""
    cells = table.columns[column.name]
    report_reading(table.places[0][0].name, f"{len(cells):,} rows, column {column.name!r}")
    if (numbers := _parse_unconstrained(table, column, empty)) is not None:
        return CodedColumn(column, numbers)

    # Each distinct cell is parsed once. A cell that the schema objects to may still get a value, by `column.outside`.
    parse = parser_of(column, empty)
    known: dict[str, float] = {}
    undeclared = set[str]()
    errors = ErrorCollector()
    for cell in dict.fromkeys(cells):  # in the order of the rows
        value, objection = parse(cell)
        if (objection and column.outside == "refuse") or value is None:
            # Finding the row takes a pass over the column, so it is done only for the errors that are shown.
            place = table.place(cells.index(cell)) if len(errors.lines) < MOST_SHOWN else ""
            errors.lines.append(
                f"{place}: column {column.name!r} has {_format_cell(cell, column)!r}, and {schema} {objection}"
            )
            continue
        known[cell] = value
        if objection:
            undeclared.add(cell)
    errors.check()

    values = np.fromiter(map(known.__getitem__, cells), np.float64, len(cells))
    missing = np.isnan(values)
    if column.missing == "refuse" and missing.any():
        row = int(missing.argmax())
        remedy = "category" if column.kind == "category" else "mark"
        raise SettingError(
            f"{table.place(row)}: column {column.name!r} has no value ({cells[row]!r}), as {int(missing.sum())} of "
            f'{len(cells)} rows; fill them, or set missing = "{remedy}" or "drop" in {schema}'
        )
    return CodedColumn(column, values, undeclared_remark(column, cells, undeclared))


def undeclared_remark(column: DeclaredColumn, cells: Sequence[str], undeclared: Collection[str]) -> str:
    """Describe what became of the `undeclared` values, with a remedy if they fill most of the column."""
    if not undeclared:
        return ""
    rows = Counter(cell for cell in cells if cell in undeclared)
    if column.rare_share is not None:
        return f"column {column.name!r}: {rows.total():,} of {len(cells):,} cells are unknown, and became {OTHER!r}"
    became = "the nearest number in its range" if column.outside == "clip" else f"the category {OTHER!r}"
    remark = (
        f"column {column.name!r}: {rows.total():,} of {len(cells):,} cells are not as declared, and became {became}"
    )
    if 2 * rows.total() <= len(cells) or len(cells) == 1:
        return remark
    if column.outside == "clip":
        declared = " to ".join(end if isinstance(end, str) else f"{end:.15g}" for end in column.range)
        return f"{remark}; the schema declares {declared}: correct their unit, or widen the range there"
    most_common = rows.most_common(1)[0][0]
    names = [name for name in column.categories if name and name.lower() != OTHER]
    known = nearest(most_common, names) or next(iter(names), OTHER)
    line = f"same = {{ {toml_key(most_common)} = {toml_value(known)} }}"
    return quoting_cells(
        f"{remark}; where {most_common!r} is {known!r}, declare that in the schema with {line}", unquoted=remark
    )


def _parse_unconstrained(table: CellTable, column: DeclaredColumn, empty: Collection[str]) -> Values | None:
    """Parse an unconstrained, complete numeric column at once, or return None if each cell must be checked."""
    if column.kind in ("category", "yes/no") or column.type in ("whole number", "date"):
        return None
    cells = table.columns[column.name]
    distinct = table.distinct(column.name)
    limited = column.low is not None or column.step is not None
    if limited or table.absent(column.name, empty) or not are_numbers(distinct):
        return None
    return np.fromiter(map(float, cells), np.float64, len(cells))


def _format_cell(cell: str, column: DeclaredColumn) -> str:
    """Format a parsed cell for a message, writing dates and times in their own notation."""
    if column.kind in ("number", "category", "yes/no") or not number(cell):
        return cell
    described = CodedColumn(column, np.array([float(cell)])).describe(0)
    return str(kind_of(column.kind, column.name).cells(described, np.array([[float(cell)]]))[0])


CellParser = Callable[[str], tuple[float | None, str]]
"""Maps a cell to (value, error): NaN for a missing value, and how the cell violates the schema, or ""."""


def parser_of(column: DeclaredColumn, empty: Collection[str]) -> CellParser:
    """Return the parser of a column's cells. `empty` has the lower-case missing values."""
    return {"category": _category_parser, "yes/no": _yes_no_parser}.get(column.kind, _number_parser)(column, empty)


def _step_if_off_grid(column: DeclaredColumn, value: float) -> str:
    """Describe the column's step if the value is not on its grid, or else return ""."""
    if column.step is None:
        return ""
    steps = (value - (column.low or 0.0)) / column.step
    if column.kind == "number":
        return f"{column.step:.15g} from {column.low or 0:.15g}" if abs(steps - round(steps)) > STEP_TOLERANCE else ""
    minutes = round(column.step * MINUTES[column.unit])
    seconds_off = 60 * minutes * abs(steps - round(steps))
    first = column.range[0] if column.range else "0:00"
    return f"{minutes} minutes from {first}" if seconds_off > TIME_TOLERANCE_S else ""


def _number_parser(column: DeclaredColumn, empty: Collection[str]) -> CellParser:
    integers_only = column.type == "whole number"
    what = {"number": "a number", "whole number": "a whole number"}.get(column.type, f"a {column.type}")

    def parse(cell: str) -> tuple[float | None, str]:
        if cell.lower() in empty:
            return nan, ""
        if not number(cell):
            return None, f"declares {what}; correct it"
        value = float(cell)
        if integers_only and value % 1:
            return None, 'declares whole numbers; correct it, or set type = "number"'
        if steps := _step_if_off_grid(column, value):
            return None, f"declares steps of {steps} on; correct it, or remove step"
        if column.type == "date":  # in years; the time of day is dropped
            value = round(floor(value * YEAR + DAY_TOLERANCE) / YEAR, 9)
        if column.low is None or column.high is None or column.low <= value <= column.high:
            return value, ""
        bounds = " to ".join(each if isinstance(each, str) else f"{each:.15g}" for each in column.range)
        clipped = min(max(value, column.low), column.high)
        return clipped, f'declares {bounds}; correct it, widen the range, or set outside = "clip"'

    return parse


def _category_parser(column: DeclaredColumn, empty: Collection[str]) -> CellParser:
    index_by_name = {name: float(index) for index, name in enumerate(column.categories)}
    index_by_spelling = {reading(name): index for name, index in index_by_name.items()}
    missing_index = next((index for index, name in enumerate(column.categories) if name.lower() in empty), nan)
    other = next((index for index, name in enumerate(column.categories) if name.lower() == OTHER), None)

    def parse(cell: str) -> tuple[float | None, str]:
        index = index_by_name.get(cell, index_by_spelling.get(reading(cell)))
        if index is not None:
            return index, ""
        if cell.lower() in empty:
            return missing_index if column.missing == "category" else nan, ""
        hint = suggest(cell, column.categories)
        hint = f" ({hint})" if hint.startswith("did") else ""
        return other, f'does not declare it{hint}; correct it, add it to its categories, or set outside = "other"'

    return parse


def _yes_no_parser(column: DeclaredColumn, empty: Collection[str]) -> CellParser:
    no, yes = map(reading, column.categories)

    def parse(cell: str) -> tuple[float | None, str]:
        if (read := reading(cell)) in (no, yes):
            return float(read == yes), ""
        if cell.lower() in empty:
            return nan, ""
        answer = parse_yes_no(cell)
        if answer is None:
            return None, f"declares {column.categories[0]!r} or {column.categories[1]!r}; correct it"
        return answer, ""

    return parse


def target_remarks(labels: Array) -> list[str]:
    """Return a remark if the regression targets have more digits than float32 holds."""
    if not coarse(labels[:, None]).any():
        return []
    return [
        "the numbers to predict have more digits than float32 holds, and lose some; subtract a constant from them, "
        "such as the smallest"
    ]


@dataclass(frozen=True)
class FeatureRows:
    """The usable rows of a table as x[s, d] and labels[s], which are class indices or regression targets.

    `file_rows[s]` are their indices in the file. `features` declares the columns of x in order, and `answers`
    the label column.
    """

    table: CellTable
    file_rows: NDArray[np.int64]
    x: Array
    labels: Array
    classes: tuple[str, ...]
    schema: Schema
    remarks: tuple[str, ...]
    features: tuple[DeclaredColumn, ...]
    answers: DeclaredColumn


def matrix(features: Sequence[CodedColumn], in_float64: bool) -> Array:
    """Assemble x[s, d], in float32 unless that would lose digits."""
    width = sum(column.width for column in features)
    x = np.zeros((len(features[0].values), width), np.float64 if in_float64 else np.float32)
    first = 0
    for column in features:
        column.write(x[:, first : first + column.width])
        first += column.width
    return x


def describe_features(features: Sequence[CodedColumn]) -> list[Column]:
    """Return the schema columns of features that are laid out side by side."""
    ends = np.cumsum([0, *(column.width for column in features)]).tolist()
    return [column.describe(first) for column, first in zip(features, ends, strict=False)]
