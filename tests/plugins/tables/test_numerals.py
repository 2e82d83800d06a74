"""Numbers of a column, written by the rules of one country, are the numbers that were meant."""

import re
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgen.errors import SettingError
from fedgen.files.numerals import Numerals
from fedgen.files.table import CellTable, number
from fedgen.plugins.tables.column_kind import ReadingHints
from fedgen.plugins.tables.columns import plain_numbers

MARKS = [(".", ""), (".", ","), (".", "'"), (".", "\u2019"), (",", ""), (",", "."), (",", " "), (",", "\u202f")]

FRACTIONS = st.integers(-(10**9), 10**9).map(lambda number: number / 100)


def written(number: float, marks: tuple[str, str], places: int = 2) -> str:
    decimal, group = marks
    return f"{number:,.{places}f}".translate(str.maketrans({".": decimal, ",": group}))


@pytest.mark.ci
@given(st.lists(FRACTIONS, min_size=1, max_size=20), st.sampled_from(MARKS), st.sampled_from(["", " kg", "%", "CHF"]))
@settings(max_examples=100)
def test_number_formats_of_all_countries_give_the_same_numbers(
    numbers: list[float], marks: tuple[str, str], unit: str
) -> None:
    cells = [written(number, marks) + unit for number in numbers]
    found = Numerals.of({*cells})
    assert found is not None
    (readings,) = found.readings.values()
    assert [float(readings[cell]) for cell in cells] == numbers


@pytest.mark.ci
@given(st.lists(st.integers(0, 10**6), min_size=2, max_size=20), st.sampled_from(MARKS[1:3] + MARKS[5:]))
@settings(max_examples=100)
def test_other_columns_decide_an_ambiguous_decimal_mark(numbers: list[int], marks: tuple[str, str]) -> None:
    columns = {
        "count": [written(number, marks, 0) for number in numbers],
        "size": ["0" + marks[0] + "5"] * len(numbers),
    }
    table = CellTable(columns, [(Path("t.csv"), row) for row in range(len(numbers))])
    assert [*map(float, plain_numbers(table, columns, ReadingHints([""])).columns["count"])] == numbers


CELLS = st.text("0123456789.,' e-+%kg", max_size=12) | st.from_regex(
    r"-?[1-9][0-9]{0,2}([.,'][0-9]{1,3}){0,2}( kg)?", fullmatch=True
)


def digits_of(cell: str) -> str:
    return re.sub(r"\D", "", cell).strip("0")


@pytest.mark.ci
@given(st.lists(CELLS, min_size=1, max_size=5))
@settings(max_examples=100)
def test_any_column_is_parsed_or_left_unchanged(cells: list[str]) -> None:
    table = CellTable({"size": cells}, [(Path("t.csv"), row) for row in range(len(cells))])
    with suppress(SettingError):  # an ambiguous decimal mark, or mixed units
        parsed = plain_numbers(table, ["size"], ReadingHints([""])).columns["size"]
        for cell, result in zip(cells, parsed, strict=True):
            assert result == cell or (number(result) and digits_of(result) == digits_of(cell))
        assert list(parsed) == cells or all(number(result) for result in parsed if result.strip())
