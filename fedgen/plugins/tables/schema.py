"""The schema of a table: how its columns map to features, for reading and for writing samples."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import nan, sqrt
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
from numpy.typing import NDArray

from fedgen.basics.arrays import Array
from fedgen.basics.json_types import Json
from fedgen.basics.notes import quoting_cells
from fedgen.basics.table_file_format import PLAIN, FileForm
from fedgen.contracts.table import TableSchema
from fedgen.errors import SettingError
from fedgen.files.toml_json import toml_value
from fedgen.plugins.tables.formulas import Formula
from fedgen.plugins.tables.rules import Implication, read_rule

if TYPE_CHECKING:
    from fedgen.basics.scaling import Scaling

ColumnRole = Literal["feature", "target", "client", "part", "left out", "derived"]

ONE_VALUE = "one value in every row"
"""The reason for leaving out a constant column. A declared value is its only category."""


@dataclass(frozen=True)
class CellLookup:
    """A lookup table of (cell of `source`, derived cell) pairs."""

    source: str
    cells: tuple[tuple[str, str], ...]


@dataclass(frozen=True)
class Filling:
    """The imputation of missing numbers: the statistic of the training rows, its value, and the number of cells."""

    by: Literal["mean", "median"]
    value: float = nan
    cells: int = 0


@dataclass(frozen=True)
class Column:
    """A column of a table, which is encoded as the features x[:, first : first + width].

    Attributes:
        kind: A type of `fedgen/plugins/tables/columns.py`.
        categories: The categories in feature order, the classes of a target, or the file's spellings of no and yes.
        why: The reason why the column was left out.
        decimals: The number of decimal places; 0 for dates without a time.
        low, high, usual: The range, and the small part of it in which most values lie, if any.
        declared: Whether range and categories come from a schema file rather than from the data.
        gaps: Whether a second feature marks missing values, which are imputed in the first.
        step: The spacing of the values from `low` on, if it is coarser than their digits.
        derived, formula: The lookup table or the formula of a derived column.
        near, above: An approximate formula whose residual synthetic rows model, and whether that is never negative.
    """

    name: str
    role: ColumnRole
    kind: str = "number"
    first: int = 0
    width: int = 0
    categories: tuple[str, ...] = ()
    why: str = ""
    unit: str = ""
    decimals: int | None = None
    low: float | None = None
    high: float | None = None
    declared: bool = False
    gaps: bool = False
    derived: CellLookup | None = None
    usual: tuple[float, float] | None = None
    format: str = ""
    filling: Filling | None = None
    step: float | None = None
    formula: Formula | None = None
    near: Formula | None = None
    above: bool = False

    @property
    def features(self) -> tuple[str, ...]:
        """The names of the features, "column = category" for categories."""
        if self.gaps:
            return (self.name, f"{self.name} is missing")
        if self.kind == "category" and self.categories:
            missing = f"{self.name} is missing"
            return tuple(f"{self.name} = {category}" if category else missing for category in self.categories)
        return (self.name,) * self.width

    @property
    def start(self) -> float:
        """The origin of the column's grid."""
        return 0.0 if self.step is None or self.low is None else self.low

    @property
    def source(self) -> str:
        """The source column or the formula of a derived column, as text."""
        return self.derived.source if self.derived else str(self.formula or "")

    @property
    def source_columns(self) -> tuple[str, ...]:
        if self.formula is not None:
            return self.formula.columns
        return (self.derived.source,) if self.derived else ()

    @classmethod
    def of(cls, record: Mapping[str, Any]) -> Column:
        optional = {
            name: record[name]
            for name in ("kind", "why", "unit", "decimals", "low", "high", "format", "step")
            if name in record
        }
        optional |= {name: True for name in ("declared", "gaps", "above") if record.get(name) is True}
        optional |= {name: Formula.read(record[name]) for name in ("formula", "near") if name in record}
        if "derived" in record:
            optional["derived"] = CellLookup(record["derived"]["source"], tuple(record["derived"]["cells"].items()))
        if "filled" in record:
            optional["filling"] = Filling(**record["filled"])
        if "usual" in record:
            optional["usual"] = tuple(record["usual"])
        first, *_ = indices = record.get("features", [0])
        width = len(indices) if "features" in record else 0
        return cls(record["name"], record["role"], first=first, width=width, categories=_texts(record), **optional)

    def record(self, scaling: Scaling | None) -> dict[str, Json]:
        """Return the column as JSON, with its features' part of the scaling (value - mean) / deviation."""
        record: dict[str, Json] = {"name": self.name, "role": self.role, "kind": self.kind}
        if self.width:
            record["features"] = [*range(self.first, self.first + self.width)]
        if self.categories:
            record["categories"] = [*self.categories]
        if self.why:
            record["why"] = self.why
        if self.unit:
            record["unit"] = self.unit
        if self.format:
            record["format"] = self.format

        # For these, 0 is a value, so only None is left out.
        numbers = {"decimals": self.decimals, "low": self.low, "high": self.high, "step": self.step}
        record |= {name: value for name, value in numbers.items() if value is not None}

        record |= {name: True for name in ("declared", "gaps", "above") if vars(self)[name]}
        record |= {name: str(vars(self)[name]) for name in ("formula", "near") if vars(self)[name] is not None}
        if self.derived is not None:
            record["derived"] = {"source": self.derived.source, "cells": dict(self.derived.cells)}
        if self.filling is not None:
            record["filled"] = {**vars(self.filling)}
        if self.usual is not None:
            record["usual"] = [*self.usual]

        if self.width and scaling is not None:
            features = slice(self.first, self.first + self.width)
            record |= {"mean": scaling.mean[features].tolist(), "deviation": scaling.deviation[features].tolist()}
        return record


@dataclass(frozen=True)
class Schema(TableSchema):
    """The columns of a table in file order, and the rules that its rows obey.

    `dropped` counts the rows with missing values that were left out, and `declared` is set for a schema file.
    """

    columns: tuple[Column, ...]
    dropped: int = 0
    rules: tuple[Implication, ...] = ()
    declared: bool = False
    form: FileForm = PLAIN

    @property
    def features(self) -> tuple[str, ...]:
        """The name of every feature of a sample."""
        return tuple(name for column in self.columns if column.role == "feature" for name in column.features)

    @property
    def sentence(self) -> str:
        """A summary of how the file was encoded. An imputed value may be a cell, so `without_cells` omits it.

        >>> Schema((Column("age", "feature", width=1), Column("id", "left out", why="an identifier")), 3).sentence
        '1 feature of 1 column; 3 rows with missing values left out; left out: id (an identifier)'
        """
        text, unquoted = self._describe(with_values=True), self._describe(with_values=False)
        return text if text == unquoted else quoting_cells(text, unquoted)

    def _describe(self, with_values: bool) -> str:
        used = [column for column in self.columns if column.role == "feature"]
        parts = [
            f"{_count_phrase(sum(column.width for column in used), 'feature')} of {_count_phrase(len(used), 'column')}"
        ]
        if self.dropped:
            parts.append(f"{_count_phrase(self.dropped, 'row')} with missing values left out")
        if left := [f"{column.name} ({column.why})" for column in self.columns if column.why]:
            parts.append(f"left out: {', '.join(left)}")
        parts += [f"{column.name} follows from {column.source}" for column in self.columns if column.source]
        for column in used:
            if column.filling and column.filling.cells:
                parts.append(_describe_filling(column, column.filling, with_values))
            if column.unit and column.kind != "number":
                parts.append(f"{column.name} is read as {column.unit}")
        return "; ".join(parts)

    def scaling(self, measured: Scaling) -> Scaling:
        """Return the scaling of the features, which stays as `measured` only for columns that are not declared.

        Declared numbers are scaled as if uniform over their range, or its usual part, so that nothing is inferred from
        the data. Indicators and categories stay 0 and 1.
        """
        mean = measured.mean.clone()
        deviation = measured.deviation.clone()
        for column in self.columns:
            if not column.declared:
                continue
            mean[column.first : column.first + column.width] = 0
            deviation[column.first : column.first + column.width] = 1
            if column.width and column.low is not None and column.high is not None:
                low, high = column.usual or (column.low, column.high)
                mean[column.first] = (low + high) / 2
                deviation[column.first] = (high - low) / sqrt(12)
        return replace(measured, mean=mean, deviation=deviation)

    def broken(self, table: Mapping[str, Array]) -> NDArray[np.bool_]:
        """Return the mask bool[n] of the rows of {column: cells[n]}, from `cells_of`, that violate a rule."""
        breaks_a_rule = np.zeros(len(next(iter(table.values()))), np.bool_)
        for rule in self.rules:
            breaks_a_rule |= rule.broken(table)
        return breaks_a_rule

    @classmethod
    def of(cls, record: Mapping[str, Any]) -> Schema:
        """Parse a record such as columns.json. Raises KeyError, TypeError or ValueError."""
        columns = tuple(Column.of(column) for column in record["columns"])
        rules = tuple(map(read_rule, record.get("rules", ())))
        form = FileForm.read(record["form"]) if "form" in record else PLAIN
        return cls(columns, record["rows_left_out"], rules, record.get("declared") is True, form)

    def record(self, scaling: Scaling | None = None) -> dict[str, Json]:
        record: dict[str, Json] = {
            "columns": [column.record(scaling) for column in self.columns],
            "rows_left_out": self.dropped,
        }
        record |= {"rules": [*map(str, self.rules)]} if self.rules else {}
        record |= {"form": self.form.record()} if self.form != PLAIN else {}
        return record | ({"declared": True} if self.declared else {})


def _describe_filling(column: Column, filling: Filling, with_value: bool) -> str:
    marked = "marked, and " if column.gaps else ""
    value = f", {filling.value:.6g} {column.unit}".rstrip() if with_value else ""
    return f"{_count_phrase(filling.cells, 'gap')} of {column.name} {marked}filled with the {filling.by}{value}"


def _texts(record: Mapping[str, Any]) -> tuple[str, ...]:
    return tuple(map(str, record.get("categories", ())))


def _count_phrase(number: int, one: str) -> str:
    return f"{number:,} {one if number == 1 else one + 's'}"


Missing = Literal["refuse", "drop", "category", "mean", "median", "mark"]
"""The treatment of missing values."""

FILLED = ("mean", "median", "mark")
"""The values of `missing` that impute numbers. "mark" uses the mean, and adds an indicator feature."""

OWN_CATEGORY = ("category", *FILLED)
"""The values of `missing` for which missing texts form a separate category."""


FIRST_MISSING = ("", "?", "na", "n/a", "nan", "null")
"""The missing values of the first release."""

MISSING = (*FIRST_MISSING, "#n/a", "#na", "<na>", "n.a.", "k.a.", "nat", ".", "\\n", "#null!", "#div/0!", "#value!")
"""The default missing values, in lower case."""


def empty_line(empty: Iterable[str]) -> str:
    """Format the setting `empty` that replaces the default missing values.

    >>> empty_line({"-", "na", ""})
    'empty = ["", "na", "-"]'
    """
    places = {cell: place for place, cell in enumerate(MISSING)}
    return f"empty = {toml_value(sorted(empty, key=lambda cell: (places.get(cell, len(places)), cell)))}"


def missing_mask(cells: Sequence[str], empty: Collection[str]) -> NDArray[np.bool_]:
    """Return the mask bool[s] of the cells that are among the lower-case missing values `empty`."""
    missing_cells = {cell for cell in {*cells} if cell.lower() in empty}
    return np.fromiter(map(missing_cells.__contains__, cells), np.bool_, len(cells))


def to_fill(missing: str) -> Filling | None:
    """Return the imputation for a value of `missing`, before its statistic is computed."""
    return Filling("median" if missing == "median" else "mean") if missing in FILLED else None


def impute_missing(
    x: Array, columns: Sequence[Column], training: NDArray[np.bool_], where: str
) -> tuple[Array, tuple[Column, ...]]:
    """Impute NaN in x[s, d] with the mean or median of the training rows, and return x and the updated columns."""
    if not any(column.filling for column in columns):
        return x, tuple(columns)
    x = x.copy()
    filled_columns = []
    for column in columns:
        if column.filling is not None:
            numbers = x[:, column.first]
            missing = np.isnan(numbers)
            known = numbers[training & ~missing].astype(np.float64)
            if not len(known):
                raise SettingError(
                    f"{where}: column {column.name!r} has no value in any training row; leave it out, or fill it"
                )
            value = x.dtype.type(np.median(known) if column.filling.by == "median" else known.mean())
            numbers[missing] = value
            column = replace(column, filling=replace(column.filling, value=float(value), cells=int(missing.sum())))
        filled_columns.append(column)
    return x, tuple(filled_columns)


def schema_of(holder: Any) -> Schema:
    """Return the schema of a `TableInfo`, or of a data set whose samples are rows of a table."""
    assert isinstance(holder.schema, Schema)
    return holder.schema
