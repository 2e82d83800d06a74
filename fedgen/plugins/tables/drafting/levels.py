"""Reduces a column to a few levels, so that counting can find relations between columns for a draft schema.

A level is a category, a number that occurs, or for other numbers one of zero, non-zero and missing. `keys` are the
entries that the draft has for the column, such as its type and categories.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from fedgen.files.categories import parse_yes_no
from fedgen.files.categories import reading as normalise_name
from fedgen.plugins.tables.column_features import OTHER
from fedgen.plugins.tables.drafting.column_types import ColumnFacts, Keys
from fedgen.plugins.tables.rules import Condition

CATEGORICAL_TYPES = ("category", "yes/no")
NUMERIC_TYPES = ("number", "whole number")

MISSING = ""

MAX_LEVELS = 1_000
"""A column with more distinct cells is not compared with others."""

MIN_LEVEL_FRACTION = 0.05
"""A numeric column is split into zero, non-zero and missing only if each of these has this fraction of the rows."""


@dataclass(frozen=True)
class Levels:
    """A column with l levels.

    Attributes:
        column: The column's name.
        codes: The level of each row.
        cells: [l], how each level is written.
        conditions: [l], the condition that selects the rows of each level.
        counts: [l], the number of these rows.
    """

    column: str
    codes: NDArray[np.int64]
    cells: tuple[str, ...]
    conditions: tuple[Condition, ...]
    counts: NDArray[np.int64]

    @classmethod
    def of(cls, facts: ColumnFacts, level_of_cell: Sequence[str], conditions: dict[str, Condition]) -> Levels:
        """Build the levels, given the level of each distinct cell of the file, and {level: its condition}."""
        indices = {level: index for index, level in enumerate(conditions)}
        code_of_cell = np.array([indices[level] for level in level_of_cell], np.int64)
        codes = code_of_cell[facts.cells.codes]
        return cls(
            column=facts.name,
            codes=codes,
            cells=tuple(conditions),
            conditions=tuple(conditions.values()),
            counts=np.bincount(codes, minlength=len(indices)),
        )

    def __len__(self) -> int:
        return len(self.cells)

    @property
    def frequencies(self) -> NDArray[np.float64]:
        return self.counts / len(self.codes)

    def cross_tabulate(self, other: Levels) -> NDArray[np.int64]:
        """Count the rows [l, other's l] that have each pair of levels."""
        pair_codes = self.codes * len(other) + other.codes
        return np.bincount(pair_codes, minlength=len(self) * len(other)).reshape(-1, len(other))


def split_by_value(facts: ColumnFacts, keys: Keys) -> Levels | None:
    """Return one level per category, or per distinct number if these are few."""
    has_plain_values = not facts.kind and keys["type"] in (*CATEGORICAL_TYPES, *NUMERIC_TYPES)
    if not has_plain_values or len(facts.cells.names) > MAX_LEVELS:
        return None
    cells = _spell_cells(facts, keys)
    conditions = {cell: Condition(facts.name, "=", values=(cell,)) for cell in sorted(set(cells))}
    return Levels.of(facts, cells, conditions)


def split_at_zero(facts: ColumnFacts, keys: Keys) -> Levels | None:
    """Return the levels zero, non-zero and missing for numbers that are often 0 or missing."""
    if keys["type"] not in NUMERIC_TYPES:
        return None
    is_missing = np.isnan(facts.cells.numbers)
    is_zero = facts.cells.numbers == 0
    if not (is_zero.any() or is_missing.any()):
        return None
    cells = np.select([is_missing, is_zero], [MISSING, "0"], default="1").tolist()
    conditions = {
        "0": Condition(facts.name, "=", values=(0.0,)),
        "1": Condition(facts.name, "!=", values=(0.0,)),
        MISSING: Condition(facts.name, "=", values=(MISSING,)),
    }
    levels = Levels.of(facts, cells, {cell: condition for cell, condition in conditions.items() if cell in cells})
    if len(levels) < 2 or levels.counts.min() < MIN_LEVEL_FRACTION * facts.cells.rows:
        return None
    return levels


def _spell_cells(facts: ColumnFacts, keys: Keys) -> list[str]:
    """Return each distinct cell of the file as a data set with these keys would spell it."""
    cells = facts.cells.names
    missing_cells = {cell for cell, is_missing in zip(cells, facts.cells.missing.tolist(), strict=True) if is_missing}
    if keys["type"] not in CATEGORICAL_TYPES:
        return [MISSING if cell in missing_cells else cell for cell in cells]
    categories = keys.get("categories", ["no", "yes"])
    assert isinstance(categories, list)
    if keys["type"] == "yes/no":
        return [categories[1] if parse_yes_no(cell) else categories[0] for cell in cells]
    category_of = {normalise_name(category): category for category in categories}
    missing_category = next((category for category in categories if category in missing_cells), MISSING)
    # An unlisted cell is rare, or else that of a constant column, whose category may be "7 kg" where the cell is 7.
    unlisted = next((category for category in categories if category.lower() == OTHER), str(categories[0]))
    return [
        missing_category if cell in missing_cells else category_of.get(normalise_name(cell), unlisted) for cell in cells
    ]
