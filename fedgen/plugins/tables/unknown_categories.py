"""Tells new values from other spellings and codings, in a column whose rare categories were merged into "other".

Exported models carry this code, so it and its imports may use only the standard library.
"""

import re
import unicodedata
from collections import Counter
from collections.abc import Iterable
from hashlib import sha256

from fedgen.files.categories import reading
from fedgen.plugins.tables.column_features import OTHER
from fedgen.plugins.tables.declared.schema_file import DeclaredColumn

MIN_UNKNOWN_ROWS = 10
MAX_EXCESS_SHARE = 0.1
"""Unknown values are refused from so many rows on, if their share is so much above that of the rare ones."""

MIN_MISTYPED_LETTERS = 5
"""The length from which any edit is taken for a typing error. Shorter words, such as Iran and Iraq, are that close."""

MIN_SWAPPED_LETTERS = 4
"""The length from which a swapped or doubled letter is. Codes of three letters often differ in their order alone."""

WORD = re.compile(r"[^\W_]+|[+#<>]|-(?![^\W_])")
"""A word, or a sign that distinguishes names, as in A+ and A-."""


def hash_of(cell: str) -> str:
    return sha256(reading(cell).encode(errors="replace")).hexdigest()[:16]


def _words(cell: str) -> list[str]:
    unaccented = re.sub("[\u0300-\u036f]", "", unicodedata.normalize("NFKD", cell))
    return WORD.findall(unaccented.casefold())


def _is_mistyped(typed: str, word: str) -> bool:
    """Return whether two different words differ by a letter that was added, left out, replaced or swapped."""
    start = next(place for place in range(len(word) + 1) if typed[place : place + 1] != word[place : place + 1])
    rest, expected = typed[start:], word[start:]
    is_swapped = rest == expected[1::-1] + expected[2:]
    is_doubled = start > 0 and rest == word[start - 1 :]
    if is_swapped or is_doubled:
        return len(word) >= MIN_SWAPPED_LETTERS
    return len(word) >= MIN_MISTYPED_LETTERS and (rest[1:] in (expected, expected[1:]) or rest == expected[1:])


def near_spellings(cells: Iterable[str], categories: Iterable[str]) -> dict[str, str]:
    """Return {cell: category} for cells that differ from one by case, accents, punctuation or one typing error.

    >>> near_spellings(["curent", "NEVER", "ex_smoker", "occasional"], ["current", "never", "ex-smoker"])
    {'curent': 'current', 'NEVER': 'never', 'ex_smoker': 'ex-smoker'}
    >>> near_spellings(["E11.8", "A-", "ward b", "female", "mother"], ["E11.9", "A+", "ward a", "male", "other"])
    {}
    """
    known = {name: _words(name) for name in categories if name.lower() != OTHER and not re.search(r"\d", name)}
    by_letters = {"".join(words): name for name, words in known.items() if words}
    near = {}
    for cell in cells:
        if re.search(r"\d", cell):
            continue
        typed = _words(cell)
        mistyped = (name for name, words in known.items() if _has_one_mistyped_word(typed, words))
        if category := by_letters.get("".join(typed)) or next(mistyped, ""):
            near[cell] = category
    return near


def _has_one_mistyped_word(typed: list[str], words: list[str]) -> bool:
    if len(typed) != len(words):
        return False
    different = [pair for pair in zip(typed, words, strict=True) if pair[0] != pair[1]]
    return len(different) == 1 and _is_mistyped(*different[0])


def describe_excess(column: DeclaredColumn, unknown: Counter[str], rows: int) -> str:
    """Say that the `unknown` cells {cell: rows} are too many to be the column's rare values, or return ""."""
    count = unknown.total()
    if column.rare_share is None or count < MIN_UNKNOWN_ROWS:
        return ""
    if round(count / rows - column.rare_share, 4) < MAX_EXCESS_SHARE:
        return ""
    common = ", ".join(repr(cell) for cell, _ in unknown.most_common(3))
    known = ", ".join(map(repr, column.categories[:5])) + ", ..." * (len(column.categories) > 5)
    return (
        f"column {column.name!r} has unknown values such as {common} in {count:,} of {rows:,} rows, while "
        f"{column.rare_share:.0%} were rare in training; write them as in training ({known}), or as {OTHER!r}"
    )
