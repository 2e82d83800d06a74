"""Values of Python, numpy, torch and pandas as the cells that a file would have."""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import Any, Protocol, runtime_checkable

from fedgen.files.table import number


@runtime_checkable
class Frame(Protocol):
    """A pandas-like DataFrame."""

    columns: Any

    def __getitem__(self, name: Any) -> Any: ...


def is_many(value: object) -> bool:
    has_one = isinstance(value, str | bytes) or getattr(value, "ndim", 1) == 0  # of numpy and torch
    return not has_one and hasattr(value, "__len__")


NOTHING = ("nan", "nat", "<na>")
"""The lower-case texts of missing values in Python, NumPy and pandas."""


def as_codes(cells: Sequence[str], values: Iterable[object], categories: Collection[str]) -> list[str]:
    """Restore the numeric codes that a data frame has turned into numbers, where only one category matches.

    >>> as_codes(["1067", "1067", "7"], [1067, "1067", 7], ["01067", "07", "007"])
    ['01067', '1067', '7']
    """
    codes = {category: float(category) for category in categories if number(category)}
    counts = Counter(codes.values())
    by_number = {value: code for code, value in codes.items() if counts[value] == 1}
    return [
        cell if isinstance(value, str) or cell in codes or not number(cell) else by_number.get(float(cell), cell)
        for cell, value in zip(cells, values, strict=True)
    ]


def cell_of(value: Any) -> str:
    """Format a value as a cell, so that a decimal point cannot be mistaken for a thousands separator."""
    if value is None or isinstance(value, str):
        return value or ""
    text = str(value.item() if hasattr(value, "detach") else value)  # of a tensor
    if text.lower() in NOTHING:
        return ""
    whole, point, fraction = text.partition(".")
    if not point or not fraction.isdecimal():
        return text
    return whole if fraction == "0" else f"{text}0" if len(fraction) == 3 else text
