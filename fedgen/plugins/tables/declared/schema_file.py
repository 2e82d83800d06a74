"""Reads and validates a schema file."""

import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

import numpy as np
from pydantic import BaseModel, ValidationError

from fedgen.errors import ErrorCollector, SettingError, suggest
from fedgen.files.categories import reading
from fedgen.files.table import CellTable
from fedgen.files.text import read_text
from fedgen.files.toml_json import read_toml
from fedgen.plugins.tables.column_kind import NotationKind, ReadingHints
from fedgen.plugins.tables.columns import MINUTES, SPAN_HOURS, kind_of
from fedgen.plugins.tables.dates import SINCE, YEAR, whole_days
from fedgen.plugins.tables.declared.computed_columns import KINDS as FORMULA_TYPES
from fedgen.plugins.tables.declared.computed_columns import check_near, formula_columns
from fedgen.plugins.tables.declared.schema_keys import (
    LEFT_OUT,
    TYPES,
    CategoryKeys,
    CellKeys,
    DateKeys,
    DerivedKeys,
    FormulaKeys,
    FractionKeys,
    Keys,
    NotationKeys,
    NumberKeys,
    SchemaHead,
    YesNoKeys,
    keys_of,
)
from fedgen.plugins.tables.formulas import Formula
from fedgen.plugins.tables.hours import HOURS
from fedgen.plugins.tables.rules import Implication, read_rule
from fedgen.plugins.tables.schema import CellLookup, Column
from fedgen.plugins.tables.value_replacements import Same
from fedgen.settings.error_messages import explain

UNITS = {"date": SINCE, "date and time": SINCE, "time": HOURS, "time span": SPAN_HOURS}

LAST_SECOND = (1 - 1 / 86_400) / YEAR
"""The last second of a day, in years from its beginning."""


@dataclass(frozen=True)
class DeclaredColumn:
    """A column as a schema file declares it; see `schema_keys.py` for the keys.

    `type` is as in the file, and `kind` as in `Column` ("" if it has no features). `low` and `high` are `range` as
    numbers. `fill` and `seen` are the imputed value and rounded range of the training rows, and `computed` is the
    column that a formula gives. Without a schema file, `rare_share` is the share of rows whose categories were merged
    into "other", and `merged` has the hashes of these categories, which stay in the run folder.
    """

    name: str
    type: str
    kind: str = ""
    categories: tuple[str, ...] = ()
    range: tuple[str | float, ...] = ()
    low: float | None = None
    high: float | None = None
    usual: tuple[float, float] | None = None
    step: float | None = None
    near: Formula | None = None
    decimals: int | None = None
    unit: str = ""
    format: str = ""
    missing: Literal["refuse", "drop", "category", "mean", "median", "mark"] = "refuse"
    outside: Literal["refuse", "clip", "other"] = "refuse"
    derived: CellLookup | None = None
    fill: float | None = None
    seen: tuple[float, float] | None = None
    computed: Column | None = None
    same: Same = field(default_factory=dict)
    rare_share: float | None = None
    merged: frozenset[str] = frozenset()

    @property
    def in_file(self) -> DeclaredColumn:
        """The declaration by which a file's cells are parsed, which for a formula is that of its result."""
        if self.computed is None:
            return self
        return replace(self, kind=self.computed.kind, unit=self.computed.unit)


@dataclass(frozen=True)
class Declaration:
    """The contents of the schema file at `path`."""

    path: Path
    columns: Mapping[str, DeclaredColumn]
    head: SchemaHead = field(default_factory=SchemaHead)
    rules: tuple[Implication, ...] = ()


def read_declaration(path: Path) -> Declaration:
    return declaration_of(read_text(path).content, path)


def declaration_of(text: str, path: Path) -> Declaration:
    """Parse a schema file's text, or raise SettingError with the line or key and the remedy."""
    try:
        document = read_toml(text)
    except tomllib.TOMLDecodeError as error:
        raise SettingError(f"{path} is not valid TOML: {error}") from error
    columns = document.pop("columns", None)
    if not isinstance(columns, dict) or not columns:
        raise SettingError(f'{path} has no table [columns]; write one with `fedgen describe TABLE --out "{path.name}"`')
    errors = ErrorCollector()
    declared = {}
    for name, keys in columns.items():
        with errors.collecting():
            declared[name] = _declare_column(name, keys, f"{path}, column {name!r}")
    with errors.collecting():
        head = _validate_keys(SchemaHead, document, str(path))
    errors.check()
    declared = _with_formulas(declared, path)
    declaration = Declaration(path, declared, head, tuple(_parse_rule(text, declared, path) for text in head.rules))
    _check_names(declaration)
    return declaration


def _with_formulas(declared: Mapping[str, DeclaredColumn], path: Path) -> dict[str, DeclaredColumn]:
    """Complete the formula columns with their kind, unit and decimals."""
    computed = {name: column.computed for name, column in declared.items() if column.computed is not None}
    numbers = {
        name: Column(
            name, "feature", column.kind, unit=column.unit, decimals=column.decimals, step=column.step, near=column.near
        )
        for name, column in declared.items()
        if column.kind not in ("", "category")
    }
    check_near(numbers, path)
    completed = formula_columns(computed, numbers, path) if computed else {}
    return {
        name: replace(column, computed=completed[name]) if name in completed else column
        for name, column in declared.items()
    }


def _validate_keys[Model: BaseModel](
    model: type[Model], keys: Mapping[str, Any], where: str, of: str = "schemas"
) -> Model:
    try:
        return model.model_validate(keys)
    except ValidationError as error:
        raise SettingError("\n".join(f"{where}: {line}" for line in explain(error, model, of=of))) from error


def _declare_column(name: str, raw_keys: object, where: str) -> DeclaredColumn:
    """Validate the keys of one column. `where` names the file and the column in messages."""
    if not isinstance(raw_keys, Mapping):
        raise SettingError(f'{where} is {raw_keys!r}; expected its type and more, such as {{ type = "number" }}')
    type = raw_keys.get("type", "derived" if "from" in raw_keys else None)
    if "from" in raw_keys and "cells" not in raw_keys:
        return _declare_formula(name, type, raw_keys, where)
    if type is None:
        raise SettingError(f"{where} has no type; choose from {', '.join(TYPES)}")
    model = keys_of(type) if isinstance(type, str) else None
    if model is None:
        raise SettingError(f"{where}: type {type!r} is not known; {suggest(str(type), TYPES)}")
    keys = _validate_keys(
        model, {key: value for key, value in raw_keys.items() if key != "type"}, where, f"type {type!r}"
    )
    column = _column_from_keys(name, type, keys, where)
    if column.low is not None and column.high is not None and not column.low < column.high:
        raise SettingError(f"{where}: range must be [minimum, maximum] with minimum < maximum; got {raw_keys['range']}")
    if column.usual and not (column.low or 0) <= column.usual[0] < column.usual[1] <= (column.high or 0):
        raise SettingError(
            f"{where}: usual must be a part of the range, such as its lower half; got {raw_keys['usual']}"
        )
    if column.outside == "clip" and column.low is None:
        raise SettingError(f'{where}: outside = "clip" needs a range; add range = [..., ...], or leave it out')
    return replace(column, same=keys.same) if isinstance(keys, CellKeys) else column


def _declare_formula(name: str, type: object, raw_keys: Mapping[str, object], where: str) -> DeclaredColumn:
    """Declare a formula column. Its kind and unit are completed once all columns are read."""
    if type != "derived" and type not in FORMULA_TYPES:
        raise SettingError(f"{where}: a formula cannot have the type {type!r}; {suggest(str(type), FORMULA_TYPES)}")
    keys = _validate_keys(
        FormulaKeys, {key: value for key, value in raw_keys.items() if key != "type"}, where, "formulas"
    )
    formula = _formula_of(keys.source, where)
    kind = "" if type == "derived" else str(type)
    decimals = 0 if type == "whole number" else keys.decimals
    computed = Column(name, "derived", kind, unit=keys.unit, decimals=decimals, formula=formula)
    return DeclaredColumn(name, "derived", computed=computed)


def _formula_of(text: str | None, where: str) -> Formula | None:
    try:
        return None if text is None else Formula.read(text)
    except SettingError as error:
        raise SettingError(f"{where}: {error}") from error


def _column_from_keys(name: str, type: str, keys: Keys, where: str) -> DeclaredColumn:
    """Build the declaration of a column from its validated keys."""
    match keys:
        case NumberKeys():
            return DeclaredColumn(
                name,
                type,
                keys.kind,
                range=keys.range or (),
                low=keys.range and keys.range[0],
                high=keys.range and keys.range[1],
                decimals=keys.decimals if isinstance(keys, FractionKeys) else 0,
                usual=keys.usual,
                step=keys.step,
                near=_formula_of(keys.near, where),
                unit=keys.unit,
                missing=keys.missing,
                outside=keys.outside,
            )
        case CategoryKeys():
            _check_distinct(keys.categories, where)
            return DeclaredColumn(name, type, keys.kind, keys.categories, missing=keys.missing, outside=keys.outside)
        case YesNoKeys():
            _check_distinct(keys.categories, where)
            return DeclaredColumn(name, type, keys.kind, keys.categories, missing=keys.missing)
        case NotationKeys():
            return _declare_times(name, type, keys, where)
        case DerivedKeys():
            return DeclaredColumn(name, type, derived=CellLookup(keys.source, tuple(keys.cells.items())))
    return DeclaredColumn(name, type)


def _declare_times(name: str, type: str, keys: NotationKeys, where: str) -> DeclaredColumn:
    """Declare a column of dates, times or durations, whose range is in the same notation."""
    kind = kind_of(keys.kind or type, name)
    assert isinstance(kind, NotationKind)
    low = high = None
    unit = UNITS.get(type, "")
    if keys.step and (type == "date" or not unit):
        raise SettingError(f"{where}: step is for numbers and, in minutes, for times; leave it out")

    # The bounds are parsed like the cells of a table, so that they have the same notation and unit.
    if keys.range is not None:
        table = CellTable({name: keys.range}, [(Path(where), 1)] * 2)
        bounds, unit_of_bounds = kind.numbers(table, name, keys.range, ReadingHints(()))
        if len(bounds) < len({*keys.range}) or (unit and unit_of_bounds != unit):
            example = {"date": '["2020-01-01", "2029-12-31"]', "time": '["00:00", "23:59"]'}.get(type, kind.plural)
            raise SettingError(f"{where}: range: expected {example}, got {[*keys.range]}")
        low, high = (bounds[cell] for cell in keys.range)
        unit = unit_of_bounds
        # An upper bound at midnight, as a date without a time is, includes that whole day.
        if type == "date and time" and whole_days(np.array([high]), unit):
            high = round(high + LAST_SECOND, 9)

    # For dates and times, `decimals` is a precision: 0 for days, 1 for minutes, and 2 if the range shows seconds.
    if type in UNITS:
        decimals = 0 if type == "date" else 1
    else:
        decimals = kind.decimals(np.array([low or 0.0, high or 0.0]), unit)

    return DeclaredColumn(
        name,
        type,
        kind.name,
        range=keys.range or (),
        low=low,
        high=high,
        decimals=max(decimals, kind.decimals_written(keys.range or ())),
        unit=unit,
        step=keys.step and keys.step / MINUTES[unit],  # the file gives it in minutes
        format=(keys.format or "") if isinstance(keys, DateKeys) else "",
        near=_formula_of(keys.near, where),
        missing=keys.missing,
        outside=keys.outside,
    )


def _check_distinct(categories: tuple[str, ...], where: str) -> None:
    """Reject two categories that differ only in notation."""
    read: dict[str, str] = {}
    for category in categories:
        other = read.setdefault(reading(category), category)
        if other is not category:
            raise SettingError(f"{where}: categories {other!r} and {category!r} are equivalent; remove one")


def _parse_rule(text: str, declared: Mapping[str, DeclaredColumn], path: Path) -> Implication:
    """Parse a rule, and check that it refers only to declared columns that are used."""
    try:
        rule = read_rule(text)
    except SettingError as error:
        raise SettingError(f"{path}: {error}") from error
    for name in rule.columns:
        if name not in declared:
            raise SettingError(
                f"{path}: the rule {text!r} refers to a column {name!r}; {suggest(name, declared)} (put text values in "
                "quotation marks)"
            )
        if declared[name].type in LEFT_OUT:
            raise SettingError(f"{path}: the rule {text!r} refers to {name!r}, which is left out; remove the rule")
    return rule


def _check_names(declaration: Declaration) -> None:
    """Check that the label, the test column and the sources of derived columns are declared suitably."""
    columns = declaration.columns
    label = declaration.head.label
    if label is not None and label not in columns:
        raise SettingError(f"{declaration.path}: label = {label!r} is not a column; {suggest(label, columns)}")

    test = declaration.head.test
    if test is not None and test in columns and columns[test].type not in LEFT_OUT:
        raise SettingError(
            f"{declaration.path}: test = {test!r} means that the column is not a feature, but [columns] has it as "
            f"{columns[test].type!r}; leave it out of one of them"
        )

    # A lookup needs a source that is neither left out nor a lookup itself, and a cell for each of its categories.
    for name, column in columns.items():
        if column.derived is None:
            continue
        source = columns.get(column.derived.source)
        if source is None or source.derived is not None or source.type in LEFT_OUT:
            likely = [each for each, other in columns.items() if other.kind]
            raise SettingError(
                f"{declaration.path}, column {name!r}: from = {column.derived.source!r} is not a column with values of "
                f"its own; {suggest(column.derived.source, likely)}"
            )
        known = {reading(cell) for cell, _ in column.derived.cells}
        if lacking := [category for category in source.categories if reading(category) not in known]:
            raise SettingError(
                f"{declaration.path}, column {name!r}: cells lacks {lacking[0]!r} of {source.name!r}; add what follows "
                "from it"
            )
