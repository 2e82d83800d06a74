"""Value replacements: different spellings of one value, and codes for a missing value."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Literal

from fedgen.basics.notes import quoting_cells
from fedgen.files.categories import letters, reading
from fedgen.files.table import CellTable
from fedgen.files.toml_json import toml_key, toml_value

Same = Mapping[str, str] | Literal["letters"]
"""A column's replacements {cell: value}, with "" for missing, or "letters" to ignore case, accents and punctuation."""


def replace_equivalent_cells(
    table: CellTable, same: Mapping[str, Same], categories: Mapping[str, Collection[str]] | None = None
) -> CellTable:
    """Apply the replacements. `categories` has the known categories of columns, as targets for "letters"."""
    columns = dict(table.columns)
    for name in same.keys() & columns.keys():
        distinct = {*columns[name]}
        replacements = _match_replacements(same[name], distinct, (categories or {}).get(name) or distinct)
        columns[name] = [replacements.get(cell, cell) for cell in columns[name]]
    return replace(table, columns=columns)


def with_same_numbers(table: CellTable, original: CellTable, same: Mapping[str, Same]) -> CellTable:
    """Apply the replacements to parsed numbers, so that 999 also matches "999 kg" of the `original` table."""
    columns = {}
    for name in same.keys() & table.columns.keys():
        pairs = [*zip(original.columns[name], table.columns[name], strict=True)]
        numbers = {number for cell, number in {*pairs} if number != cell}
        if same[name] != "letters" and (replacements := _match_replacements(same[name], numbers, numbers)):
            columns[name] = [number if number == cell else replacements.get(number, number) for cell, number in pairs]
    return replace(table, columns={**table.columns, **columns}) if columns else table


def _match_replacements(same: Same, cells: Collection[str], categories: Collection[str]) -> dict[str, str]:
    """Return {cell: replacement} for the cells to which a column's setting `same` applies."""
    if same == "letters":
        by_letters = {letters(category): category for category in sorted(categories, reverse=True)}
        return {cell: by_letters[normalised] for cell in cells if (normalised := letters(cell)) in by_letters}
    by_normalised_cell = {reading(cell): replacement for cell, replacement in same.items()}
    return {
        cell: by_normalised_cell[normalised] for cell in cells if (normalised := reading(cell)) in by_normalised_cell
    }


def find_abbreviations(categories: Collection[str]) -> dict[str, str]:
    """Return {category: likely equivalent} for initials of words, and for "ue" in place of an umlaut.

    >>> [*map(find_abbreviations, (["m", "f", "male", "female"], ["Zuerich", "Zürich"], ["A", "B", "AB"]))]
    [{'m': 'male', 'f': 'female'}, {'Zuerich': 'Zürich'}, {}]
    """
    words = [category for category in categories if len(category) > 2 and category.isalpha()]
    without_accents = {word: letters(word) for word in words if not word.isascii()}
    equivalents = {}
    for category in categories:
        if len(category) == 1:
            candidates = [word for word in words if word[0].casefold() == category.casefold()]
        else:
            without_e = re.sub("(?<=[aou])e", "", category.casefold())
            candidates = [
                word
                for word, reduced in without_accents.items()
                if reduced == without_e and reduced != letters(category)
            ]
        if len(candidates) == 1:
            equivalents[category] = candidates[0]
    return equivalents


MAX_CATEGORIES = 1_000
"""The maximum number of categories in which abbreviations are searched."""


def note_near_duplicates(columns: Iterable[tuple[str, Collection[str]]]) -> Iterator[str]:
    """Yield a remark on each column whose categories differ only in spelling, or may abbreviate each other."""
    for column, categories in columns:
        if len(categories) <= MAX_CATEGORIES and (equivalents := find_abbreviations(categories)):
            shown = " and ".join(f"{category!r} beside {word!r}" for category, word in [*equivalents.items()][:3])
            lines = ", ".join(f"{toml_key(category)} = {toml_value(word)}" for category, word in equivalents.items())
            yield quoting_cells(
                f"column {column!r} has {shown} as different categories; where they are one, set "
                f"same = {{ {toml_key(column)} = {{ {lines} }} }}",
                unquoted=f"column {column!r} has categories that may abbreviate each other",
            )
        by_letters = defaultdict(list)
        for category in categories:
            if any(map(str.isalpha, category)):
                by_letters[letters(category)].append(category)
        if groups := [spellings for spellings in by_letters.values() if len(spellings) > 1]:
            shown = "; ".join(" and ".join(map(repr, spellings)) for spellings in groups[:3])
            yield quoting_cells(
                f"column {column!r} has {shown} as different categories; where they are one, set "
                f'same = {{ {toml_key(column)} = "letters" }}',
                unquoted=f"column {column!r} has categories that differ only in spelling",
            )
