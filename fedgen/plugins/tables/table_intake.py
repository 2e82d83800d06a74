"""Converts new rows of a table to samples, using the schema from training."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, Literal

import numpy as np

from fedgen.basics.json_records import to_json
from fedgen.basics.json_types import Json
from fedgen.basics.new_data import reading_new_data
from fedgen.contracts.intake import InputReader, RawSamples
from fedgen.data.intake import ARRAYS, IMAGE_SUFFIXES, SKIP, require_input, row_numbers
from fedgen.data.round_ranges import round_bounds
from fedgen.errors import ErrorCollector
from fedgen.files.numerals import Mark
from fedgen.files.table import READING, CellTable, are_numbers, read_table, table_blocks
from fedgen.plugins.tables.column_features import CodedColumn, FeatureRows
from fedgen.plugins.tables.columns import kind_of
from fedgen.plugins.tables.declared.schema_file import DeclaredColumn
from fedgen.plugins.tables.inference.column_roles import Roles, TableSettings
from fedgen.plugins.tables.inference.reader_versions import READERS
from fedgen.plugins.tables.inference.totals import samples_of
from fedgen.plugins.tables.new_rows import TableForm
from fedgen.plugins.tables.schema import OWN_CATEGORY, Column, missing_mask


@dataclass(frozen=True)
class TableInputReader(TableForm, InputReader):
    """Reads new rows from files and from objects in memory."""

    name: ClassVar[str] = "table"
    what: ClassVar[str] = "a table: a .csv, .tsv, .xlsx or .parquet file"
    exported_code = "fedgen.plugins.tables.new_rows", "new_features", ()

    def example_row(self, schema: Mapping[str, Any]) -> dict[str, str | float]:
        stored = {column["name"]: column for column in schema.get("columns", [])}
        return {column.name: _example_cell(column, stored.get(column.name, {})) for column in self.columns}

    @property
    def target(self) -> str:
        return self.label

    def read(self, path: Path, skip: bool, folder: Path) -> Iterator[RawSamples]:
        """Yield blocks of samples. Summary rows are `blank`, so that every row of the file keeps its position."""
        decimal: Mark | None = None
        first = 0
        errors = ErrorCollector()
        unknown = defaultdict[str, Counter[str]](Counter)
        waiting: list[RawSamples] = []  # the last block waits until the unknown cells of the whole file are counted
        options = {"header": not self.every, "blank_rows": True, "every_row": self.every_row}
        for rows in table_blocks(self._existing(path), errors=errors, version=self.reading, **options):
            yield from waiting
            table = samples_of(rows, READERS[self.reading], self.every_row)
            samples, decimal = errors.also(partial(self.samples, table, skip, decimal, first, unknown=unknown))
            waiting = [samples if len(samples.x) == len(rows.places) else _with_blank_rows(samples, rows.places, first)]
            first += len(rows.places)
        if not skip:
            self.check_unknown(unknown, first, f", {SKIP}")
        yield from waiting

    def read_labelled(self, path: Path, folder: Path) -> Iterator[RawSamples]:
        """Yield all rows of a file, with their labels, as one block. An invalid cell raises SettingError."""
        errors = ErrorCollector()
        path = self._existing(path)
        with reading_new_data(False):  # as in `table_blocks`
            rows = read_table(path, not self.every, errors, every_row=self.every_row, version=self.reading)
        table = samples_of(rows, READERS[self.reading], self.every_row)
        samples, _ = errors.also(partial(self.samples, table, False, labelled=True))
        yield samples

    def _existing(self, path: Path) -> Path:
        """Return the path. Raises SettingError if it does not exist, or is an image or an array."""
        return require_input(path, self.what, (*IMAGE_SUFFIXES, *ARRAYS))

    def take(self, data: Any, skip: bool, folder: Path) -> RawSamples:
        """Encode rows in memory. With `skip`, invalid rows are marked `blank` instead of raising SettingError."""
        samples, _ = self.samples(self.in_memory(data), skip)
        return samples

    def samples(
        self,
        table: CellTable,
        skip: bool,
        decimal: Mark | None = None,
        first: int = 0,
        labelled: bool = False,
        unknown: Mapping[str, Counter[str]] | None = None,
    ) -> tuple[RawSamples, Mark | None]:
        """Encode a table of texts that follows `first` rows, and return it with the decimal mark, if known.

        If the table is a block of a file, its unknown cells are added to `unknown`, which the caller checks.
        """
        table, new_columns = self.new_columns(table, decimal, skip, f", {SKIP}", labelled)
        if unknown is not None:
            for each in new_columns:
                unknown[each.declared.name].update(each.unknown)
        elif not skip:
            self.check_unknown(
                {each.declared.name: each.unknown for each in new_columns}, len(table.places), f", {SKIP}"
            )
        columns = [
            CodedColumn(column.declared, np.fromiter(map(column.values.__getitem__, column.cells), np.float64))
            for column in new_columns
        ]
        blank = np.zeros(len(table.places), np.bool_)
        drops_unlabelled = self.drops_rows and READERS[self.reading].extra_checks  # versions 1 and 2 keep such rows
        if labelled and drops_unlabelled and self.label in table.columns:
            blank |= missing_mask(table.columns[self.label], [""])
        x = np.zeros((len(blank), sum(column.width for column in columns)))
        first_feature = 0
        for column in columns:
            unusable = np.isinf(column.values) | (np.isnan(column.values) & (not column.filled))
            blank |= unusable
            without_missing = replace(column, values=np.where(unusable, 0, column.values))
            without_missing.write(x[:, first_feature : first_feature + column.width])
            first_feature += column.width
        remarks = (*(column.remark for column in new_columns if column.remark), *table.warnings, *table.remarks)
        extra_columns: dict[str, Sequence[object]] = {"row": row_numbers(len(blank), first)}
        extra_columns |= {name: table.columns[name] for name in (*self.names, self.label) if name in table.columns}
        mark: Mark | None = "," if table.decimal == "," else "." if table.decimal else decimal
        form = table.form(mark or (self.decimal if table.separator == self.separator else None))
        return RawSamples(x, extra_columns, blank, remarks, table.places, replace(form, cells={})), mark

    def record(self) -> dict[str, Json]:
        columns = [to_json(replace(column, merged=frozenset()), brief=True) for column in self.columns]
        answers: dict[str, Json] = {} if self.answers is None else {"answers": to_json(self.answers, brief=True)}
        return {**to_json(self), "columns": columns, **answers}

    def private_record(self) -> dict[str, Json]:
        return {
            column.name: {
                "categories": [*column.categories],
                "share": column.rare_share,
                "hashes": [*sorted(column.merged)],
            }
            for column in self.columns
            if column.rare_share is not None
        }

    def with_private_record(self, record: Mapping[str, Any]) -> TableInputReader:
        def complete(column: DeclaredColumn) -> DeclaredColumn:
            known = record.get(column.name)
            if known is None or tuple(known["categories"]) != column.categories:
                return column
            return replace(column, rare_share=known["share"], merged=frozenset(known["hashes"]))

        return replace(self, columns=tuple(map(complete, self.columns)))


def _with_blank_rows(samples: RawSamples, places: Sequence[tuple[Path, int]], first: int) -> RawSamples:
    """Spread the samples over the `places` of all rows, with blanks for rows that are not samples."""
    row_by_place = {place: row for row, place in enumerate(places)}
    rows = np.array([row_by_place[place] for place in samples.places])
    x = np.zeros((len(places), *samples.x.shape[1:]))
    x[rows] = samples.x
    blank = np.ones(len(places), np.bool_)
    blank[rows] = samples.blank
    extra_columns: dict[str, Sequence[object]] = {"row": row_numbers(len(places), first)}
    for name, cells in samples.beside.items():
        if name != "row":
            known = dict(zip(rows.tolist(), cells, strict=True))
            extra_columns[name] = [known.get(row, "") for row in range(len(places))]
    others = len(places) - len(rows)
    return replace(samples, x=x, blank=blank, beside=extra_columns, places=places, others=others)


IDENTIFIER = "an identifier"
"""The reason for leaving out an identifier column."""


def first_release_reader(table: CellTable, roles: Roles, settings: TableSettings) -> TableInputReader:
    """Return the input reader of a table that was read as in the first release."""
    columns = []
    missing: Literal["refuse", "drop"] = "drop" if settings.missing == "drop" else "refuse"
    for name in roles.features:
        cells = table.columns[name]
        if name not in roles.categorical and are_numbers(cells):
            columns.append(DeclaredColumn(name, "number", "number", missing=missing))
            continue
        categories = tuple(sorted({*cells}))
        has_missing = settings.missing in OWN_CATEGORY and any(
            category.lower() in settings.empty for category in categories
        )
        columns.append(
            DeclaredColumn(name, "category", "category", categories, missing="category" if has_missing else missing)
        )
    return _input_reader(table, roles, columns, settings)


def intake_of(rows: FeatureRows, roles: Roles, settings: TableSettings) -> TableInputReader:
    """Return an input reader that encodes new rows in the same way, and imputes with the same statistics."""
    columns = []
    for column in rows.features:
        described = next(candidate for candidate in rows.schema.columns if candidate.name == column.name)
        fill = described.filling.value if described.filling else None
        columns.append(replace(column, fill=fill, seen=_rounded_range(described), near=None))
    answers = replace(rows.answers, near=None)
    if settings.reader.extra_checks and answers.kind == "number" and not rows.schema.declared:
        answers = replace(answers, seen=round_bounds(float(rows.labels.min()), float(rows.labels.max())))
    return replace(_input_reader(rows.table, roles, columns, settings), answers=answers)


def _rounded_range(column: Column) -> tuple[float, float] | None:
    """Return rounded bounds of an undeclared numeric column, as exact extremes would reveal individuals."""
    if column.categories or column.declared or column.low is None or column.high is None:
        return None
    return round_bounds(column.low, column.high)


def _input_reader(
    table: CellTable, roles: Roles, columns: Iterable[DeclaredColumn], settings: TableSettings
) -> TableInputReader:
    return TableInputReader(
        columns=tuple(columns),
        label=roles.label,
        names=tuple(name for name, why in roles.left.items() if why == IDENTIFIER),
        every=() if settings.header else tuple(table.columns),
        empty=tuple(sorted(settings.empty)),
        separator=table.separator,
        decimal=table.decimal,
        marks={column.name: table.marks[column.name] for column in columns if column.name in table.marks},
        reading=min(settings.reading, READING),  # later ones differ only in how they join the files of clients
        every_row=settings.every_row,
    )


def _example_cell(column: DeclaredColumn, stored: Mapping[str, Any]) -> str | float:
    """Return an example value from a column's `stored` categories, or the middle of its declared or rounded range."""
    if column.categories:
        return str((stored.get("categories") or column.categories)[-1])
    low, high = (float(stored.get(end, 0)) for end in ("low", "high"))
    if not stored.get("declared"):
        low, high = round_bounds(low, high)
    if column.kind == "number":
        middle = (low + high) / 2
        return round(middle, column.decimals) if column.decimals else round(middle)
    described = Column(column.name, "feature", column.kind, unit=column.unit, decimals=column.decimals)
    return str(kind_of(column.kind, column.name).cells(described, np.array([[(low + high) / 2]]))[0])
