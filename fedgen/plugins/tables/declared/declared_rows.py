"""Converts the rows of a table to samples according to a schema file."""

from collections.abc import Collection, Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from fedgen.basics.arrays import Array
from fedgen.errors import ErrorCollector, SettingError
from fedgen.files.categories import reading
from fedgen.files.table import CellTable
from fedgen.plugins.tables.cells import cells_of
from fedgen.plugins.tables.column_features import (
    CodedColumn,
    FeatureRows,
    code_column,
    describe_features,
    matrix,
    target_remarks,
    with_gap_categories,
)
from fedgen.plugins.tables.declared.computed_columns import check_formulas
from fedgen.plugins.tables.declared.schema_file import Declaration
from fedgen.plugins.tables.declared.schema_keys import LEFT_OUT
from fedgen.plugins.tables.inference.column_roles import Roles
from fedgen.plugins.tables.schema import ONE_VALUE, Column, Schema


def rows_of(table: CellTable, declaration: Declaration, roles: Roles, empty: Collection[str]) -> FeatureRows:
    """Encode a table, or raise SettingError at a cell or row that the schema does not allow."""
    # 1. Encode the features and the label. Constant columns are left out, but their cells are still checked.
    declared = [with_gap_categories(declaration.columns[name], empty) for name in (*roles.features, roles.label)]
    columns = []
    errors = ErrorCollector()
    for each in declared:
        with errors.collecting():
            columns.append(code_column(table, each, empty, declaration.path))
    for name in (name for name, reason in roles.left.items() if reason == ONE_VALUE):
        with errors.collecting():
            code_column(table, declaration.columns[name], empty, declaration.path)
    errors.check()
    remarks = tuple(column.remark for column in columns if column.remark)

    # 2. Drop the rows that lack a required value. `file_rows` has the positions in the file of those that remain.
    complete = np.ones(len(table.places), np.bool_)
    for column in columns:
        if column.column.missing == "drop":
            complete &= ~np.isnan(column.values)
    file_rows = np.flatnonzero(complete)
    if not len(file_rows):
        raise SettingError(
            f"{table.places[0][0]}: every row lacks a value that {declaration.path} requires; fill some in"
        )
    if len(file_rows) < len(table.places):
        columns = [column.select(file_rows) for column in columns]
        table = table.select(file_rows.tolist())

    # 3. Build the samples and the schema, and check the derived columns against them.
    *features, label = columns
    table = _as_declared(table, columns)
    _check_derived(table, declaration)
    # In marked columns, NaN hides a loss of precision, as in earlier versions.
    checked_values = [
        column.known if column.filled and not column.has_missing else column.values for column in features
    ]
    loses_digits = any(column.is_coarse(values) for column, values in zip(features, checked_values, strict=True))
    x = matrix(features, in_float64=loses_digits)
    labels = label.values.astype(np.int64 if label.column.categories else np.float32)
    dropped = len(complete) - len(file_rows)
    schema = Schema(_columns(declaration, roles, features, label), dropped, declaration.rules, declared=True)
    check_formulas(table, schema, x, declaration.path)

    # 4. Drop the rows that break a rule. Unless the schema allows that, such a row is an error.
    broken = _rule_violations(table, declaration, schema, x, labels)
    if broken.any():
        obeying = np.flatnonzero(~broken)
        remarks = (
            *remarks,
            f"{int(broken.sum()):,} of {len(x):,} rows break a rule of {declaration.path}, and are left out; correct "
            "them, or relax the rule",
        )
        table = table.select(obeying.tolist())
        file_rows, x, labels = file_rows[obeying], x[obeying], labels[obeying]

    if not label.column.categories:
        remarks = (*remarks, *target_remarks(label.values))
    return FeatureRows(
        table, file_rows, x, labels, label.column.categories, schema, remarks, tuple(declared[:-1]), declared[-1]
    )


def _as_declared(table: CellTable, columns: Sequence[CodedColumn]) -> CellTable:
    """Return the table with each category spelled as the schema declares it."""
    cells = dict(table.columns)
    for column in columns:
        if names := column.column.categories:
            places = np.where(np.isnan(column.values), len(names), column.values).astype(np.int64)
            cells[column.column.name] = [*map((*names, "").__getitem__, places.tolist())]
    return replace(table, columns=cells)


def _columns(
    declaration: Declaration, roles: Roles, features: Sequence[CodedColumn], label: CodedColumn
) -> tuple[Column, ...]:
    """Return the resulting schema columns, in the order of the declaration."""
    columns = {roles.label: label.describe(), **{column.name: column for column in describe_features(features)}}
    for name, column in declaration.columns.items():
        if column.computed is not None:
            columns[name] = column.computed
        elif column.derived is not None:
            columns[name] = Column(name, "derived", derived=column.derived, declared=True)
        elif column.type in LEFT_OUT:
            columns[name] = Column(name, "left out", why=LEFT_OUT[column.type])
        elif name in roles.left:
            columns[name] = Column(name, "left out", "category", categories=column.categories, why=roles.left[name])
    if roles.client is not None and roles.client not in roles.features:
        columns[roles.client] = Column(roles.client, "client", "category")
    if roles.test is not None:
        columns[roles.test] = Column(roles.test, "part", "category")
    return tuple(columns[name] for name in dict.fromkeys((*declaration.columns, *columns)))


def _check_derived(table: CellTable, declaration: Declaration) -> None:
    """Raise SettingError if a cell of a derived column differs from what the schema looks up for it."""
    for column in declaration.columns.values():
        if column.derived is None or column.name not in table.columns:
            continue
        known = {reading(cell): value for cell, value in column.derived.cells}
        sources = table.columns[column.derived.source]
        cells = table.columns[column.name]
        for source, cell in dict.fromkeys(zip(sources, cells, strict=True)):
            wanted = known.get(reading(source), "")
            if reading(cell) != reading(wanted):
                row = next(row for row, pair in enumerate(zip(sources, cells, strict=True)) if pair == (source, cell))
                raise SettingError(
                    f"{table.place(row)}: column {column.name!r} has {cell!r}, and {declaration.path} derives "
                    f"{wanted!r} from {source!r} of {column.derived.source!r}; correct one of them"
                )


def _rule_violations(
    table: CellTable, declaration: Declaration, schema: Schema, x: Array, labels: Array
) -> NDArray[np.bool_]:
    """Return the mask bool[s] of rows that violate a rule, or raise SettingError if they may not be dropped."""
    rows_to_drop = np.zeros(len(x), np.bool_)
    if not declaration.rules:
        return rows_to_drop
    named = {name for rule in declaration.rules for name in rule.columns}
    for column in (*schema.columns, *schema.columns):  # a formula may use another formula's column
        named |= {*column.source_columns} if column.name in named else set()
    cells = cells_of(replace(schema, columns=tuple(each for each in schema.columns if each.name in named)), x, labels)
    for rule in declaration.rules:
        breaks_rule = rule.broken(cells)
        if breaks_rule.any() and declaration.head.broken == "refuse":
            row = int(breaks_rule.argmax())
            shown = ", ".join(f"{name} = {cells[name][row]}" for name in rule.columns)
            raise SettingError(
                f"{table.place(row)}: {shown}, as {int(breaks_rule.sum()):,} of {len(x):,} rows, against the rule "
                f'"{rule}" of {declaration.path}; correct them, remove the rule, or set broken = "drop" there'
            )
        rows_to_drop |= breaks_rule
    return rows_to_drop
