"""Conditions on rows of a table, by columns of every kind, and what is said of those that mean nothing."""

from pathlib import Path

import pytest

from fedgen.errors import SettingError
from fedgen.plugins.tables.cells import conditions_of
from fedgen.plugins.tables.dates import SINCE
from fedgen.plugins.tables.hours import HOURS
from fedgen.plugins.tables.schema import CellLookup, Column, Schema
from fedgen.server.cli import main

LAND = CellLookup("town", (("Ulm", "DE"), ("Bern", "CH")))
ZONE = CellLookup("town", (("Ulm", "1"), ("Bern", "2")))
DAYS = {"unit": SINCE, "low": 20.0, "high": 25.0, "decimals": 0}
SCHEMA = Schema(
    (
        Column("town", "feature", "category", 0, 2, ("Ulm", "Bern")),
        Column("land", "derived", derived=LAND),
        Column("zone", "derived", derived=ZONE),
        Column("seen", "feature", "date", 2, 1, **DAYS),  # type: ignore[arg-type]
        Column("at", "feature", "date", 3, 1, unit=HOURS, low=0.0, high=23.0, decimals=1),
        Column("stay", "feature", "time span", 4, 1, unit="hours", low=0.0, high=900.0, decimals=1),
    )
)


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("town=Ulm", "Ulm"),
        ("land=DE", "DE"),
        ("land != CH", "CH"),
        ("zone<2", 2.0),
        ("seen >= 2024-06-01", "2024-06-01"),
        ("seen=", ""),
        ("at<09:30", "09:30"),
        ("at<9:30", "9:30"),
        ("stay>100:00", "100:00"),
    ],
)
def test_a_condition_compares_as_the_column_is_written(text: str, value: object) -> None:
    (condition,) = conditions_of(text, SCHEMA)
    assert condition.values == (value,)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("land=D", "'land' is never 'D'; did you mean 'DE'"),
        ("zone=north", "'zone' has numbers, and 'north' is not a number"),
        ("seen>=1.6.2024", "'seen' is written like '2020-01-01', and '1.6.2024' is not"),
        ("seen<=2024-06", "'2024-06' is not"),
        ("at<9.30", "'at' is written like '00:00', and '9.30' is not"),
    ],
)
def test_a_condition_that_would_compare_texts_is_refused(text: str, said: str) -> None:
    with pytest.raises(SettingError, match=said):
        conditions_of(text, SCHEMA)


def test_the_run_argument_may_follow_the_conditions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    asked: list[tuple[str, list[str]]] = []
    monkeypatch.setattr("fedgen.server.samples.draw.sample_into", lambda *given: asked.append((given[0], given[-2])))
    given = ["--where", "ward=heart", "age>=60"]
    more = ["--n", "3", "--out", "rows.csv"]
    for words in ([*given, str(tmp_path), *more], [str(tmp_path), *given, *more], [*more, *given, str(tmp_path)]):
        assert main(["sample", *words]) == 0
    assert asked == [(str(tmp_path), ["ward=heart", "age>=60"])] * 3
    assert main(["sample", *given, *more]) == 2
    assert "name the folder of the run" in capsys.readouterr().err
