"""The interface of column types: recognising cells, encoding them as features, and decoding them."""

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, ClassVar

import numpy as np
from numpy.typing import NDArray

from fedgen.basics.arrays import Array
from fedgen.basics.notes import quoting_cells
from fedgen.files.categories import answers, reading
from fedgen.files.numerals import Mark
from fedgen.files.table import CellTable, are_numbers
from fedgen.files.toml_json import toml_key
from fedgen.plugins.tables.inference.reader_versions import CURRENT_READER, TableReader
from fedgen.plugins.tables.value_replacements import Same

if TYPE_CHECKING:
    from fedgen.plugins.tables.schema import Column


@dataclass(frozen=True)
class ReadingHints:
    """The settings for parsing columns: lower-case missing values, the decimal mark and value replacements.

    `like` is a related table that was read before, such as the training table of a test file.
    """

    empty: Collection[str]
    decimal: Mark | None = None
    like: CellTable | None = None
    reader: TableReader = CURRENT_READER
    same: Mapping[str, Same] = field(default_factory=dict)


@dataclass(frozen=True)
class CellForm:
    """The format of a column's cells; see `Column`."""

    categories: tuple[str, ...] = ()
    unit: str = ""
    decimals: int | None = None


class ColumnKind(ABC):
    """A column type. Types whose cells encode numbers in a special notation inherit from `NotationKind`.

    `name` is stored in columns.json, and `plural` appears in errors. Types that set `parses_all_columns` also parse
    the label and client columns.
    """

    name: ClassVar[str]
    plural: ClassVar[str] = "numbers"
    parses_all_columns: ClassVar[bool] = False

    def read(self, table: CellTable, names: Iterable[str], hints: ReadingHints) -> CellTable:
        """Convert the cells of this type in the named columns to Python number literals."""
        return table

    @abstractmethod
    def form(self, cells: Collection[str], unit: str) -> CellForm | None:
        """Infer the format from a column's distinct cells, or return None if they are not of this type."""

    @abstractmethod
    def cells(self, column: Column, x: Array) -> Array:
        """Decode float64 features x[n, width], which are within the column's bounds, to cells[n]."""

    def step(self, column: Column) -> float | None:
        """Return the smallest difference between two values, or None for a categorical column."""
        return None

    def formula_scale(self, column: Column) -> float:
        """Return the factor that converts values to the unit of formulas, which is days for dates and times."""
        return 1.0


class NotationKind(ColumnKind):
    """A type with one feature, whose cells encode numbers in a special notation, such as dates."""

    @abstractmethod
    def numbers(
        self, table: CellTable, name: str, cells: Collection[str], hints: ReadingHints
    ) -> tuple[Mapping[str, float], str]:
        """Parse distinct cells to ({cell: number}, unit), or ({}, "") for another type. Omitted cells are errors."""

    def format(self, name: str, cells: Collection[str]) -> str:
        """Return the format with which a single cell of this column is parsed, or "" if none is needed."""
        return ""

    def decimals(self, values: NDArray[np.float64], unit: str) -> int:
        """Return the precision that is needed to write the values back."""
        return int((values % 1).any())

    def decimals_written(self, cells: Collection[str]) -> int:
        """Return the precision that the notation of the cells shows, such as the seconds of 09:00:00."""
        return 0

    def no_answers(self, cells: Collection[str], numbers: Mapping[str, float], unit: str) -> Collection[str]:
        """Return the missing-value codes among the distinct cells, given the result of `numbers`."""
        return ()

    def implausible(self, name: str, numbers: Mapping[str, float], unit: str) -> Collection[str]:
        """Return the implausible cells of a column."""
        return ()

    def read(self, table: CellTable, names: Iterable[str], hints: ReadingHints) -> CellTable:
        columns = dict(table.columns)
        units = dict(table.units)
        kinds = dict(table.kinds)
        formats = dict(table.formats)
        no_answers = dict(table.no_answers)
        warnings = [*table.warnings]

        for name in names:
            distinct = table.cells_with_value(name, hints.empty)
            numbers, unit = self.numbers(table, name, distinct, hints)

            # Missing-value codes (sentinels), such as placeholder dates, are recorded and not converted. Those of a
            # related table count here too. Cells that the user replaces with `same` are exempt from both checks;
            # `reading` normalises their notation. Only the frozen reader of old runs lacks `extra_checks`.
            if numbers and hints.reader.extra_checks:
                replaced = {*map(reading, hints.same.get(name, ()))}
                earlier_sentinels = {} if hints.like is None else hints.like.no_answers
                sentinels = {*self.no_answers(distinct, numbers, unit), *earlier_sentinels.get(name, ())} & distinct
                if sentinels := {sentinel for sentinel in sentinels if reading(sentinel) not in replaced}:
                    no_answers[name] = sentinels
                    numbers = {cell: value for cell, value in numbers.items() if cell not in sentinels}
                if implausible := [
                    cell for cell in self.implausible(name, numbers, unit) if reading(cell) not in replaced
                ]:
                    warnings.insert(0, _future_date_remark(name, implausible, columns[name]))

            # `numbers` is empty for a column of another type, which stays as it is.
            if numbers:
                written = {cell: repr(value) for cell, value in numbers.items()}
                columns[name] = [written.get(cell, cell) for cell in columns[name]]
                units[name] = unit
                kinds[name] = self.name
                formats[name] = self.format(name, distinct)

        return replace(
            table,
            columns=columns,
            units=units,
            kinds=kinds,
            formats=formats,
            no_answers=no_answers,
            warnings=tuple(warnings),
        )

    def form(self, cells: Collection[str], unit: str) -> CellForm | None:
        if not are_numbers(cells):
            return None
        return CellForm(unit=unit, decimals=self.decimals(np.array([*map(float, cells)]), unit))


def _future_date_remark(name: str, implausible: Collection[str], cells: Iterable[str]) -> str:
    """Return a remark on dates that lie implausibly in the future."""
    cell = min(implausible)
    rows = sum(map({*implausible}.__contains__, cells))
    return quoting_cells(
        f"column {name!r} has {cell}{' or the like' * (len(implausible) > 1)} in {rows:,} row{'s' * (rows > 1)}, "
        f'which is in the future; correct it, or set same = {{ {toml_key(name)} = {{ {toml_key(cell)} = "" }} }} '
        "if it is unknown",
        unquoted=f"column {name!r} has dates in the future",
    )


def categories_at(column: Column, places: Array) -> Array:
    names: Array = np.array(column.categories, np.str_)
    return names[places]


class Category(ColumnKind):
    """A categorical column."""

    name = "category"

    def form(self, cells: Collection[str], unit: str = "") -> CellForm:
        return CellForm(tuple(sorted(cells)))

    def cells(self, column: Column, x: Array) -> Array:
        return categories_at(column, x.argmax(1))


class YesNo(ColumnKind):
    """A binary column: 1 for yes, 0 for no."""

    name = "yes/no"

    def form(self, cells: Collection[str], unit: str) -> CellForm | None:
        is_yes_by_cell = answers(cells)
        if is_yes_by_cell is None:
            return None
        no, yes = (min(cell for cell, is_yes in is_yes_by_cell.items() if is_yes == wanted) for wanted in (False, True))
        return CellForm((no, yes))

    def cells(self, column: Column, x: Array) -> Array:
        return categories_at(column, (x[:, 0] > 0.5).astype(np.int64))
