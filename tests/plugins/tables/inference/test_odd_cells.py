"""Cells as hospitals, banks and agencies write them: each is what a person reads, or is named."""

import re
from pathlib import Path
from typing import Any

import messages
import pytest
from data_files import load, write

from fedgen import Experiment, Observer, run
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.plugins.tables.drafting.draft import draft_schema
from fedgen.plugins.tables.inference.missing_value_codes import find_sentinels
from fedgen.plugins.tables.schema import Column, Schema


def table(column: str, cells: list[str], separator: str = ",") -> str:
    """A table of that column, an age and labels, with the cells again until there are 60 rows."""
    count = max(60, len(cells))
    rows = [separator.join([cells[row % len(cells)], str(20 + row), "ab"[row % 7 % 2]]) for row in range(count)]
    return "\n".join([f"{column}{separator}age{separator}label", *rows]) + "\n"


def first(folder: Path, content: str, **settings: Any) -> Column:
    """What became of the first column."""
    write(folder, "table.csv", content)
    schema = load(folder, "table", label="label", **settings).schema
    assert isinstance(schema, Schema)
    return schema.columns[0]


NOW = 2026  # see the fixture `fixed_day`

CENTURIES: dict[str, tuple[str, list[str], list[int]]] = {
    "births, with months in English": ("birth_date", ["12-MAR-35", "01-JAN-72"], [1935, 1972]),
    "births in France": ("date_naissance", ["12/03/35", "13/01/94"], [1935, 1994]),
    "births in Germany": ("geboren", ["12.03.35", "13.01.94"], [1935, 1994]),
    "admissions": ("admitted", ["2-Feb-98", "3-Nov-05"], [1998, 2005]),
    "visits": ("visit", ["13/03/98", "28/01/05"], [1998, 2005]),
    "this year": ("visit", [f"13.03.{NOW % 100}", f"28.01.{NOW % 100 - 1}"], [NOW - 1, NOW]),
    "six digits": ("admitted", ["130398", "280105"], [1998, 2005]),
    "the year first": (
        "visit",
        [f"{year}-0{day % 9 + 1}-{day}" for year in (19, 22, 24) for day in (25, 30)],
        [2019, 2024],
    ),
    "six digits under one word": ("birthdate", ["620407", "951130"], [1962, 1995]),
    "the year first, in French": ("naissance", ["76-01-10", "81-11-30"], [1976, 1981]),
    "days of a spreadsheet": ("born", ["15111", "35679", "25000"], [1941, 1997]),
    "plans": ("valid until", [f"13.03.{NOW % 100 + 3}", f"28.01.{NOW % 100 + 5}"], [NOW + 3, NOW + 5]),
}


@pytest.mark.parametrize("case", CENTURIES)
def test_nobody_is_born_or_admitted_after_the_file_was_made(case: str, tmp_path: Path) -> None:
    name, cells, years = CENTURIES[case]
    column = first(tmp_path, table(name, cells, ";"))
    assert [int(2000.01 + end) for end in (column.low, column.high) if end is not None] == years


def test_years_of_birth_have_a_century(tmp_path: Path) -> None:
    for name in ("birth_year", "Geb.-Jahr", "year born"):
        column = first(tmp_path, table(name, ["35", "94", "04", "1961"]))
        assert (column.low, column.high) == (1935, 2004)
    assert first(tmp_path, table("years", ["35", "94"])).low == 35


NAMES: dict[str, tuple[str, list[str]]] = {
    "floor, wing and room": ("ward", ["1E1", "1E2", "2E1", "2E10"]),
    "postal codes": ("town", ["01067", "80331", "99084"]),
    "departments": ("department", ["007", "012", "130"]),
    "identifiers of wards": ("ward_id", ["17", "4", "9"]),
    "postal codes of Switzerland": ("PLZ", ["8001", "4051", "3011"]),
    "numbers of wards": ("ward", ["101", "102", "205"]),
    "rooms": ("room", ["101", "102", "205"]),
    "cost centres": ("Kostenstelle", ["4100", "4200"]),
    "titres": ("titre", ["1:20", "1:80", "1:160"]),
    "titres of several samples": ("titre", ["1:10", "2:10", "2:40"]),
    "titres below an hour": ("titre", ["1:10", "1:20", "1:40"]),
}


@pytest.mark.parametrize("case", NAMES)
def test_numeric_codes_stay_categories(case: str, tmp_path: Path) -> None:
    name, cells = NAMES[case]
    column = first(tmp_path, table(name, cells))
    assert (column.kind, sorted(column.categories)) == ("category", sorted(cells))


NUMBERS: dict[str, tuple[list[str], tuple[float, float]]] = {
    "powers of ten": (["1.5e3", "2e-3", "7"], (0.002, 1500.0)),
    "below what can be measured": (["<5", "7", "12", "> 100"], (5.0, 100.0)),
    "SAP": (["50.00-", "20.00", "1,200.00-"], (-1200.0, 20.0)),
    "zeros": (["0", "10", "5"], (0.0, 10.0)),
}


@pytest.mark.parametrize("case", NUMBERS)
def test_numbers_are_read(case: str, tmp_path: Path) -> None:
    cells, ends = NUMBERS[case]
    column = first(tmp_path, table("value", cells, ";"))
    assert (column.kind, column.low, column.high) == ("number", *(pytest.approx(end) for end in ends))


@pytest.mark.parametrize(
    ("cells", "ends"),
    [
        (["12.-", "40.-", "7.50"], (7.5, 40)),
        (["1.200,-", "12,--", "3,\u2013"], (3, 1200)),
        (["Fr. 12.-", "Fr. 1'400.-"], (12, 1400)),
        (["12.50+", "3.00-"], (-3, 12.5)),
        (["12,50 €", "3,00- €"], (-3, 12.5)),
        (["170 cm", "171 cm", "999", "168 cm", "169 cm"], (168, 171)),
        (["-1:30", "0:45", "2:00"], (-1.5, 2)),
        (["Jan-00", "Jan-99", "Mai-99"], (-365 / 365.2425, 0)),
        (["Sat, 1 Jan 00", "Fri, 1 Jan 99"], (-365 / 365.2425, 0)),
        (["01-mrt-99", "01-jan-99", "01-jan-00"], (-365 / 365.2425, 0)),
    ],
)
def test_cells_are_parsed_as_intended(cells: list[str], ends: tuple[float, float], tmp_path: Path) -> None:
    column = first(tmp_path, table("value", cells, ";"))
    assert (column.low, column.high) == pytest.approx(ends)


@pytest.mark.parametrize(
    "cells", [[f"2021-W{week}" for week in range(1, 53)] * 3, ["120/80", "130/80", "130/90", "140/90", "110/70"]]
)
def test_categories_that_may_be_numbers_are_named(cells: list[str], tmp_path: Path) -> None:
    write(tmp_path, "table.csv", table("value", cells))
    assert any("set categorical = ['value']" in remark for remark in load(tmp_path, "table").remarks)
    assert not load(tmp_path, "table", categorical=["value"], keep=["value"]).remarks


MIXED = [f"{day:02}.03.2024" for day in range(1, 20)] + [f"2024-04-{day:02}" for day in range(1, 20)]


def test_dates_of_two_forms_are_dates(tmp_path: Path) -> None:
    assert first(tmp_path, table("seen", MIXED)).kind == "date"


REFUSED: dict[str, tuple[list[str], str]] = {
    "blood pressures": ([f"{100 + row}/{60 + row}" for row in range(30)], "two numbers in a cell"),
    "feet and inches": ([f"{feet}'{inches}" for feet in (4, 5, 6) for inches in range(12)], "two numbers in a cell"),
    "days and hours": ([f"{day}d {hour}h" for day in range(5) for hour in range(6)], "two numbers in a cell"),
    "weeks and days": ([f"{week}+{day}" for week in range(30, 36) for day in range(7)], "two numbers in a cell"),
    "lengths and widths": ([f"{row} x {row + 2} mm" for row in range(30)], "two numbers in a cell"),
    "a bound in another form": (["<5 mg/l", *map(str, range(10, 40))], "and numbers such as '10' elsewhere"),
    "pressures with a unit": ([f"{100 + row} / {60 + row} mmHg" for row in range(30)], "two numbers in a cell"),
    "thousands and millions": ([f"{row}{unit}" for row in range(20) for unit in "KM"], "another unit"),
    "thousands": ([f"{row}K" for row in range(1, 30)], "a letter behind the number"),
    "pressures with a line": ([f"{100 + row}-{90 - row}" for row in range(30)], "two numbers in a cell"),
    "pressures with a blank": ([f"{100 + row} {60 + row}" for row in range(30)], "two numbers in a cell"),
    "two units": ([f"{row} {unit}" for row in range(20) for unit in ("mmol/l", "mg/dl")], "another unit"),
    "pressures and words": ([*(f"{100 + row}/{60 + row}" for row in range(25)), *"abcde"], "two numbers in a cell"),
    "pressures with a backslash": ([f"{100 + row}\\{60 + row}" for row in range(60)] * 2, "several numbers in a cell"),
    "three sizes": ([f"{row} x 2 x {row % 7} cm" for row in range(60)] * 2, "several numbers in a cell"),
    "counts and shares": ([f"{row} ({row % 9} %)" for row in range(60)] * 2, "several numbers in a cell"),
    "two units and a word": (
        [*(f"{row} {unit}" for row in range(20) for unit in ("mg", "ml")), "none"],
        "another unit",
    ),
    "a unit and a word": ([*(f"{row} mg" for row in range(20)), "none"] * 3, "'none', and numbers elsewhere"),
    "two orders": (
        [f"{pair}/2024" for day in range(13, 28) for pair in (f"{day}/01", f"01/{day}")],
        "one form",
    ),
}


@pytest.mark.parametrize("case", REFUSED)
def test_what_cannot_be_one_column_of_numbers_is_named(case: str, tmp_path: Path) -> None:
    cells, message = REFUSED[case]
    with pytest.raises(SettingError, match=f"column 'value' has .*{message}"):
        first(tmp_path, table("value", cells))


@pytest.mark.parametrize(
    ("cells", "marks"),
    [
        ([*map(str, range(18, 95)), "999", "999"], {"999"}),
        ([*map(str, range(18, 95)), "-1", "-1"], {"-1"}),
        (["0", "1", "-1", "0", "-1"], set()),
        (["36.5", "38.1", "37.9", "99.9", "99.9"], {"99.9"}),
        ([*"12345" * 9, *"9" * 5], {"9"}),
        ([*"0123456789" * 9], set()),
        ([*map(str, range(0, 30)), "-9"], {"-9"}),
        ([*map(str, range(-20, 30))], set()),
        ([*map(str, range(18, 99)), "99"], set()),
        (["21", "35", "64", "997", "998", "999", "999"], {"997", "998", "999"}),
        (["a", "b", "999"], set()),
        ([*map(str, range(20_000, 90_000, 1000)), *["99999999"] * 9], {"99999999"}),
    ],
)
def test_missing_value_codes_are_far_from_all_numbers(cells: list[str], marks: set[str]) -> None:
    assert find_sentinels(cells).keys() == marks


def test_a_missing_value_code_is_reported_and_treated_as_missing(tmp_path: Path) -> None:
    cells = [*map(str, range(20, 80)), *["999"] * 20]
    write(tmp_path, "table.csv", table("score", cells))
    data = load(tmp_path, "table", label="label")
    assert data.x[:, 0].max() < 80
    assert {*data.x[:, 1].tolist()} == {0.0, 1.0}
    (note,) = (remark for remark in data.remarks if "999" in remark)
    settings = {"same": {"score": {"999": "999"}}}
    assert 'same = { score = { 999 = "999" } }' in note
    assert load(tmp_path, "table", label="label", **settings).x[:, 0].max() == 999


NO_DAYS = ["1900-01-01", "9999-12-31", "31.12.2099", "0000-00-00", "01/01/0001", "1899-12-30 00:00:00"]


@pytest.mark.parametrize("declared", [False, True])
@pytest.mark.parametrize("mark", NO_DAYS)
def test_placeholder_dates_are_missing_values(mark: str, declared: bool, tmp_path: Path) -> None:
    cells = [*(f"2024-01-{day:02}" for day in range(1, 29)), *[mark] * 4]
    write(tmp_path, "table.csv", table("seen", cells))
    settings: dict[str, Any] = {}
    if declared:
        write(tmp_path, "schema.toml", str(draft_schema(tmp_path / "table.csv", "label")).splitlines())
        settings["schema"] = "schema.toml"
    data = load(tmp_path, "table", label="label", **settings)
    assert 23 < data.x[:, 0].min() < data.x[:, 0].max() < 25
    assert data.x[:, data.schema.features.index("seen is missing")].sum() > 2
    assert declared or any(f"seen' has {mark} in" in remark for remark in data.remarks)


def test_the_first_days_of_a_century_are_births_among_others(tmp_path: Path) -> None:
    births = [f"{year}-01-01" for year in range(1890, 1980)]
    assert not load_remarks(tmp_path, table("birth", births))


def test_a_weight_of_zero_gets_a_remark(tmp_path: Path) -> None:
    weights = [*(str(weight) for weight in range(50, 120, 4)), "0", "0"]
    (note,) = load_remarks(tmp_path, table("weight", weights))
    assert 'same = { weight = { 0 = "" } }' in note


def test_future_dates_are_reported(tmp_path: Path) -> None:
    births = [*(f"{year}-03-01" for year in range(1950, 1999)), f"{NOW + 9}-01-02"]
    (note,) = load_remarks(tmp_path, table("birth", births))
    assert f'same = {{ birth = {{ {NOW + 9}-01-02 = "" }} }}' in note
    assert not load_remarks(tmp_path, table("next_visit", births))


def load_remarks(folder: Path, content: str) -> tuple[str, ...]:
    write(folder, "table.csv", content)
    remarks: tuple[str, ...] = load(folder, "table", label="label").remarks
    return remarks


UNITS = {
    "an index": (["24.3 kg/m²", "31 kg/m²"], "kg/m2", 31.0),
    "blood cells": (["4.5 10^9/l", "11.2 10^9/l"], "10^9/l", 11.2),
    "an area": (["85 m²", "120 m²"], "m2", 120.0),
    "one unit in two ways": (["5 mg", "12 MG"], "mg", 12.0),
}


@pytest.mark.parametrize("case", UNITS)
def test_units_have_powers_and_capitals(case: str, tmp_path: Path) -> None:
    cells, unit, most = UNITS[case]
    column = first(tmp_path, table("value", cells))
    assert (column.unit, column.high) == (unit, pytest.approx(most))


def test_account_numbers_with_leading_zeros_are_not_numbers(tmp_path: Path) -> None:
    assert first(tmp_path, table("account", [f"{row * 991:08}" for row in range(60)])).role == "left out"


def test_unique_postal_codes_are_not_numbers(tmp_path: Path) -> None:
    assert first(tmp_path, table("postcode", [str(1000 + 37 * row) for row in range(60)])).role == "left out"


SAME: dict[str, tuple[list[str], Any, list[str]]] = {
    "one letter": (["m", "M", "f"], {"M": "m"}, ["f", "m"]),
    "capitals": (["ASPIRIN", "Aspirin", "Ibuprofen"], "letters", ["ASPIRIN", "Ibuprofen"]),
    "accents": (["Zürich", "ZURICH", "Basel"], "letters", ["Basel", "ZURICH"]),
}


@pytest.mark.parametrize("case", SAME)
def test_spellings_of_one_category_are_reported_with_a_replacement(case: str, tmp_path: Path) -> None:
    cells, same, categories = SAME[case]
    write(tmp_path, "table.csv", table("what", cells))
    (note,) = load(tmp_path, "table", label="label").remarks
    assert 'same = { what = "letters" }' in note
    assert [*first(tmp_path, table("what", cells), same={"what": same}).categories] == categories


def test_abbreviations_of_categories_are_reported(tmp_path: Path) -> None:
    (note,) = load_remarks(tmp_path, table("sex", ["m", "female", "male", "f"]))
    assert note.endswith('same = { sex = { f = "female", m = "male" } }')
    column = first(tmp_path, table("sex", ["m", "female", "male", "f"]), same={"sex": {"f": "female", "m": "male"}})
    assert column.categories == ("female", "male")
    assert not load_remarks(tmp_path, table("blood", ["A", "B", "AB", "0"]))


@pytest.mark.ci
@pytest.mark.parametrize("zero", ["0 kg", "0,0 kg"])
def test_a_missing_value_code_is_recognised_in_any_notation(zero: str, tmp_path: Path) -> None:
    """By the line that the remark gives, and by that of a draft."""
    cells = [*(f"{weight},{weight % 10} kg" for weight in range(50, 100)), *[zero] * 5]
    path = write(tmp_path, "table.csv", table("weight", cells, ";"))
    (note,) = load(tmp_path, "table", label="label").remarks
    same = re.search('set same = { weight = { "?(.*?)"? = "" } }', note)
    assert same is not None
    settings = {"label": "label", "missing": "mark", "same": {"weight": {same[1]: ""}}}
    assert load(tmp_path, "table", **settings).x[:, 0].min() > 49
    write(tmp_path, "nines.csv", path.read_text().replace(f"\n{zero}", "\n999 kg"))
    write(tmp_path, "schema.toml", str(draft_schema(tmp_path / "nines.csv", "label")))
    assert load(tmp_path, "table", path="nines.csv", schema="schema.toml").x[:, 0].max() < 100


def test_combining_accents_change_nothing(tmp_path: Path) -> None:
    write(tmp_path, "whole.csv", table("town", ["Zürich", "Zug", "Überlingen"]))
    write(tmp_path, "table.csv", table("town", ["Zu\u0308rich", "Zug", "U\u0308berlingen"]))
    whole, parted = (load(tmp_path, "table", label="label", path=f"{name}.csv") for name in ("whole", "table"))
    assert whole.schema == parted.schema
    assert whole.sha256 == parted.sha256


def test_a_schema_declares_what_a_missing_value_code_means(tmp_path: Path) -> None:
    cells = [*map(str, range(20, 80)), *["999"] * 20]
    write(tmp_path, "table.csv", table("score", cells))
    lines = [
        'label = "label"',
        "[columns]",
        'age = { type = "whole number" }',
        'label = { type = "category", categories = ["a", "b"] }',
    ]
    write(tmp_path, "open.toml", [*lines, 'score = { type = "whole number" }'])
    write(tmp_path, "said.toml", [*lines, 'score = { type = "whole number", missing = "mark", same = { 999 = "" } }'])
    with pytest.raises(SettingError, match="999, as 20 rows"):
        load(tmp_path, "table", schema="open.toml")
    data = load(tmp_path, "table", schema="said.toml")
    assert data.x[:, data.schema.features.index("score is missing")].sum() > 10
    assert "999" in str(draft_schema(tmp_path / "table.csv"))


def hospitals(folder: Path, owner: str = "client", declared: bool = False) -> dict[str, Any]:
    """A table in which Chur has no value in one column, and the settings of an experiment that reads it."""
    rows = [
        f"{town},{20 + row},{'' if town == 'Chur' else row % 9},{'ab'[row % 7 % 2]}"
        for row in range(30)
        for town in ("Basel", "Bern", "Chur")
    ]
    write(folder, "table.csv", [f"{owner},age,crp,label", *rows])
    lines = [
        'label = "label"',
        f'client = "{owner}"',
        "[columns]",
        'age = { type = "whole number" }',
        'crp = { type = "whole number", missing = "drop" }',
        'label = { type = "category", categories = ["a", "b"] }',
    ]
    write(folder, "schema.toml", lines)
    return {"schema": "schema.toml"} if declared else {"label": "label", "missing": "drop"}


@pytest.mark.parametrize("declared", [False, True])
@pytest.mark.parametrize("owner", ["client", "hospital"])
def test_a_client_that_loses_all_rows_is_named(owner: str, declared: bool, tmp_path: Path) -> None:
    settings = hospitals(tmp_path, owner, declared)
    partition = {"name": "natural", "by": owner}
    data = {"dataset": {"name": "table", "path": "table.csv", **settings}, "partition": partition, "clients": 3}
    experiment = Experiment.model_validate(
        {"data": data, "model": {"name": "logistic"}, "runtime": {"data_dir": str(tmp_path)}}
    )
    with pytest.raises(SettingError, match=r"Chur.*'crp'.*30 rows.*2 clients"):
        Federation(experiment)


def test_a_column_that_only_test_rows_fill_is_left_out(tmp_path: Path) -> None:
    rows = [f"{row},{'' if row < 30 else row % 5},{'ab'[row % 7 % 2]}" for row in range(40)]
    write(tmp_path, "table.csv", ["age,score,label", *rows[:30]])
    write(tmp_path, "test.csv", ["age,score,label", *rows[30:]])
    for missing in ("drop", "mark", "refuse"):
        data = load(tmp_path, "table", test="test.csv", label="label", missing=missing)
        assert (data.x.shape, len(data.test_y)) == ((30, 1), 10)
        assert [column.why for column in data.schema.columns if column.name == "score"] == ["no value"]


def test_missing_value_codes_are_reported_beside_empty_cells(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", table("score", [*map(str, range(20, 80)), *["999"] * 9, *["none"] * 9]))
    data = load(tmp_path, "table", label="label", empty=["none"], missing="mark")
    assert data.x[:, data.schema.features.index("score is missing")].sum() > 9
    data = load(tmp_path, "table", label="label", empty=["none", "999"], missing="mark")
    assert not any("999" in remark for remark in data.remarks)


def test_months_of_years_are_dates(tmp_path: Path) -> None:
    column = first(tmp_path, table("seen", [f"{month:02}/{year}" for year in (2019, 2024) for month in range(1, 13)]))
    assert column.kind == "date"
    assert (round(2000 + column.low, 2), round(2000 + column.high, 1)) == (2019.0, 2024.9)


def test_outliers_get_a_remark(tmp_path: Path) -> None:
    weights = ["0", *map(str, range(50, 90))]
    write(tmp_path, "table.csv", table("weight", weights))
    (note,) = load(tmp_path, "table", label="label").remarks
    assert not messages.missing(note, "0 in 2 rows", 'same = { weight = { 0 = "" } }')
    assert not load(tmp_path, "table", label="label", same={"weight": {"0": "0"}}).remarks
    assert not load(tmp_path, "table", label="label", same={"weight": {"0": ""}}, missing="mean").remarks


@pytest.mark.parametrize("case", ["blood pressures", "feet and inches", "two units"])
def test_a_draft_says_why_it_leaves_numbers_out(case: str, tmp_path: Path) -> None:
    cells, message = REFUSED[case]
    write(tmp_path, "table.csv", table("value", cells))
    assert re.search(f'value = {{ type = "text" }}  # left out: .*{message}', str(draft_schema(tmp_path / "table.csv")))


@pytest.mark.ci
def test_the_report_has_the_remarks_of_an_earlier_run(tmp_path: Path) -> None:
    class Listening(Observer):
        def __init__(self) -> None:
            self.notes: list[str] = []

        def note(self, message: str) -> None:
            self.notes.append(message)

    write(tmp_path, "table.csv", table("score", [*map(str, range(20, 80)), *["999"] * 20]))
    dataset = {"name": "table", "path": str(tmp_path / "table.csv"), "label": "label"}
    experiment = Experiment(
        data={"dataset": dataset, "clients": 2, "partition": "iid"},
        model={"name": "logistic"},
        federation={"rounds": 1, "cohort": 1.0},
        runtime={"backend": "serial"},
    )
    noted = []
    for name in ("first", "second"):
        listening = Listening()
        result = run(experiment, tmp_path / "runs" / name, observers=[listening])
        noted.append(any("999 in" in note for note in listening.notes))
        assert "999 in" in result.report.read_text()
    assert noted == [True, True]
