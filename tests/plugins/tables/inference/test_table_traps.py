"""Tables that look like something else, and what they are."""

from pathlib import Path
from typing import Any

import pytest
from data_files import load, write

from fedgen.errors import SettingError
from fedgen.files.table import read_columns

LABELS = "ab"


def column(cells: list[str], separator: str = ",", header: str = "v") -> str:
    """A table of that column and labels, its rows repeated."""
    rows = [f"{cell}{separator}{LABELS[place % 2]}" for place, cell in enumerate(cells * 3)]
    return "\n".join([f"{header}{separator}label", *rows]) + "\n"


def values(folder: Path, content: str, **settings: Any) -> list[float]:
    """The different numbers of the first column."""
    write(folder, "table.csv", content)
    data = load(folder, "table", label="label", **settings)
    assert data.x.shape[1] == 1, data.schema
    return sorted({*data.x[:, 0].tolist(), *data.test_x[:, 0].tolist()})


READ: dict[str, tuple[str, list[float]]] = {
    "euros behind": (column(["12,50 €", "3,20 €", "7,00 €"], ";"), [3.2, 7.0, 12.5]),
    "powers of ten in Germany": (column(["1,234E+05", "2,234E+05"], ";"), [123_400, 223_400]),
    "lakhs": (column(['"1,23,456"', '"2,23,456"', '"45,000"']), [45_000, 123_456, 223_456]),
    "Excel's texts": (column(['="12.5"', '="7"']), [7.0, 12.5]),
    "blanks between columns": ("  v   w label\n" + "  1.5   7 a\n 10.25  7 b\n" * 4, [1.5, 10.25]),
    "dollars below 0": (column(["-$5.50", "$6.50", "$7.25"]), [-5.5, 6.5, 7.25]),
    "accountants' numbers": (column(["(5.20)", "6.50", "7.25"]), [-5.2, 6.5, 7.25]),
    "Brazil's money": (column(["R$ 5,00", "R$ 6,50", "R$ 1.007,25"], ";"), [5.0, 6.5, 1007.25]),
    "a header again": (column(["5", "6", "7"]) + column(["8"]), [5.0, 6.0, 7.0, 8.0]),
    "a value called total": ("v,label\n" + "1,a\n2,b\n3,a\n4,b\n5,a\n6,b\n", [1.0, 2.0, 3.0, 4.0, 5.0, 6.0]),
    "British prices": (column(["£5.50", "£6.50", "£7.50"]), [5.5, 6.5, 7.5]),
}  # fmt: skip


@pytest.mark.parametrize("case", READ)
def test_numbers_are_parsed_as_intended(case: str, tmp_path: Path) -> None:
    content, expected = READ[case]
    assert values(tmp_path, content) == pytest.approx(expected)


def test_digit_groups_can_decide_the_decimal_mark(tmp_path: Path) -> None:
    rows = [f"{n}.500;{n}.000.000;{'ab'[n % 2]}" for n in range(10, 20)]
    write(tmp_path, "table.csv", ["v;w;label", *rows])
    assert load(tmp_path, "table").x[:, 0].min() >= 10_500


def test_british_prices_in_the_code_page_of_windows(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", column(["£5.50", "£6.50", "£7.50"]).encode("cp1252"))
    assert load(tmp_path, "table", encoding="cp1252").x.max() == 7.5


DATES: dict[str, list[str]] = {
    "German": ["5. März 2024", "17. Dez 2024", "1. Mai 2023"],
    "French": ["5 mars 2024", "17 déc. 2024", "1 mai 2023"],
    "weekdays": ["Tuesday, 5 March 2024", "Tue, 17 Dec 2024", "Monday, 1 May 2023"],
    "SAS": ["05MAR2024", "17DEC2024", "01MAY2023"],
    "Excel": ["5-Mar-24", "17-Dec-24", "1-May-23"],
    "Korea": ["2024. 03. 05.", "2024. 12. 17.", "2023. 05. 01."],
    "Japan": ["2024年3月5日", "2024年12月17日", "2023年5月1日"],
    "without marks": ["05032024", "17122024", "01052023"],
}


@pytest.mark.parametrize("form", DATES)
def test_dates_are_those_of_the_calendar(form: str, tmp_path: Path) -> None:
    expected = values(tmp_path, column(["2024-03-05", "2024-12-17", "2023-05-01"], ";", "date"))
    assert values(tmp_path, column(DATES[form], ";", "date")) == expected


@pytest.mark.parametrize("cells", [["$5", "€6", "$7"], ["2024-01-01", "2024-02-30", "2024-03-01"]])
def test_prices_and_dates_that_are_categories_are_named(cells: list[str], tmp_path: Path) -> None:
    write(tmp_path, "table.csv", column(cells))
    assert "read as 3 categories" in "".join(load(tmp_path, "table").remarks)
    assert not load(tmp_path, "table", categorical=["v"], keep=["v"]).remarks


def test_people_were_born_in_the_past(tmp_path: Path) -> None:
    years = values(tmp_path, column(["12.05.45", "14.07.71", "03.11.62"], ";", "Geburtsdatum"))
    assert [round(2000 + year) for year in years] == [1945, 1963, 1972]
    assert values(tmp_path, column(["12-May-45", "14-Jul-71", "3-Nov-62"], header="dob")) == years


def test_years_may_name_columns(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", ["1990,1991,1992,1993", *(f"{n},{n + 1},{n * 3 % 7},{n % 2}" for n in range(9))])
    data = load(tmp_path, "table")
    assert data.schema is not None
    assert data.schema.features == ("1990", "1991", "1992")


def test_codes_are_not_dates(tmp_path: Path) -> None:
    for cells in (["10-20-30", "11-12-13", "05-06-07"], ["10.11.12", "10.12.11", "9.1.10"]):
        write(tmp_path, "table.csv", column(cells, header="part"))
        schema = load(tmp_path, "table").schema
        assert schema is not None
        assert schema.columns[0].kind == "category"
    assert values(tmp_path, column(["31000", "42000", "33500"], header="income to date")) == [31000, 33500, 42000]


def test_ordinary_last_rows_are_kept(tmp_path: Path) -> None:
    rows = [f"{'heat' if each % 2 else 'total'},{each},{each % 2}" for each in range(12)]
    write(tmp_path, "table.csv", ["part,v,label", *rows, "total,3,0"])
    assert load(tmp_path, "table").schema.sentence.startswith("3 features")  # type: ignore[union-attr]
    assert len(load(tmp_path, "table").y) + len(load(tmp_path, "table").test_y) == 13
    write(
        tmp_path,
        "table.csv",
        ["x,y,z,label", *(f"u{n % 3},v{n % 2},w{n % 2},{'ab'[n % 2]}" for n in range(11)), ",,,a"],
    )
    with pytest.raises(SettingError, match="line 13: column 'x' has no value"):
        load(tmp_path, "table")


REFUSED: dict[str, tuple[str, str]] = {
    "thousands or fractions": (column(["1.234", "12.345", "438"], ";"), r"'1\.234', which is 1\.234 or 1234"),
    "words among numbers": ("hr,bp,label\nlow,high,a\n" + "70,120,b\n80,130,a\n" * 5, "line 2: column 'hr' has 'low'"),
    "rows without names": ("2024-01-03,5,a\n2024-02-03,6,b\n" * 6, r"line 1, looks like the rows below it"),
    "codes without names": ("P001,5,a\nP002,6,b\nP003,8,a\nP004,9,b\n", r"line 1, looks like the rows below it"),
    "the year first or last": (column(["23/01/15", "24/02/20", "21/03/05"], header="seen"), "can be read as two"),
    "JSON": ('{"x": 0, "label": "a"}\n{"x": 1, "label": "b"}\n', "is JSON, and no table"),
    "no day": (column(["2024-02-30", *(f"2024-01-{each:02}" for each in range(1, 29))]), "'2024-02-30', and dates"),
}  # fmt: skip


@pytest.mark.parametrize("case", REFUSED)
def test_suspicious_cells_are_reported(case: str, tmp_path: Path) -> None:
    content, message = REFUSED[case]
    write(tmp_path, "table.csv", content)
    with pytest.raises(SettingError, match=message):
        load(tmp_path, "table", **({"label": "label"} if "label" in content else {}))


def test_a_test_file_may_use_another_notation(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", "w;seen;label\n" + "1.234,50;2024-01-13;a\n2.234,50;2024-02-14;b\n" * 4)
    write(tmp_path, "test.csv", "w;seen;label\n1.234;13.01.2024;a\n2.234;14.02.2024;b\n")
    data = load(tmp_path, "table", test="test.csv")
    assert data.test_x[:, 0].tolist() == [1234, 2234]
    assert data.test_x[:, 1].tolist() == data.x[:2, 1].tolist()
    write(tmp_path, "table.csv", "w,label\n" + "1 kg,a\n2 kg,b\n" * 4)
    write(tmp_path, "test.csv", "w,label\n1000 g,a\n2000 g,b\n")
    with pytest.raises(SettingError, match=r"column 'w'.* kg .* g "):
        load(tmp_path, "table", test="test.csv")


def test_a_comma_in_a_text_does_not_start_a_column(tmp_path: Path) -> None:
    path = write(tmp_path, "texts.csv", "text,label\nI lost my card, help,card\nhi,balance\n")
    with pytest.raises(SettingError, match=r"line 2.* 3 columns.* 2 .*separator"):
        read_columns(path, ["text", "label"])
