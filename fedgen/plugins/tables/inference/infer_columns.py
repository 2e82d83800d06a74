"""Infers the schema of a table from its cells, if there is no schema file."""

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import compress
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from fedgen.basics.arrays import Array
from fedgen.basics.notes import quoting_cells
from fedgen.basics.reading_rules import ReadingRules
from fedgen.errors import ErrorCollector, SettingError
from fedgen.files.categories import FEW, most_categories
from fedgen.files.numerals import find_unusable_numbers
from fedgen.files.table import CellTable, matching_name, number, sort_categories
from fedgen.files.toml_json import toml_key
from fedgen.plugins.tables import columns as kinds
from fedgen.plugins.tables.column_features import OTHER, CodedColumn, code_column, describe_features, matrix
from fedgen.plugins.tables.column_kind import CellForm, ColumnKind
from fedgen.plugins.tables.columns import CATEGORY
from fedgen.plugins.tables.declared.schema_file import DeclaredColumn
from fedgen.plugins.tables.inference.cleaning import unify_categories, usable_rows
from fedgen.plugins.tables.inference.column_roles import Roles, TableSettings, roles_of
from fedgen.plugins.tables.inference.rare_categories import (
    ALL_RARE,
    check_continued,
    check_remains,
    earlier_columns,
    with_final_categories,
)
from fedgen.plugins.tables.inference.reader_versions import TableReader
from fedgen.plugins.tables.schema import FILLED, OWN_CATEGORY, Column, Missing, empty_line, impute_missing, missing_mask
from fedgen.plugins.tables.value_replacements import Same


@dataclass(frozen=True)
class MissingValuePolicy:
    """The setting `missing`, the missing values, and the mask training[s] of the rows to impute from."""

    missing: str
    empty: Collection[str]
    training: NDArray[np.bool_]
    reader: TableReader


def features(
    table: CellTable, roles: Roles, where: str, missing_policy: MissingValuePolicy, rules: ReadingRules
) -> tuple[Array, dict[str, Column], tuple[DeclaredColumn, ...]]:
    """Return x[s, d], {name: schema column}, and the features as a schema file would declare them.

    Columns that are constant in the training rows (in all rows, for reading 2) are left out, unless the experiment
    names them, its start weights have them or there are no others. Rarity counts training and test rows alike.
    """
    merges_rare = rules.merges_rare_categories
    earlier = earlier_columns() if merges_rare else {}
    wanted = {*roles.named, *earlier}
    rows = missing_policy.training if missing_policy.reader.extra_checks else np.ones(len(table.places), np.bool_)
    constant = [name for name in roles.features if name not in wanted and _is_constant(table.columns[name], rows)]
    if len(constant) == len(roles.features):
        constant = []
    reasons = {
        name: f"one value in every {'' if len({*table.columns[name]}) == 1 else 'training '}row" for name in constant
    }
    kept = [name for name in roles.features if name not in constant]
    declared = infer_columns(table, roles, kept, where, missing_policy)
    if merges_rare:
        declared = tuple(
            _merge_column(column, table, roles, earlier.get(column.name), missing_policy.empty, rules, where)
            for column in declared
        )
    all_rare = [each.name for each in declared if each.categories == (OTHER,) and each.name not in wanted]
    if merges_rare and len(all_rare) < len(declared):
        declared = tuple(column for column in declared if column.name not in all_rare)
        reasons |= dict.fromkeys(all_rare, ALL_RARE)

    # The columns are encoded as if a schema file had declared them. They become float32 unless that loses digits.
    features = []
    needs_float64 = False
    for column in declared:  # one at a time, as all columns in float64 would take much memory
        exact = code_column(table, column, missing_policy.empty, Path(where))
        is_coarse = exact.is_coarse(exact.known)
        features.append(exact if is_coarse else _as_float32(exact))
        needs_float64 |= is_coarse

    described = [
        replace(column, declared=False, format=declaration.format)
        for column, declaration in zip(describe_features(features), declared, strict=True)
    ]
    x, used = impute_missing(matrix(features, in_float64=needs_float64), described, missing_policy.training, where)

    left_out = {name: Column(name, "left out", why=why) for name, why in reasons.items()}
    return x, left_out | {column.name: column for column in used}, declared


def _merge_column(
    column: DeclaredColumn,
    table: CellTable,
    roles: Roles,
    earlier: DeclaredColumn | None,
    empty: Collection[str],
    rules: ReadingRules,
    where: str,
) -> DeclaredColumn:
    """Merge a column's rare categories. Raises SettingError if that would erase what the user has asked for."""
    cells = table.columns[column.name]
    is_kept = rules.keeps_named_categories and column.name in roles.with_all_categories
    merged = with_final_categories(column, cells, empty, earlier, is_kept)
    if rules.keeps_named_categories and earlier is not None:
        check_continued(merged, earlier, cells, empty)
    elif rules.keeps_named_categories and column.name in roles.named:
        check_remains(merged, empty, where)
    return merged


def _is_constant(cells: Sequence[str], rows: NDArray[np.bool_]) -> bool:
    of_rows = compress(cells, rows)
    first = next(of_rows, None)
    return all(cell == first for cell in of_rows)


def _as_float32(column: CodedColumn) -> CodedColumn:
    return replace(column, values=column.values.astype(np.float32))


def infer_columns(
    table: CellTable, roles: Roles, names: Iterable[str], where: str, missing_policy: MissingValuePolicy
) -> tuple[DeclaredColumn, ...]:
    declared = []
    errors = ErrorCollector()
    for name in names:
        with errors.collecting():
            declared.append(
                _infer_column(table, name, name in roles.categorical, where, missing_policy, roles.same.get(name, {}))
            )
    errors.check()
    return tuple(declared)


def _infer_column(
    table: CellTable, name: str, categorical: bool, where: str, missing_policy: MissingValuePolicy, same: Same
) -> DeclaredColumn:
    """Infer one column. With missing = "mark", it gets an indicator feature if training rows have missing values."""
    cells = table.columns[name]

    # A column with missing-value codes (sentinels) is imputed even if the experiment asks for no imputation.
    sentinels = table.no_answers.get(name, ())
    if sentinels and missing_policy.missing not in FILLED:
        missing_policy = replace(missing_policy, missing="mark")
    is_imputed = missing_policy.missing in FILLED
    missing = missing_mask(cells, missing_policy.empty) if is_imputed else np.zeros(len(cells), np.bool_)

    # The cells that will be imputed have no say in the type. Among categories, however, they form one of their own.
    kind: ColumnKind = CATEGORY
    if categorical:
        form = CATEGORY.form({*cells})
    elif missing.any():
        rows = np.flatnonzero(~missing).tolist()
        known = replace(table, columns={name: [cells[row] for row in rows]}, places=[table.places[row] for row in rows])
        kind, form = _infer_form(known, name, where, missing_policy)
        if kind is CATEGORY:
            form = CATEGORY.form({*cells})
    else:
        kind, form = _infer_form(table, name, where, missing_policy)
    if kind is CATEGORY and missing_policy.reader.extra_checks:  # the frozen reader of old runs keeps its order
        form = CellForm(tuple(sort_categories(form.categories, missing_policy.empty)))

    # Translate the policy for the whole table into the `missing` that a schema file would declare for this column.
    handling: Missing = "drop" if missing_policy.missing == "drop" else "refuse"
    if kind is CATEGORY:
        has_missing_category = missing_policy.missing in OWN_CATEGORY and any(
            category.lower() in missing_policy.empty for category in form.categories
        )
        if has_missing_category:
            handling = "category"
    elif missing_policy.missing == "mark" and missing[missing_policy.training].any():
        handling = "mark"
    elif is_imputed:
        handling = "median" if missing_policy.missing == "median" else "mean"

    # The kind "date" includes times of day, unlike the declared type of that name. Sentinels become replacements by
    # "", a missing value, unless `same` is the word "letters" instead of a mapping.
    return DeclaredColumn(
        name,
        "date and time" if kind.name == "date" else kind.name,
        kind.name,
        form.categories,
        decimals=form.decimals,
        unit=form.unit,
        format=table.formats.get(name, ""),
        missing=handling,
        same={**dict.fromkeys(sentinels, ""), **same} if isinstance(same, Mapping) else same,
    )


def _infer_form(
    table: CellTable, name: str, where: str, missing_policy: MissingValuePolicy
) -> tuple[ColumnKind, CellForm]:
    """Infer a column's type and format."""
    cells = table.columns[name]
    distinct = table.distinct(name)
    reader = kinds.kind_of(table.kinds[name], name) if name in table.kinds else None
    for kind in [reader] if reader else kinds.KINDS:
        if form := kind.form(distinct, table.units.get(name, "")):
            return kind, form
    numeric = {cell for cell in distinct if number(cell)}
    with_comma = {cell for cell in distinct if number(cell.replace(",", "."))}
    if with_comma != distinct:  # numbers with a decimal comma stayed unparsed only because of a text cell
        numeric = with_comma
    # A few texts of which a minority are numbers are categories, such as the blood types A, B, AB and 0.
    are_names = missing_policy.reader.extra_checks and len(distinct) <= FEW and 2 * len(numeric) < len(distinct)
    if numeric and not are_names:
        other = [cell for cell in distinct if cell not in numeric]
        example = next(cell for cell in distinct if cell in numeric)
        has_forms = (
            missing_policy.reader.extra_checks and not reader and all(re.search("[0-9]", cell) for cell in other)
        )
        others = reader.plural if reader else f"numbers such as {example!r}" if has_forms else "numbers"
        raise ErrorCollector(
            *(
                f"{table.place(cells.index(cell))}: column {name!r} has {cell!r}, and "
                f"{others} elsewhere; correct it, or set categorical = [{name!r}]"
                f"{_missing_value_remedy(name, cell, missing_policy.empty)}"
                # if most are texts, one example suffices
                for cell in (other if len(other) < len(numeric) else other[:1])
            )
        ).error
    if missing_policy.reader.extra_checks and len(distinct) > FEW and (forms := find_unusable_numbers(distinct)):
        raise SettingError(
            f"{table.place(cells.index(forms[1]))}: column {name!r} has {forms[1]!r}, {forms[0]}; set "
            f"ignore = [{name!r}], or categorical = [{name!r}] where these are names"
        )
    if len(distinct) > most_categories(len(cells)):
        raise SettingError(
            f"{where}: column {name!r} has {len(distinct)} different texts in {len(cells)} rows, too many for "
            f"categories; set ignore = [{name!r}], or categorical = [{name!r}] where they are"
        )
    return CATEGORY, CATEGORY.form(distinct)


def _missing_value_remedy(name: str, cell: str, empty: Collection[str]) -> str:
    """Return the remedy for a cell that may mean a missing value."""
    if re.search("[0-9]", cell):
        return ""
    if any(map(str.isalpha, cell)):
        return f', or same = {{ {toml_key(name)} = {{ {toml_key(cell)} = "" }} }} if it means a missing value'
    return f", or {empty_line({*empty, cell})} if it means a missing value"


def note_unseen(columns: Iterable[Column], x: Array, test: NDArray[np.bool_]) -> list[str]:
    """Return a remark on each column with categories that no training row has."""
    remarks: list[str] = []
    for column in columns:
        indicators = x[:, column.first : column.first + column.width]
        if column.kind != "category" or indicators[~test].any(0).all():
            continue
        lacking = np.flatnonzero(~indicators[~test].any(0))
        named = ", ".join(repr(column.categories[each]) for each in lacking[:5])
        more = f" and {len(lacking) - 5} others" if len(lacking) > 5 else ""
        count = int(indicators[test][:, lacking].sum())
        text = (
            f"column {column.name!r} has {named}{more} in test rows alone ({count:,} of {int(test.sum()):,}), so that "
            f"nothing is learned of {'it' if len(lacking) == 1 else 'them'}; correct what is misspelt"
        )
        remarks.append(quoting_cells(text, unquoted=f"column {column.name!r} has categories in test rows alone"))
    return remarks


def all_errors(
    first: SettingError,
    table: CellTable,
    settings: TableSettings,
    labels: Callable[[CellTable, str], object],
    parts: Callable[[CellTable, Roles], tuple[CellTable, NDArray[np.bool_]]],
) -> SettingError:
    """Collect all further errors of a table after the `first`, so that they are reported together.

    `labels` reads the label column, and `parts` appends the test rows and returns their mask. Both may raise.
    """
    errors = ErrorCollector()
    errors.add(first)
    known = _drop_unknown(table, settings)
    try:
        roles_of(table, known)
    except SettingError as error:
        if known.label is None:  # assume the last column, to find the errors of the others
            errors.add(error)
            owner = matching_name(known.client or "client", table.columns)
            known = replace(known, label=next((name for name in [*table.columns][::-1] if name != owner), owner))
    with errors.collecting():
        roles = roles_of(table, known)
        test = np.zeros(len(table.places), np.bool_)  # test rows need no client
        with errors.collecting():
            table, test = parts(table, roles)
        training = np.ones(len(table.places), np.bool_)
        with errors.collecting():
            usable_rows(table, roles, test, settings.missing, settings.empty)
        # Impute instead of refusing, so that every cell is checked.
        missing: Missing = "mean" if settings.missing == "refuse" else settings.missing
        used_rows = usable_rows(table, roles, test, missing, settings.empty)
        table = table.select(used_rows) if len(used_rows) < len(training) else table
        training = training[used_rows]
        table = unify_categories(table, roles, ~training, missing, settings.empty)
        if known.label == settings.label:  # else the table has no such column, or the reason has been reported
            with errors.collecting():
                labels(table, roles.label)
        with errors.collecting():
            policy = MissingValuePolicy(missing, settings.empty, training, settings.reader)
            features(table, roles, settings.path, policy, ReadingRules(settings.reading))
    return errors.error


def _drop_unknown(table: CellTable, settings: TableSettings) -> TableSettings:
    """Return the settings without the names of columns that the table lacks."""

    def existing_names(*names: str | None) -> tuple[str, ...]:
        return tuple(name for name in names if name is not None and matching_name(name, table.columns) in table.columns)

    return replace(
        settings,
        label=next(iter(existing_names(settings.label)), None),
        client=next(iter(existing_names(settings.client)), None),
        categorical=existing_names(*settings.categorical),
        ignore=existing_names(*settings.ignore),
        keep=existing_names(*settings.keep),
        same={name: settings.same[name] for name in existing_names(*settings.same)},
    )
