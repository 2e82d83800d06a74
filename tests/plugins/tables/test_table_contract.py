"""What a schema says of a table comes back from JSON, and rows are made and judged by it."""

import json
from collections.abc import Mapping
from math import sqrt
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgen.basics.scaling import Scaling
from fedgen.errors import SettingError
from fedgen.parameters import Array
from fedgen.plugins.tables.cells import cells_of, file_cells
from fedgen.plugins.tables.rules import SIGNS, Condition, Implication, Value, read_rule
from fedgen.plugins.tables.schema import CellLookup, Column, Schema

PEOPLE = Schema(
    (
        Column("id", "left out", why="an identifier"),
        Column("age", "feature", "number", 0, 2, decimals=0, low=0, high=100, declared=True, gaps=True),
        Column("grade", "derived", derived=CellLookup("school", (("none", "0"), ("high", "9")))),
        Column("school", "feature", "category", 2, 2, ("none", "high"), declared=True),
        Column("since", "feature", "date", 4, 2, unit="years since 2000", decimals=0, low=0, high=30, gaps=True),
        Column("wage", "target", decimals=2, low=0, high=1000, declared=True),
    ),
    rules=(read_rule('when school = "high" then age >= 14'), read_rule('wage <= age and since < "2020-01-01"')),
)


def test_missing_and_derived_cells_are_decoded_in_file_order() -> None:
    x = np.array([[40, 0, 0, 1, 24, 0], [50, 1, 1, 0, 15, 1], [999, 0, 0, 1, 0, 0]], np.float32)
    table = cells_of(PEOPLE, x, np.array([12.345, 7, -1], np.float32))
    assert {name: file_cells(cells) for name, cells in table.items()} == {
        "age": [40, "", 100],
        "grade": [9, 0, 9],
        "school": ["high", "none", "high"],
        "since": ["2024-01-01", "", "2000-01-01"],
        "wage": [12.35, 7, 0],
    }
    assert [*table] == ["age", "grade", "school", "since", "wage"]
    assert repr(file_cells(cells_of(PEOPLE, x[:1], np.zeros(1))["age"])) == "[40]"
    assert PEOPLE.broken(table).tolist() == [True, False, False]


def test_declared_numbers_are_scaled_by_their_range_or_its_usual_part() -> None:
    """A uniform law over [a, b] has the mean (a + b) / 2 and the deviation (b - a) / sqrt(12)."""
    columns = (
        Column("gain", "feature", "number", 0, 2, low=0, high=100, declared=True, gaps=True, usual=(0, 12)),
        Column("age", "feature", "number", 2, 1, low=0, high=24, declared=True),
        Column("seen", "feature", "number", 3, 1, low=3, high=7),
        Column("sex", "feature", "category", 4, 2, ("f", "m"), declared=True),
    )
    found = Scaling(torch.full((6,), 5.0), torch.full((6,), 2.0))
    scaling = Schema(columns).scaling(found)
    assert scaling.mean.tolist() == [6, 0, 12, 5, 0, 0]
    assert scaling.deviation.tolist() == pytest.approx([sqrt(12), 1, sqrt(48), 2, 1, 1])
    assert found.mean.tolist() == [5] * 6


def test_a_full_schema_round_trips_through_json() -> None:
    assert Schema.of(json.loads(json.dumps(PEOPLE.record()))) == PEOPLE
    old = {"columns": [{"name": "age", "role": "feature", "kind": "number", "features": [0]}], "rows_left_out": 0}
    assert Schema.of(old).record() == old


TEXTS = st.text(max_size=6)
NUMBERS = st.floats(-1e9, 1e9, allow_subnormal=False).map(lambda number: float(f"{number:.15g}"))
VALUES: st.SearchStrategy[Value] = st.one_of(TEXTS, NUMBERS)
CONDITIONS = st.one_of(
    st.builds(Condition, TEXTS, st.sampled_from([*SIGNS]), other=TEXTS),
    st.builds(Condition, TEXTS, st.sampled_from([*SIGNS]), values=st.tuples(VALUES)),
    st.builds(Condition, TEXTS, st.just("="), values=st.lists(VALUES, min_size=2, max_size=3).map(tuple)),
)
SEVERAL = st.lists(CONDITIONS, min_size=1, max_size=2).map(tuple)


@pytest.mark.ci
@given(st.builds(Implication, SEVERAL, st.one_of(st.just(()), SEVERAL)))
@settings(max_examples=100)
def test_every_rule_round_trips_through_its_text(rule: Implication) -> None:
    assert read_rule(str(rule)) == rule


TABLE: Mapping[str, Array] = {
    "sex": np.array(["Male", "Female", "Male", ""]),
    "age": np.array([40, np.nan, 3, 70]),
    "in": np.array(["2024-01-02", "2024-02-01", "", "2023-12-31"]),
    "end of stay": np.array(["2024-01-02", "2024-01-31", "2024-01-01", "2024-01-01"]),
    "ward": np.array(["7", "8", "x", "10"]),
}


@pytest.mark.parametrize(
    ("text", "broken"),
    [
        ("age >= 18", [2]),
        ("`in` <= `end of stay`", [1]),
        ('when age < 18 then sex = ""', [2]),
        ('age != ""', [1]),
        ('when sex in ["Male", "Female"] and age > 3 then ward != 7', [0]),
        ("ward < 10", [3]),
        ('sex = "Male" and age < 50', [1, 3]),
    ],
)
def test_rows_that_break_a_rule_are_found(text: str, broken: list[int]) -> None:
    """A missing cell breaks none, but those that ask for it."""
    assert read_rule(text).broken(TABLE).nonzero()[0].tolist() == broken


@pytest.mark.parametrize(
    ("text", "found", "expected"),
    [
        ("age", "its end", "a sign such as"),
        ("age => 4", ">", "a value or a column"),
        ("age = %", "%", "a column, a sign"),
        ("when age = 4", "its end", "then"),
        ("age = 4 sex = 5", "sex", "and, or the end"),
        ("end of stay = 4", "of", "a sign such as"),
        ('sex = "Male', '"Male', "a text in quotation marks"),
        ("then = 4", "then", "a column"),
    ],
)
def test_an_invalid_rule_is_explained(text: str, found: str, expected: str) -> None:
    with pytest.raises(SettingError) as raised:
        read_rule(text)
    assert f"has {found!r} where" in str(raised.value), raised.value
    assert expected in str(raised.value)


def test_columns_of_an_older_run_open(tmp_path: Path) -> None:
    record = {"columns": [{"name": "y", "role": "target", "kind": "number"}], "rows_left_out": 2}
    assert cells_of(Schema.of(record), np.zeros((1, 0)), np.array([1.25]))["y"].tolist() == [1.25]
