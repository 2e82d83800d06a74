"""Encodes new rows for prediction, using the schema from training.

Exported models carry this code, so it and its imports may use only the standard library.
"""

import warnings
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import inf, nan
from pathlib import Path
from typing import Any

from fedgen.basics.notes import WarningNote
from fedgen.errors import MOST_SHOWN, ErrorCollector, SettingError, suggest
from fedgen.files.numerals import Mark
from fedgen.files.table import CellTable, matching_name, plain_cells
from fedgen.files.toml_json import toml_key, toml_value
from fedgen.files.values import Frame, as_codes, cell_of, is_many
from fedgen.plugins.tables.column_features import OTHER, fill_of, parser_of, undeclared_remark
from fedgen.plugins.tables.column_kind import ReadingHints
from fedgen.plugins.tables.columns import AmbiguousCell, invalid_numbers, plain_numbers
from fedgen.plugins.tables.declared.declared_table import numbers_of, replacements_of, with_declared_spellings
from fedgen.plugins.tables.declared.schema_file import DeclaredColumn
from fedgen.plugins.tables.inference.missing_value_codes import new_sentinels
from fedgen.plugins.tables.inference.reader_versions import READERS, TableReader
from fedgen.plugins.tables.schema import FILLED
from fedgen.plugins.tables.unknown_categories import describe_excess, hash_of, near_spellings
from fedgen.plugins.tables.value_replacements import with_same_numbers


@dataclass(frozen=True)
class NewColumn:
    """A column of new rows. `values` maps cells to numbers or category indices: NaN if missing, inf if skipped.

    `unknown` counts the rows of the cells that have become "other", and that training did not have.
    """

    declared: DeclaredColumn
    cells: Sequence[str]
    values: Mapping[str, float]
    remark: str = ""
    unknown: Counter[str] = field(default_factory=Counter)

    def features(self) -> list[list[float]]:
        """Return each row's features, with NaN for a missing value that is not imputed."""
        column = self.declared
        has_indicator = column.missing == "mark"
        by_cell: dict[str, list[float]] = {}
        for cell, value in self.values.items():
            is_missing = value != value
            if column.kind == "category":
                by_cell[cell] = [
                    nan if is_missing else float(value == index) for index in range(len(column.categories))
                ]
            else:
                filled = fill_of(column) if is_missing and column.missing in FILLED else value
                by_cell[cell] = [filled, float(is_missing)] if has_indicator else [filled]
        return [by_cell[cell] for cell in self.cells]


@dataclass(frozen=True)
class TableForm:
    """The format of the training table, with its `columns` in feature order and the label's column `answers`.

    `names` are the identifier columns, and `every` lists all columns in file order if there is no header.
    See `CellTable` and the data set "table" for the other fields.
    """

    columns: tuple[DeclaredColumn, ...]
    label: str
    names: tuple[str, ...] = ()
    every: tuple[str, ...] = ()
    empty: tuple[str, ...] = ()
    separator: str = ","
    decimal: str | None = None
    marks: Mapping[str, Mark] = field(default_factory=dict)
    reading: int = 2
    every_row: bool = False
    answers: DeclaredColumn | None = None

    def features(self, data: Any) -> list[list[float]]:
        """Encode rows in memory (see `in_memory`). Undeclared cells give a warning, and invalid ones SettingError."""
        table, new_columns = self.new_columns(self.in_memory(data))
        self.check_unknown({column.declared.name: column.unknown for column in new_columns}, len(table.places))
        for remark in filter(None, (column.remark for column in new_columns)):
            warnings.warn(remark, stacklevel=2)
        columns = [column.features() for column in new_columns]
        return [[number for features in row for number in features] for row in zip(*columns, strict=True)]

    def in_memory(self, data: Any) -> CellTable:
        """Convert a frame, {column: values}, rows {column: value} or an array [s, columns] to a table of texts."""
        values_by_column = self._columns_of(data)
        columns = {name: plain_cells([*map(cell_of, values)]) for name, values in values_by_column.items()}
        if len({*map(len, columns.values())}) > 1:
            raise SettingError("columns have different numbers of rows; give each one value per row")
        rows = max(map(len, columns.values()), default=0)
        if not rows:
            raise SettingError("the data have no rows; give one per sample")
        for column in self.columns if READERS[self.reading].extra_checks else ():
            if column.kind == "category" and (name := matching_name(column.name, columns)) in columns:
                columns[name] = as_codes(columns[name], values_by_column[name], column.categories)
        places = [(Path("data"), row) for row in range(1, rows + 1)]
        typed = frozenset(
            name
            for name, values in values_by_column.items()
            if any(
                "." in cell and not isinstance(value, str) for value, cell in zip(values, columns[name], strict=True)
            )
        )
        return READERS[self.reading].tidy(CellTable(columns, places, separator=self.separator, typed=typed))

    def _columns_of(self, data: Any) -> dict[str, Sequence[object]]:
        if isinstance(data, Mapping):
            return {str(name): values if is_many(values) else [values] for name, values in data.items()}
        if isinstance(data, Frame):
            return {str(name): [*data[name]] for name in data.columns}
        if hasattr(data, "to_dict"):  # a row of a frame
            return {str(name): [value] for name, value in data.to_dict().items()}
        if is_many(data) and len(data) and all(isinstance(row, Mapping) for row in data):
            keys = dict.fromkeys(name for row in data for name in row)
            return {str(name): [row.get(name) for row in data] for name in keys}
        rows = data.tolist() if hasattr(data, "tolist") else data
        names = [column.name for column in self.columns]
        if not is_many(rows) or not all(is_many(row) and len(row) == len(names) for row in rows):
            raise SettingError(
                f"the model predicts from the columns {', '.join(names)}; give a data frame, rows "
                f"{{column: value}}, or an array [rows, {len(names)}]; got {type(data).__name__}"
            )
        return {name: [row[place] for row in rows] for place, name in enumerate(names)}

    def new_columns(
        self,
        table: CellTable,
        decimal: Mark | None = None,
        skip: bool = False,
        instead: str = "",
        labelled: bool = False,
    ) -> tuple[CellTable, list[NewColumn]]:
        """Parse a table of texts, and return it with its feature columns. `labelled` also parses the labels.

        An invalid cell raises SettingError, which ends with the remedy `instead`, or becomes inf with `skip`.
        """
        reader = READERS[self.reading]
        table = self._match_names(table)
        like = CellTable({}, (), separator=self.separator, decimal=self.decimal, marks=self.marks)
        target = self.answers if labelled and self.label in table.columns else None
        declared_columns = self.columns if target is None else (*self.columns, target)
        table = with_declared_spellings(table, declared_columns)
        read = _as_numbers(table, declared_columns, ReadingHints(self.empty, decimal, like, reader))
        read = with_same_numbers(read, table, replacements_of(declared_columns))
        columns = []
        errors = ErrorCollector()
        for declared in self.columns:
            with errors.collecting():
                columns.append(self._encode_column(read, table, declared, skip, instead))
        if target is not None and reader.extra_checks:
            with errors.collecting():
                read = self._with_labels(read, table, target, instead)
        errors.check()
        return read, columns

    def check_unknown(self, unknown: Mapping[str, Counter[str]], rows: int, instead: str = "") -> None:
        """Raise SettingError if a column of so many `rows` has too many `unknown` cells, as with another coding."""
        problems = (describe_excess(column, unknown.get(column.name, Counter()), rows) for column in self.columns)
        ErrorCollector(*(f"{problem}{instead}" for problem in problems if problem)).check()

    @property
    def drops_rows(self) -> bool:
        """Whether rows with missing values are dropped, as the setting `missing` of any feature column indicates."""
        return any(column.missing == "drop" for column in self.columns)

    def _with_labels(self, table: CellTable, original: CellTable, target: DeclaredColumn, instead: str) -> CellTable:
        """Validate the regression targets, and replace missing labels with ""."""
        cells = table.columns[target.name]
        target = replace(target, missing="drop" if self.drops_rows else "refuse")
        if target.kind == "number":
            column = self._encode_column(table, original, target, False, instead)
            labels = {cell: "" if value != value else repr(value) for cell, value in column.values.items()}
            table = replace(table, warnings=(*table.warnings, column.remark)) if column.remark else table
        else:
            labels = dict.fromkeys(table.absent(target.name, self.empty) - {*target.categories}, "")
        return replace(table, columns={**table.columns, target.name: [labels.get(cell, cell) for cell in cells]})

    def _match_names(self, table: CellTable) -> CellTable:
        """Select the training columns, under their names from training."""
        file = table.places[0][0]
        cells = dict(table.columns)
        if self.every and len(cells) == len(self.every) - 1:  # without the labels
            names = [name for name in self.every if name != self.label]
            cells = dict(zip(names, cells.values(), strict=True))
        wanted = [column.name for column in self.columns]
        file_names = {name: matching_name(name, cells) for name in (*wanted, self.label, *self.names)}
        if lacking := [name for name in wanted if file_names[name] not in cells]:
            more = f", and {len(lacking) - 1} others" if len(lacking) > 1 else ""
            raise SettingError(
                f"{file} has no column {lacking[0]!r}{more}, from which the model predicts "
                f"({suggest(lacking[0], cells)}); add it, or rename a column"
            )
        units = {name: table.units[file_name] for name, file_name in file_names.items() if file_name in table.units}
        columns = {name: cells[file_name] for name, file_name in file_names.items() if file_name in cells}
        return replace(table, columns=columns, units=units)

    def _encode_column(
        self, table: CellTable, original: CellTable, column: DeclaredColumn, skip: bool, instead: str
    ) -> NewColumn:
        """Encode one parsed column. `original` has the file's cells, for messages."""
        cells = table.columns[column.name]
        distinct = dict.fromkeys(cells)
        parse = parser_of(column, self.empty)
        sentinels = new_sentinels(distinct.keys(), column) if READERS[self.reading].extra_checks else ()

        parsed = {cell: (nan, "") if cell in sentinels else parse(cell) for cell in distinct}

        # The "other" of merged categories takes new values, but no other spelling or coding of the kept ones.
        unknown = Counter[str]()
        near: dict[str, str] = {}
        if column.rare_share is not None:
            for cell in (cell for cell, (_, objection) in parsed.items() if objection):
                if cell.lower() == OTHER or hash_of(cell) in column.merged:
                    parsed[cell] = parsed[cell][0], ""
            unknown.update(cell for cell in cells if parsed[cell][1])
            near = near_spellings(unknown, (name for name in column.categories if name.lower() not in self.empty))
        skips_unknown = skip and bool(describe_excess(column, unknown, len(cells)))

        # An invalid cell is an error, unless its rows are to be skipped.
        values: dict[str, float] = {}
        undeclared = set[str]()
        errors = ErrorCollector()
        for cell, (value, objection) in parsed.items():
            refused = (
                value is None or cell in near or (bool(objection) and (column.outside == "refuse" or skips_unknown))
            )
            is_missing = not refused and value != value and column.missing == "refuse"  # only NaN differs from itself
            if (refused or is_missing) and not skip:
                in_full = len(errors.lines) < MOST_SHOWN
                problem = (
                    _describe_invalid(table, original, column, cell, is_missing, cell in sentinels, near.get(cell, ""))
                    if in_full
                    else cell
                )
                errors.lines.append(f"{problem}{instead}")
            values[cell] = inf if refused or value is None else float(value)  # inf marks the rows to skip
            if objection and not refused:
                undeclared.add(cell)
        errors.check()

        # Tell the user of cells that were accepted, but perhaps not read as they were meant.
        remarks = [undeclared_remark(column, cells, undeclared), _unit_remark(column, [values[cell] for cell in cells])]
        if column.kind == "number":
            remarks.append(_censoring_remark(original, column.name, READERS[self.reading]))
        if sentinel_rows := [row for row, cell in enumerate(cells) if cell in sentinels]:
            shown = original.columns[column.name][sentinel_rows[0]]
            rows = f"{len(sentinel_rows):,} row{'s' * (len(sentinel_rows) > 1)}"
            remarks.append(
                f"column {column.name!r} has {shown}{' or the like' * (len(sentinels) > 1)} in {rows}, {FAR}: treated "
                f"as missing; {_sentinel_remedy(column, shown)}"
            )
        remark = "; ".join(filter(None, remarks))
        has_other = bool(undeclared) and column.outside == "other"
        return NewColumn(column, cells, values, WarningNote(remark) if has_other else remark, unknown)


FAR = "far from all that the model learned from"


def _sentinel_remedy(column: DeclaredColumn, mark: str) -> str:
    """Return the setting that makes a missing-value code an ordinary value."""
    same = f"{{ {toml_key(column.name)} = {{ {toml_key(mark)} = {toml_value(mark)} }} }}"
    return f"where it is a value, train with same = {same}"


def _censoring_remark(table: CellTable, name: str, reader: TableReader) -> str:
    """Return a remark if a column has censored cells such as "<5"."""
    bounds = {cell for cell in table.distinct(name) if reader.bare(cell) != cell}
    if not bounds:
        return ""
    rows = sum(map(bounds.__contains__, table.columns[name]))
    return (
        f"column {name!r} has {min(bounds)!r} or the like in {rows:,} row{'s' * (rows > 1)}, read as the number alone"
    )


MAX_FAR_FRACTION = 0.9
"""The fraction of values far from the training range above which the unit is probably wrong."""


def _unit_remark(column: DeclaredColumn, values: Sequence[float]) -> str:
    """Return a remark if nearly all values of a column are far from those of training."""
    if column.kind != "number" or column.seen is None:
        return ""
    low, high = column.seen
    known = [value for value in values if abs(value) < inf]
    margin = (high - low) / 2
    far = sum(not low - margin <= value <= high + margin for value in known)
    if far <= MAX_FAR_FRACTION * len(known):
        return ""
    return (
        f"column {column.name!r}: {far:,} of {len(known):,} numbers are far from those of training, {low:.15g} to "
        f"{high:.15g}; is it in another unit?"
    )


def _as_numbers(table: CellTable, declared: Collection[DeclaredColumn], hints: ReadingHints) -> CellTable:
    """Convert these columns to Python number literals, and check their units."""
    numeric = [column.name for column in declared if column.kind == "number"]
    bare = {name: [*map(hints.reader.bare, table.columns[name])] for name in numeric}
    table = replace(table, columns={**table.columns, **bare})
    invalid = {name: misread for name in numeric if (misread := invalid_numbers(table.columns[name], hints))}
    blanked = {name: ["" if cell in invalid[name] else cell for cell in table.columns[name]] for name in invalid}
    valid_table = replace(table, columns={**table.columns, **blanked})
    try:
        read = plain_numbers(valid_table, numeric, replace(hints, empty={*hints.empty, ""}))
    except AmbiguousCell as error:
        raise AmbiguousCell(error.problem, "write it without a thousands separator") from error
    for column in declared:
        trained_unit, unit = column.unit, read.units.get(column.name, "")
        # A unit on one side only is harmless, unless it is a percentage, which changes the numbers.
        conflicts = trained_unit != unit and (bool(trained_unit and unit) or "%" in (trained_unit, unit))
        if (
            column.kind == "number"
            and conflicts
            and any(cell.lower() not in hints.empty for cell in table.columns[column.name])
        ):
            raise SettingError(
                f"{table.places[0][0]}: column {column.name!r} is in {unit or 'plain numbers'}, and was in "
                f"{trained_unit or 'plain numbers'} in training; give it that unit"
            )
    columns = dict(read.columns)
    for name, cells in invalid.items():
        pairs = zip(table.columns[name], columns[name], strict=True)
        columns[name] = [original if original in cells else cell for original, cell in pairs]
    for column in declared:
        if column.kind not in ("number", "category", "yes/no"):
            columns[column.name] = _parse_times(read, column, hints)
    return replace(read, columns=columns)


def _parse_times(table: CellTable, column: DeclaredColumn, hints: ReadingHints) -> Sequence[str]:
    """Convert a column of dates or times to number literals. Invalid cells stay texts."""
    cells = table.columns[column.name]
    distinct = {cell for cell in {*cells} if cell.lower() not in hints.empty}
    try:
        numbers = numbers_of(table, Path(), column, distinct, hints)
    except AmbiguousCell as error:
        raise AmbiguousCell(error.problem, "write dates as 2025-01-31") from error
    return [repr(numbers[cell]) if cell in numbers else f"no {cell}" if cell in distinct else cell for cell in cells]


def new_features(record: Mapping[str, Any], data: Any) -> list[list[float]]:
    """Apply `TableForm.features` for the record in preparation.json."""
    columns = tuple(DeclaredColumn(**column) for column in record["columns"])
    fields = {name: value for name, value in record.items() if name not in ("kind", "columns", "answers")}
    return TableForm(columns, **fields).features(data)


def _describe_invalid(
    table: CellTable,
    original: CellTable,
    column: DeclaredColumn,
    cell: str,
    is_missing: bool,
    is_sentinel: bool,
    near: str,
) -> str:
    """Describe an invalid cell, with its location and a remedy. `near` is the category that it may misspell."""
    cells = table.columns[column.name]
    row = cells.index(cell)
    others = cells.count(cell) - 1
    shown = original.columns[column.name][row]
    problem = f"no value ({shown!r}); fill it" if is_missing else f"{shown!r}; {_describe_valid(column, shown)}"
    if near:
        problem = f"{shown!r}; training had no such category (did you mean {near!r}?); correct it, or write {OTHER!r}"
    if is_sentinel:
        problem = f"{shown}, {FAR}; fill it, or {_sentinel_remedy(column, shown)}"
    more = f" and {others:,} more" if others else ""
    return f"{table.place(row)}{more}: column {column.name!r} has {problem}"


def _describe_valid(column: DeclaredColumn, cell: str) -> str:
    """Describe what the column accepts instead of this cell."""
    if column.kind in ("category", "yes/no"):
        near = suggest(cell, filter(None, column.categories))
        return f"training had no such category ({near}); correct it"
    date = f"a date as {column.format}" if column.format else "a date or time, written as in the other rows"
    what = {"number": "a number", "date": date}.get(column.kind, f"a {column.kind}")
    if column.low is None:
        return f"expected {what}; correct it"
    low, high = column.range or (column.low, column.high)
    return f"expected {what} from {low} to {high}; correct it"
