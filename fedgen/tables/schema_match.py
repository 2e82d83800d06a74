"""Checks that the experiment and a schema file agree wherever both describe a column."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import TypeVar

from fedgen.errors import ErrorCollector, SettingError, suggest
from fedgen.files.table import Table, matching_name, number
from fedgen.files.toml_json import toml_key
from fedgen.tables.column_features import code_column, with_gap_categories
from fedgen.tables.column_kind import NotationKind, ReadingHints
from fedgen.tables.columns import NOTATION_PARSERS, kind_of, plain_numbers
from fedgen.tables.dates import BIRTH_SERIALS, SERIALS, serials_of
from fedgen.tables.roles import SHARE, Kind, Roles, TableSettings
from fedgen.tables.same import Same, with_same, with_same_numbers
from fedgen.tables.schema import ONE_VALUE
from fedgen.tables.schema_file import Declaration, DeclaredColumn
from fedgen.tables.schema_keys import LEFT_OUT

T = TypeVar("T")
U = TypeVar("U")

LABELS = {"number": "numbers", "category": "classes", "yes/no": "classes"}
"""The kinds of columns that can be the label, each with the resulting kind of targets."""

CELLS_FOR_FORMAT = 1000
"""The number of cells from which a column's date format is inferred."""


@dataclass(frozen=True)
class AgreedRoles:
    """The label, the client and the test column, file or fraction. The columns in `beside` need not be declared."""

    label: str
    kind: Kind
    client: str | None
    test: str | float
    beside: frozenset[str]

    def roles(self, declaration: Declaration, known: Collection[str]) -> Roles:
        columns = [column for column in declaration.columns.values() if column.name not in self.beside]
        return Roles(
            self.label,
            self.test if isinstance(self.test, str) and self.test in known else None,
            self.client,
            tuple(column.name for column in columns if column.kind and column.name != self.label),
            {column.name: LEFT_OUT[column.type] for column in columns if column.type in LEFT_OUT},
            frozenset(column.name for column in columns if column.kind in ("category", "yes/no")),
        )


def without_constants(roles: Roles, declaration: Declaration, settings: TableSettings) -> Roles:
    """Drop the features with one possible value, unless the experiment keeps them or there are no others."""
    wanted = {matching_name(name, declaration.columns) for name in (*settings.keep, *settings.categorical)}
    constant = {
        name: ONE_VALUE
        for name in roles.features
        if name not in wanted and len(with_gap_categories(declaration.columns[name], settings.empty).categories) == 1
        if declaration.columns[name].missing == "refuse"
    }
    features = tuple(name for name in roles.features if name not in constant)
    return replace(roles, features=features, left={**roles.left, **constant}) if features else roles


def with_kept_owners(declaration: Declaration, settings: TableSettings, table: Table) -> Declaration:
    """Declare the client column from its cells if the experiment keeps it as a feature, as owners are public."""
    client = matching_name(settings.client or declaration.head.client or "client", table.columns)
    kept = {matching_name(name, table.columns) for name in settings.keep}
    if client not in kept or client not in table.columns or client in declaration.columns:
        return declaration
    owners = DeclaredColumn(client, "category", "category", tuple(sorted({*table.columns[client]})))
    return replace(declaration, columns={**declaration.columns, client: owners})


def match_settings(settings: TableSettings, declaration: Declaration, known: Collection[str]) -> AgreedRoles:
    """Merge the experiment's settings with the schema for the `known` columns, and reject contradictions."""
    head = declaration.head
    _check_lists(settings, declaration)
    if settings.missing != "refuse":
        raise SettingError(
            f'data.dataset.missing = "{settings.missing}" is for all columns, and {declaration.path} says for each '
            "what becomes of missing values; leave it out, and set missing there"
        )
    label = _agreed_value("label", _matching_name(settings.label, declaration), head.label, declaration)
    if label is None:
        raise SettingError(f"{declaration.path} names no label, and neither does the experiment; add label there")
    column = declaration.columns.get(label)
    if column is None or column.kind not in LABELS or column.missing == "mark":
        raise SettingError(
            f"label = {label!r} is {repr(column.type) if column else 'no column'} in {declaration.path}; expected a "
            "number or a category, which is not missing"
        )
    kind: Kind = "numbers" if column.kind == "number" else "classes"
    if settings.kind == "numbers" and kind == "classes":
        raise SettingError(
            f'data.dataset.kind = "numbers", and {declaration.path} declares the label {label!r} as {column.type!r}; '
            "correct one of them"
        )
    client = _agreed_value("client", _matching_name(settings.client, declaration), head.client, declaration)
    if client is None and "client" in known and "client" not in (*declaration.columns, *settings.ignore):
        client = "client"
    test = _agreed_value("test", settings.test, head.test, declaration)
    if head.test is not None and settings.share != SHARE:
        _agreed_value("test", settings.share, head.test, declaration)
    _agreed_value("decimal", settings.decimal, head.decimal, declaration)
    ignored = {matching_name(name, known) for name in settings.ignore}
    column = declaration.columns.get(test or "")
    if column is not None and column.kind:
        raise SettingError(
            f"data.dataset.test = {test!r} cannot be a feature, but {declaration.path} declares it as "
            f"{column.type!r}; remove it from its [columns]"
        )
    undeclared_roles = {client, test} - {name for name, declared in declaration.columns.items() if declared.kind}
    return AgreedRoles(
        label,
        kind,
        client,
        settings.share if test is None else test,
        frozenset({*ignored, *filter(None, undeclared_roles)}),
    )


def _matching_name(name: str | None, declaration: Declaration) -> str | None:
    return None if name is None else matching_name(name, declaration.columns)


def _agreed_value(key: str, experiment: T | None, declared: U | None, declaration: Declaration) -> T | U | None:
    """Return the value that either side sets, or raise SettingError if they differ."""
    if experiment is not None and declared is not None and experiment != declared:
        raise SettingError(
            f"data.dataset.{key} = {experiment!r}, and {declaration.path} has {key} = {declared!r}; correct one of "
            "them, or leave it out"
        )
    return declared if experiment is None else experiment


def _check_lists(settings: TableSettings, declaration: Declaration) -> None:
    """Reject columns that the experiment treats differently from the schema."""
    for name in settings.same:
        if matching_name(name, declaration.columns) in declaration.columns:
            raise SettingError(f"data.dataset.same has {name!r}, which {declaration.path} declares; write same there")
    for key, names in (("categorical", settings.categorical), ("ignore", settings.ignore), ("keep", settings.keep)):
        for name in names:
            column = declaration.columns.get(matching_name(name, declaration.columns))
            if not _agrees(key, column):
                raise SettingError(
                    f"data.dataset.{key} has {name!r}, and {declaration.path} "
                    f"{f'declares it as {column.type!r}' if column else 'does not declare it'}; correct one of them"
                )


def _agrees(key: str, column: DeclaredColumn | None) -> bool:
    """Return whether a column may be in that list of the experiment."""
    if column is None or column.type in LEFT_OUT:
        return key == "ignore"
    return key == "keep" or (key == "categorical" and column.kind == "category")


def declared_table(table: Table, declaration: Declaration, beside: Collection[str], hints: ReadingHints) -> Table:
    """Parse a table as declared, with its columns in schema order, followed by the undeclared ones `beside`."""
    errors = ErrorCollector()
    table = _order_columns(table, declaration, beside, errors)
    columns = declaration.columns
    table = with_same(table, *declared_same(columns.values()))
    numbers = [name for name in table.columns if name in columns and columns[name].in_file.kind == "number"]
    original = table
    try:
        table = plain_numbers(table, numbers, hints)
    except SettingError:  # the file's decimal mark is ambiguous
        table = plain_numbers(table, numbers, replace(hints, decimal=declaration.head.decimal))
    table = with_same_numbers(table, original, declared_same(columns.values())[0])
    for name in numbers:
        with errors.collecting():
            _check_unit(table, declaration, columns[name].in_file)
    invalid = set[str]()
    for column in (declared.in_file for declared in columns.values()):
        if column.name in table.columns and column.kind not in ("", "number", "category", "yes/no"):
            try:
                table = _with_numbers(table, declaration, column, hints)
            except SettingError as error:
                errors.add(error)
                invalid.add(column.name)
    if errors:  # report the other cells, too
        for column in columns.values():
            if column.kind and column.name in table.columns.keys() - invalid:
                with errors.collecting():
                    code_column(table, with_gap_categories(column, hints.empty), hints.empty, declaration.path)
    errors.check()
    return table


def declared_same(columns: Iterable[DeclaredColumn]) -> tuple[dict[str, Same], dict[str, tuple[str, ...]]]:
    """Return {column: replacements} and {column: categories} for the columns that have replacements."""
    named = [column for column in columns if column.same]
    return {column.name: column.same for column in named}, {column.name: column.categories for column in named}


def _order_columns(table: Table, declaration: Declaration, beside: Collection[str], errors: ErrorCollector) -> Table:
    """Put the columns in schema order, and report undeclared and absent ones to `errors`."""
    file = table.places[0][0]
    names = {matching_name(name, declaration.columns): name for name in table.columns}
    undeclared = [name for name in names if name not in declaration.columns and name not in beside]
    for name in undeclared:
        if name not in table.hidden:
            errors.lines.append(
                f"{file} has a column {name!r}, which {declaration.path} does not declare "
                f"({suggest(name, declaration.columns)}); declare it, or set ignore = [{name!r}]"
            )
    for name, column in declaration.columns.items():
        if column.kind and name not in names:
            errors.lines.append(
                f"{file} has no column {name!r}, which {declaration.path} declares ({suggest(name, names)}); add it, "
                "or take it out of the schema of all participants"
            )
    order = [*(name for name in declaration.columns if name in names), *(name for name in names if name in beside)]
    columns = {name: table.columns[names[name]] for name in dict.fromkeys(order)}
    units = {name: table.units[names[name]] for name in columns if names[name] in table.units}
    return replace(table, columns=columns, units=units)


def _check_unit(table: Table, declaration: Declaration, column: DeclaredColumn) -> None:
    unit = table.units.get(column.name, "")
    if unit and unit != column.unit:
        raise SettingError(
            f"{table.places[0][0]}: column {column.name!r} is in {unit!r}, and {declaration.path} declares "
            f"{repr(column.unit) if column.unit else 'no unit'}; set unit = {unit!r} there, or correct the file"
        )


def _with_numbers(table: Table, declaration: Declaration, column: DeclaredColumn, hints: ReadingHints) -> Table:
    """Convert a column of dates, times or durations to number literals."""
    name = column.name
    cells = {cell for cell in {*table.columns[name]} if cell.lower() not in hints.empty}
    numbers = numbers_of(table, declaration.path, column, cells, hints)
    kind = kind_of(column.kind, name)
    if hints.reader.extra_checks and column.low is None and isinstance(kind, NotationKind):
        for mark in sorted(kind.no_answers(cells, numbers, column.unit)):
            raise SettingError(
                f"{table.place(table.columns[name].index(mark))}: column {name!r} has {mark}, far from all others; in "
                f'{declaration.path}, set same = {{ {toml_key(mark)} = "" }} if it is a missing-value code, else a '
                "range"
            )
    wrong = cells - numbers.keys()
    if wrong:
        row = next(row for row, cell in enumerate(table.columns[name]) if cell in wrong)
        raise SettingError(
            f"{table.place(row)}: column {name!r} has {table.columns[name][row]!r}, and {declaration.path} declares "
            f"{kind_of(column.kind, name).plural}{f' as {column.format}' if column.format else ''}; correct it"
        )
    written = {cell: repr(value) for cell, value in numbers.items()}
    format = column.format or (
        kind.format(name, [*islice(cells, CELLS_FOR_FORMAT)]) if isinstance(kind, NotationKind) else ""
    )
    return replace(
        table,
        columns={**table.columns, name: [written.get(cell, cell) for cell in table.columns[name]]},
        formats={**table.formats, name: format},
    )


def numbers_of(
    table: Table, schema: Path, column: DeclaredColumn, cells: Collection[str], hints: ReadingHints
) -> Mapping[str, float]:
    """Parse dates or times to {cell: number}, one cell at a time if the column as a whole does not parse."""
    name = column.name
    if not cells:
        return {}
    days = BIRTH_SERIALS if hints.reader.extra_checks else SERIALS
    if column.kind == "date" and all(map(number, cells)) and (serials := serials_of("date", cells, days)):
        return serials.values
    if column.format:
        return hints.reader.dates_in(cells, column.format, name).values
    read = NOTATION_PARSERS[column.kind]
    try:
        numbers, unit = read(table, name, cells, hints)
    except SettingError as error:
        if column.kind != "date":
            raise
        problem = str(error).partition("; write dates")[0]
        raise SettingError(f'{problem}; set format = "DD/MM/YYYY", or whichever format applies, in {schema}') from error
    if not numbers:
        return {cell: value for cell in cells for value in read(table, name, {cell}, hints)[0].values()}
    return numbers if not column.unit or unit == column.unit else {}
