"""Parses the cells of a table as its schema file declares them."""

from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path

from fedgen.errors import ErrorCollector, SettingError, suggest
from fedgen.files.table import CellTable, matching_name, number
from fedgen.files.toml_json import toml_key
from fedgen.plugins.tables.column_features import code_column, with_gap_categories
from fedgen.plugins.tables.column_kind import NotationKind, ReadingHints
from fedgen.plugins.tables.columns import NOTATION_PARSERS, AmbiguousCell, kind_of, plain_numbers
from fedgen.plugins.tables.dates import BIRTH_SERIALS, SERIALS, serials_of
from fedgen.plugins.tables.declared.schema_file import Declaration, DeclaredColumn
from fedgen.plugins.tables.value_replacements import Same, replace_equivalent_cells, with_same_numbers


def declared_table(
    table: CellTable, declaration: Declaration, beside: Collection[str], hints: ReadingHints
) -> CellTable:
    """Parse a table as declared, with its columns in schema order, followed by the undeclared ones `beside`."""
    errors = ErrorCollector()
    table = _order_columns(table, declaration, beside, errors)
    declared = declaration.columns.values()
    present = [column.in_file for column in declared if column.name in table.columns]
    numeric = [column for column in present if column.kind == "number"]
    temporal = [column for column in present if column.kind not in ("", "number", "category", "yes/no")]

    texts = with_declared_spellings(table, declared)
    table = _parse_numbers(texts, [column.name for column in numeric], declaration, hints)
    table = with_same_numbers(table, texts, replacements_of(declared))
    for column in numeric:
        with errors.collecting():
            _check_unit(table, declaration, column)
    unparsed = set[str]()
    for column in temporal:
        try:
            table = _parse_temporal(table, declaration, column, hints)
        except SettingError as error:
            errors.add(error)
            unparsed.add(column.name)

    if errors:  # report the invalid cells of the other columns at the same time
        for column in declared:
            if column.kind and column.name in table.columns.keys() - unparsed:
                with errors.collecting():
                    code_column(table, with_gap_categories(column, hints.empty), hints.empty, declaration.path)
    errors.check()
    return table


def replacements_of(columns: Collection[DeclaredColumn]) -> dict[str, Same]:
    """Return the key `same` of each column that has one."""
    return {column.name: column.same for column in columns if column.same}


def with_declared_spellings(table: CellTable, columns: Collection[DeclaredColumn]) -> CellTable:
    """Replace the cells that the key `same` of their column declares as other spellings of a value."""
    categories = {column.name: column.categories for column in columns}
    return replace_equivalent_cells(table, replacements_of(columns), categories)


def _parse_numbers(table: CellTable, names: list[str], declaration: Declaration, hints: ReadingHints) -> CellTable:
    """Convert these columns to number literals. The schema's decimal mark decides only if the file is ambiguous."""
    try:
        return plain_numbers(table, names, hints)
    except SettingError:
        return plain_numbers(table, names, replace(hints, decimal=declaration.head.decimal))


def _order_columns(
    table: CellTable, declaration: Declaration, beside: Collection[str], errors: ErrorCollector
) -> CellTable:
    """Put the columns in schema order, and report undeclared and absent ones to `errors`."""
    file = table.places[0][0]
    names = {matching_name(name, declaration.columns): name for name in table.columns}  # the schema's -> the file's
    for name in names:
        if name not in declaration.columns and name not in beside and name not in table.hidden:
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
    order = [name for name in declaration.columns if name in names]
    order += [name for name in names if name in beside and name not in order]
    columns = {name: table.columns[names[name]] for name in order}
    units = {name: table.units[names[name]] for name in columns if names[name] in table.units}
    return replace(table, columns=columns, units=units)


def _check_unit(table: CellTable, declaration: Declaration, column: DeclaredColumn) -> None:
    unit = table.units.get(column.name, "")
    if unit and unit != column.unit:
        raise SettingError(
            f"{table.places[0][0]}: column {column.name!r} is in {unit!r}, and {declaration.path} declares "
            f"{repr(column.unit) if column.unit else 'no unit'}; set unit = {unit!r} there, or correct the file"
        )


def _parse_temporal(
    table: CellTable, declaration: Declaration, column: DeclaredColumn, hints: ReadingHints
) -> CellTable:
    """Convert a column of dates, times or durations to number literals."""
    name = column.name
    cells = {cell for cell in {*table.columns[name]} if cell.lower() not in hints.empty}
    numbers = numbers_of(table, declaration.path, column, cells, hints)
    kind = kind_of(column.kind, name)

    # Without a declared range, nothing else would catch a missing-value code that parses, such as 9999-12-31.
    if hints.reader.extra_checks and column.low is None and isinstance(kind, NotationKind):
        outliers = kind.no_answers(cells, numbers, column.unit)
        if outliers:
            mark = min(outliers)
            raise SettingError(
                f"{table.place(table.columns[name].index(mark))}: column {name!r} has {mark}, far from all others; in "
                f'{declaration.path}, set same = {{ {toml_key(mark)} = "" }} if it is a missing-value code, else a '
                "range"
            )

    # Every cell that is not empty must have been parsed.
    wrong = cells - numbers.keys()
    if wrong:
        row = next(row for row, cell in enumerate(table.columns[name]) if cell in wrong)
        raise SettingError(
            f"{table.place(row)}: column {name!r} has {table.columns[name][row]!r}, and {declaration.path} declares "
            f"{kind.plural}{f' as {column.format}' if column.format else ''}; correct it"
        )

    # The numbers replace the cells, so the notation is recorded beside them.
    written = {cell: repr(value) for cell, value in numbers.items()}
    format = column.format or ""
    if not format and isinstance(kind, NotationKind):
        format = kind.format(name, cells)  # one cell alone may show whether the day or the month comes first
    return replace(
        table,
        columns={**table.columns, name: [written.get(cell, cell) for cell in table.columns[name]]},
        formats={**table.formats, name: format},
    )


def numbers_of(
    table: CellTable, schema: Path, column: DeclaredColumn, cells: Collection[str], hints: ReadingHints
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
    except AmbiguousCell as error:
        remedy = f'set format = "DD/MM/YYYY", or whichever format applies, in {schema}'
        raise AmbiguousCell(error.problem, remedy) from error
    if not numbers:
        return {cell: value for cell in cells for value in read(table, name, {cell}, hints)[0].values()}
    return numbers if not column.unit or unit == column.unit else {}
