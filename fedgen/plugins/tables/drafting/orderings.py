"""Finds rules such as `admitted <= discharged` between numeric columns, for a draft schema."""

from collections.abc import Sequence
from itertools import permutations

import numpy as np

from fedgen.plugins.tables.drafting.find_formulas import FormulaColumn
from fedgen.plugins.tables.drafting.implications import SuggestedRule
from fedgen.plugins.tables.inference.column_roles import WORDS
from fedgen.plugins.tables.rules import Condition, Implication

MIN_SHUFFLED_VIOLATIONS = 20
"""The number of rows that would have to break an ordering if one column were shuffled."""

MIN_SHUFFLED_FRACTION = 0.1
"""The fraction of such rows that is also needed for plain numbers whose names do not suggest an order."""

RANGE_WORDS = {
    *("min", "max", "minimum", "maximum", "low", "high", "lower", "upper", "lowest", "highest", "least", "most"),
    *("start", "end", "begin", "stop", "first", "last", "from", "to", "until", "old", "new", "before", "after"),
    *("von", "bis", "beginn", "ende", "anfang", "unten", "oben"),
}
"""The words by which the names of the two ends of a range differ."""


def find_orderings(columns: Sequence[FormulaColumn]) -> list[SuggestedRule]:
    """Find rules a <= b that do not follow from others, and rules a = b where a is missing more often."""
    ordered_rows = {}  # (a, b) -> the number of rows that show a <= b
    for low_column, high_column in permutations(columns, 2):
        rows = _count_ordered_rows(low_column, high_column)
        if rows:
            ordered_rows[low_column.column, high_column.column] = rows
    missing_counts = {column.column: int(np.isnan(column.values).sum()) for column in columns}
    complete_columns = [name for name, count in missing_counts.items() if not count]
    rules = []
    for (low, high), rows in ordered_rows.items():
        is_equal = (high, low) in ordered_rows
        if is_equal and missing_counts[low] <= missing_counts[high]:
            continue
        if any((low, middle) in ordered_rows and (middle, high) in ordered_rows for middle in complete_columns):
            continue
        condition = Condition(low, "=" if is_equal else "<=", other=high)
        rules.append(SuggestedRule(Implication((condition,)), rows))
    return rules


def _count_ordered_rows(first: FormulaColumn, second: FormulaColumn) -> int:
    """Return the rows with both values if first <= second in all of them, and not just by their ranges; else 0."""
    if (first.kind, first.unit) != (second.kind, second.unit):
        return 0
    has_both = ~np.isnan(first.values) & ~np.isnan(second.values)
    low = first.values[has_both]
    high = second.values[has_both]
    if not len(low) or (low > high).any():
        return 0
    shuffled_violations = (low > np.roll(high, len(high) // 2)).sum()
    range_name = strip_range_words(first.column)
    are_ends_of_range = range_name != "" and range_name == strip_range_words(second.column)
    needed: float = MIN_SHUFFLED_VIOLATIONS
    if first.kind == "number" and not are_ends_of_range:
        needed = max(needed, MIN_SHUFFLED_FRACTION * len(low))
    return len(low) if shuffled_violations >= needed else 0


def strip_range_words(name: str) -> str:
    """Return a column's name without words such as "min" and "max", or "" if it has none.

    >>> strip_range_words("price_min"), strip_range_words("price_max"), strip_range_words("price")
    ('price', 'price', '')
    """
    words = [word.lower() for word in WORDS.findall(name)]
    remaining = [word for word in words if word not in RANGE_WORDS]
    return " ".join(remaining) if len(remaining) < len(words) else ""
