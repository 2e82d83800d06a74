"""Selects the usable rows of a table, and unifies the spellings of its categories."""

import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from fedgen.basics.amounts import quote_names
from fedgen.basics.arrays import Array
from fedgen.basics.notes import quoting_cells
from fedgen.errors import ErrorCollector, SettingError
from fedgen.files.categories import FEW, answers, reading, spellings
from fedgen.files.numerals import DIGIT, MANY
from fedgen.files.table import CellTable, are_numbers, number
from fedgen.files.toml_json import toml_value
from fedgen.plugins.tables.inference.column_roles import ENTRY, Roles, TableSettings
from fedgen.plugins.tables.schema import FILLED, OWN_CATEGORY, Missing, empty_line


def usable_rows(
    table: CellTable, roles: Roles, test: NDArray[np.bool_], missing: Missing, empty: Collection[str]
) -> list[int]:
    """Return the indices of the usable rows, or raise SettingError for missing values that are not allowed."""
    dropped = set[int]()
    errors = ErrorCollector()
    for name in roles.used:
        cells = table.columns[name]
        missing_cells = table.absent(name, empty)
        is_feature = name in roles.features

        # Only features can be filled in. Missing-value codes (sentinels) are never an error, whatever `missing` is.
        sentinels = table.no_answers.get(name, ())
        if sentinels and (missing == "drop" or not is_feature):
            dropped.update(row for row, cell in enumerate(cells) if cell in sentinels)

        if not missing_cells:
            continue
        exempt = test if name == roles.client else np.zeros(len(cells), np.bool_)  # test rows need no client
        rows = [row for row, cell in enumerate(cells) if cell in missing_cells and not exempt[row]]
        if not rows:
            continue
        if missing == "drop" or (missing in FILLED and not is_feature):
            dropped.update(rows)
            continue
        if missing in FILLED:
            continue

        # What remains is "refuse", and "category", which helps only a feature with texts.
        is_text = name in roles.categorical or not any(map(number, table.cells_with_value(name, empty)))
        if missing == "refuse" or not is_text or not is_feature:
            alternatives = ""
            if is_feature:
                alternatives = (
                    ', or "category" to make one of them' if is_text else ', or "mean", "median" or "mark" to fill them'
                )
            if cell := cells[rows[0]]:
                alternatives += f", or {empty_line({*empty} - {cell.lower()})} where it is a value"
            errors.lines.append(
                f"{table.place(rows[0])}: column {name!r} has no value ({cells[rows[0]]!r}), as {len(rows)} of "
                f'{len(cells)} rows; fill them, or set missing = "drop" to leave such rows out{alternatives}'
            )
    errors.check()

    if len(dropped) == len(table.places):
        raise SettingError(
            f"{table.places[0][0]}: every row has an empty cell, so all are left out; ignore some columns"
        )
    return [row for row in range(len(table.places)) if row not in dropped]


def without_blank_columns(table: CellTable, roles: Roles, training: NDArray[np.bool_], empty: Collection[str]) -> Roles:
    """Drop the features that have no value in any training row, unless the experiment names them."""
    rows = np.flatnonzero(training).tolist()
    blank = {
        name: "no value in any training row"
        for name in roles.features
        if name not in roles.named and all(table.columns[name][row].lower() in empty for row in rows)
    }
    if not blank or len(blank) == len(roles.features):
        return roles
    features = tuple(name for name in roles.features if name not in blank)
    return replace(roles, features=features, left={**roles.left, **blank})


def lost_owners(whole: CellTable, used: CellTable, roles: Roles, column: str, settings: TableSettings) -> Iterator[str]:
    """Yield a remark on each client whose rows were all dropped. `column` is the partition column, if any."""
    column = roles.client or column
    empty = settings.empty
    if not settings.reader.extra_checks or column not in whole.columns or len(whole.places) == len(used.places):
        return
    owners = [*map(reading, whole.columns[column])]
    for owner in sorted({*owners} - {*map(reading, used.columns[column])}):
        rows = [row for row, each in enumerate(owners) if each == owner]
        if owner.lower() in empty:
            continue
        lacking = [
            name
            for name in (*roles.features, roles.label)
            if name != column and all(_lacks(whole, name, row, empty) for row in rows)
        ]
        remedy = f'; to keep them, set missing = "mark", or ignore = {toml_value(lacking)}'
        yield (
            f"{owner} has no value in {', '.join(map(repr, lacking))}, so that all of its {len(rows):,} rows are left "
            f"out{'' if roles.label in lacking else remedy}"
            if lacking
            else f"each of the {len(rows):,} rows of {owner} lacks a value or breaks a rule, so that all are left out"
        )


def lost_classes(whole: CellTable, used: CellTable, label: str, empty: Collection[str]) -> Iterator[str]:
    """Yield remarks on the classes whose rows were all dropped. Missing-value codes have a remark of their own."""
    known = {reading(cell) for cell in (*used.distinct(label), *whole.no_answers.get(label, ()))}
    if lost := [cell for cell in whole.cells_with_value(label, empty) if reading(cell) not in known]:
        yield (
            f"each row with the label {quote_names(lost)} lacks a value, so that no such class is left; fill "
            'these rows, or set missing = "mark"'
        )
    # Among names, a word such as NA may be a class as well as a missing value.
    words = sorted(cell for cell in whole.absent(label, empty) if cell.isalpha())
    if words and not are_numbers(whole.cells_with_value(label, empty)):
        yield (
            f"the rows with the label {quote_names(words)} are left out, as that means a missing value; where it is a "
            f"class, set {empty_line({*empty} - {*map(str.lower, words)})}"
        )


def _lacks(table: CellTable, name: str, row: int, empty: Collection[str]) -> bool:
    cell = table.columns[name][row]
    return cell.lower() in empty or cell in table.no_answers.get(name, ())


def unify_categories(
    table: CellTable, roles: Roles, test: NDArray[np.bool_], missing: Missing, empty: Collection[str]
) -> CellTable:
    """Give each category one spelling, preferring that of the training rows."""
    changed = {}
    for name, cells in table.columns.items():
        distinct = table.distinct(name)
        own_category = missing in OWN_CATEGORY and name in roles.features
        missing_cells = table.absent(name, empty) if own_category else frozenset[str]()
        if name in (*roles.features, roles.label) and name not in roles.categorical:
            is_categorical = not are_numbers(table.cells_with_value(name, empty) if own_category else distinct)
        else:  # a column with many values is not used for partitioning
            is_categorical = name in (*roles.features, roles.client) or len(distinct) <= max(FEW, len(cells) / 2)
        if not is_categorical:
            continue
        preferred = {cell for cell, is_test in zip(cells, test, strict=True) if not is_test} if test.any() else distinct
        canonical = spellings(preferred, distinct)
        if missing_cells:
            canonical |= dict.fromkeys(missing_cells, min(missing_cells & preferred or missing_cells, default=""))
        if len({*canonical.values()}) < len(distinct):
            changed[name] = [canonical[cell] for cell in cells]
    return replace(table, columns={**table.columns, **changed}) if changed else table


def unify_yes_no(table: CellTable, name: str) -> tuple[CellTable, tuple[str, ...]]:
    """Unify the spellings of a yes/no column, and return the table and (no, yes), or () for other columns."""
    is_yes_by_cell = answers(table.distinct(name))
    if is_yes_by_cell is None:
        return table, ()
    spelled = tuple(
        min(cell for cell, is_yes in is_yes_by_cell.items() if is_yes == answer) for answer in (False, True)
    )
    cells = [spelled[is_yes_by_cell[cell]] for cell in table.columns[name]]
    return replace(table, columns={**table.columns, name: cells}), spelled


def partition_columns(table: CellTable, roles: Roles, training: NDArray[np.bool_]) -> dict[str, Array]:
    """Return the columns by which training rows can be partitioned: not numeric features, nor free text."""
    return {
        name: np.array(cells)[training]
        for name, cells in table.columns.items()
        if name != roles.test
        and (name not in roles.features or name in roles.categorical or not number(cells[0]))
        and len({*cells}) <= max(FEW, len(cells) / 2)
    }


PRICE_OR_DATE = re.compile(r"[-+(]?[€$£¥₹] ?[0-9].*|[0-9.,]+ ?(USD|EUR|GBP|CHF|JPY)|[0-9]+([-/.])[0-9]+\2[0-9]+.*")
"""Prices and dates."""


BLOOD_PRESSURE = re.compile("[0-9]{2,3} ?/ ?[0-9]{2,3}")


def _may_be_numbers(categories: Collection[str]) -> bool:
    """Return whether most categories are blood pressures, or are many and contain digits without being codes."""
    if len(categories) <= MANY:
        return sum(bool(BLOOD_PRESSURE.match(name)) for name in categories) > max(2, len(categories) / 2)
    return 2 * sum(bool(DIGIT.search(name)) and not ENTRY.fullmatch(name) for name in categories) > len(categories)


def note_unparsed(names: Iterable[tuple[str, Collection[str]]], extra_checks: bool) -> Iterator[str]:
    """Yield a remark on each column whose categories look like prices or dates that could not be parsed."""
    for column, categories in names:
        if (len(categories) > 2 and all(map(PRICE_OR_DATE.fullmatch, categories))) or (
            extra_checks and _may_be_numbers(categories)
        ):
            example = min(filter(DIGIT.search, categories))
            yield quoting_cells(
                f"column {column!r} has texts such as {example!r}, read as {len(categories)} categories; write "
                f"all in one form to have numbers, or set categorical = [{column!r}]",
                unquoted=f"column {column!r} has texts that look like numbers or dates, read as categories",
            )


PARTS = {"train": False, "training": False, "0": False, "false": False, "test": True, "1": True, "true": True}
"""The lower-case values of a split column, and whether each marks a test row."""


def split_mask(table: CellTable, column: str) -> NDArray[np.bool_]:
    """Return the test mask bool[s] that a split column defines."""
    is_test = [PARTS.get(reading(cell).lower()) for cell in table.columns[column]]
    if None in is_test:
        row = is_test.index(None)
        raise SettingError(
            f"{table.place(row)}: column {column!r} says {table.columns[column][row]!r}; expected train or test (or 0 "
            "and 1); data.validation holds out samples for validation"
        )
    return np.array(is_test, np.bool_)
