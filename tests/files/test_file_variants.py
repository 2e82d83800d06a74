"""A table gives the same data whichever program saved it, or an error that names the cause."""

import csv
import subprocess
import sys
from collections.abc import Callable
from datetime import date
from pathlib import Path

import pytest
import torch
from data_files import load, write
from paths import HELPERS
from plain_table import HEADER, NORMAL, ROWS, table

from fedgen.errors import SettingError


def column(name: str, change: Callable[[str], str]) -> list[list[str]]:
    """The rows with one column written otherwise."""
    place = HEADER.index(name)
    return [[change(cell) if each == place else cell for each, cell in enumerate(row)] for row in ROWS]


def german(cell: str) -> str:
    return f"{float(cell):,}".translate(str.maketrans(",.", ".,"))


def day(form: str) -> list[list[str]]:
    return column(
        "admitted",
        lambda cell: form.format(
            *cell.split("-"), month="JanFebMarAprMayJunJulAugSepOctNovDec"[3 * int(cell[5:7]) - 3 :][:3]
        ),
    )


ZERO = date(1899, 12, 30)

WIDE = {48 + digit: 0xFF10 + digit for digit in range(10)}

FORMS: dict[str, str | bytes] = {
    "UTF-8 with a mark": b"\xef\xbb\xbf" + NORMAL.encode(),
    "UTF-16": NORMAL.encode("utf-16"),
    "UTF-16, high byte first": b"\xfe\xff" + NORMAL.encode("utf-16-be"),
    "Excel's Unicode text": table("\t").replace("\n", "\r\n").encode("utf-16"),
    "semicolons": table(";"),
    "tabs": table("\t"),
    "bars": table("|"),
    "a line for Excel": "sep=;\r\n" + table(";").replace("\n", "\r\n"),
    "quotation marks": table(quoting=csv.QUOTE_ALL),
    "quotation marks and tabs": table("\t", quoting=csv.QUOTE_ALL),
    "a blank after each comma": table(quoting=csv.QUOTE_ALL).replace(",", ", "),
    "old Mac": NORMAL.replace("\n", "\r"),
    "two line ends": NORMAL.replace("\n", "\r\n", 20),
    "no last line end": NORMAL.rstrip("\n"),
    "a comma at every end": NORMAL.replace("\n", ",\n"),
    "a comma at the end of rows": NORMAL.replace("\n", ",\n").replace(",\n", "\n", 1),
    "empty lines": NORMAL.replace("\n", "\n\n"),
    "lines of blanks": NORMAL.replace("\n", "\n   \n", 3) + " \t \n",
    "lines of separators": NORMAL + ",,,,,\n" * 3,
    "a title": "Wards 2024\n\n" + NORMAL,
    "a title of Excel": "Wards 2024,,,,,\n,,,,,\n" + NORMAL,
    "comments": "# exported: 2024-05-01\n# by: the clinic\n" + NORMAL,
    "groups of columns": "Place,Person,,,,\n" + NORMAL,
    "units": NORMAL.replace("\n", "\n,kg,CHF,,,\n", 1),
    "a total": NORMAL + "Total,2890.1,2100300,,,\n",
    "a remark below": NORMAL + "\nSource: the clinic\n",
    "from a page": f"```csv\n{NORMAL}```\n",
    "an empty column": table(rows=[[row[0], "", *row[1:]] for row in ROWS], header=["ward", "notes", *HEADER[1:]]),
    "an empty column without a name": table(rows=[["", *row] for row in ROWS], header=["", *HEADER]),
    "row numbers of pandas": table(rows=[[str(each), *row] for each, row in enumerate(ROWS)], header=["", *HEADER]),
    "row names of R": table(rows=[[str(1 + each), *row] for each, row in enumerate(ROWS)]),
    "one value in a column": table(rows=[["A7", *row] for row in ROWS], header=["clinic", *HEADER]),
    "capitals in the header": NORMAL.replace("sick", "SICK", 1).replace("smoker", "Smoker", 1),
    "blanks in the header": NORMAL.replace("sick", " sick ", 1).replace("weight", "weight ", 1),
    "a decimal comma": table(";", column("weight", german)),
    "a decimal comma in quotation marks": table(",", column("weight", german)),
    "thousands": table(",", column("income", lambda cell: f"{int(cell):,}")),
    "thousands of Switzerland": table(",", column("income", lambda cell: f"{int(cell):,}".replace(",", "’"))),
    "thousands of France": table(";", column("income", lambda cell: f"{int(cell):,}".replace(",", "\u202f"))),
    "thousands of Germany": table(
        ";", [[*row[:1], german(row[1]), german(row[2]).removesuffix(",0"), *row[3:]] for row in ROWS]
    ),
    "money": table(",", column("income", lambda cell: f"CHF {cell}")),
    "exponents": table(",", column("income", lambda cell: f"{float(cell):.5e}")),
    "whole numbers with a point": table(",", column("income", lambda cell: f"{cell}.0")),
    "digits of Japan": table(",", column("income", lambda cell: cell.translate(WIDE))),
    "days of Germany": table(",", day("{2}.{1}.{0}")),
    "days of France": table(",", day("{2}/{1}/{0}")),
    "days of the USA": table(",", day("{1}/{2}/{0}")),
    "days as 20240131": table(",", day("{0}{1}{2}")),
    "days with a time": table(",", day("{0}-{1}-{2} 00:00:00")),
    "days with a zone": table(",", day("{0}-{1}-{2}T00:00:00Z")),
    "days as Excel counts them": table(",", column("admitted", lambda day: str((date.fromisoformat(day) - ZERO).days))),
    "units in cells": table(",", column("weight", lambda cell: f"{cell} kg")),
    "names of months": table(",", day("{2} {month} {0}")),
    "ja and nein": table(",", column("smoker", lambda cell: {"yes": "ja", "no": "nein"}[cell])),
    "TRUE and FALSE": table(",", column("smoker", lambda cell: {"yes": "TRUE", "no": "FALSE"}[cell])),
    "YES and no": table(",", column("smoker", lambda cell: {"yes": "YES", "no": "no"}[cell])),
}  # fmt: skip


@pytest.mark.parametrize("form", FORMS)
def test_every_form_gives_the_same_data(form: str, tmp_path: Path) -> None:
    write(tmp_path, "table.csv", NORMAL)
    write(tmp_path, "other.csv", FORMS[form])
    expected, found = (load(tmp_path, "table", path=name, label="sick") for name in ("table.csv", "other.csv"))
    assert (found.classes, len(found.y)) == (("n", "y"), 32)
    torch.testing.assert_close(found.x, expected.x, rtol=1e-4, atol=1e-4)
    assert torch.equal(found.y, expected.y)
    assert expected.x.shape[1] == 7, "three wards, and one column for each other"


def test_dates_and_yes_no_columns_become_numbers_with_a_unit(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", NORMAL)
    data = load(tmp_path, "table")
    assert data.schema is not None
    columns = {each.name: each for each in data.schema.columns}
    assert (columns["admitted"].kind, columns["admitted"].unit) == ("date", "years since 2000")
    assert (columns["smoker"].kind, columns["smoker"].categories) == ("yes/no", ("no", "yes"))
    assert "admitted is read as years since 2000" in data.schema.sentence
    years = data.x[:, columns["admitted"].first]
    assert 20 <= years.min() < years.max() < 25


SAID = {
    "a title": "line 1 above the table ('Wards 2024') left out",
    "a total": "line 42 below the table ('Total') left out",
    "units": "line 2 has units (kg, CHF), and is not a sample",
}


@pytest.mark.parametrize("form", SAID)
def test_the_detected_file_format_is_reported(form: str, tmp_path: Path) -> None:
    write(tmp_path, "table.csv", FORMS[form])
    assert SAID[form] in "".join(load(tmp_path, "table").remarks)


THREE = ["1,234", "5,678", "9,012", "3,456"]

DOUBTS: dict[str, tuple[str | bytes, str]] = {
    "a stray byte": (
        table(rows=[["Zürich", *row[1:]] for row in ROWS]).encode().replace("Zürich".encode(), b"Z\xfcrich", 1),
        r"line 2: the byte 0xfc after 'Z' is not UTF-8",
    ),
    "a stray byte further below": (
        NORMAL.encode() + b"Gen\xc3\xa8ve,1,1,2020-01-01,no,n\nGen\xe8ve,1,1,2020-01-01,no,n\n",
        r"line 43: .* is not UTF-8",
    ),
    "a fraction or thousands": (
        table(";", [[*row[:2], THREE[each % 4], *row[3:]] for each, row in enumerate(ROWS)]).replace(".", ""),
        r"line 2: column 'income' has '1,234', which is 1234 or 1\.234; set decimal = \"\.\" or decimal = \",\"",
    ),
    "a day or a month": (
        table(rows=[[*row[:3], f"0{1 + each % 9}/0{1 + each % 7}/2024", *row[4:]] for each, row in enumerate(ROWS)]),
        r"column 'admitted' has '0\d/0\d/2024', which can be read as two dates; write dates as 2025-01-31",
    ),
    "a workbook": (b"PK\x03\x04\x14\x00", r"table\.csv is a workbook or an archive; name a workbook .xlsx"),
    "binary data": (bytes(range(256)) * 40, r"table\.csv, line \d+: .* is not UTF-8"),
    "UTF-16 without a mark": ("a,b\n1,2".encode("utf-16-le"), "UTF-16 without a byte order mark; save it as UTF-8"),
    "half of UTF-16": (NORMAL.encode("utf-16")[:-1], r"line 41: .* is not UTF-16-LE; it may be damaged"),
}  # fmt: skip


@pytest.mark.parametrize("doubt", DOUBTS)
def test_an_ambiguous_file_gets_an_error_that_names_both_interpretations(doubt: str, tmp_path: Path) -> None:
    content, message = DOUBTS[doubt]
    write(tmp_path, "table.csv", content)
    with pytest.raises(SettingError, match=message):
        load(tmp_path, "table", label="sick")


def test_the_user_may_name_the_decimal_mark(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", DOUBTS["a fraction or thousands"][0])
    assert load(tmp_path, "table", label="sick", decimal=".").x[:, 4].min() == 1234
    assert load(tmp_path, "table", label="sick", decimal=",").x[:, 4].max() == pytest.approx(9.012)


@pytest.mark.release
def test_the_locale_of_the_machine_changes_nothing(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", NORMAL)
    code = (
        "import sys; sys.path.insert(0, sys.argv[1]); from pathlib import Path; from data_files import load\n"
        "print(load(Path(sys.argv[2]), 'table').sha256)"
    )
    ascii_only = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    command = [sys.executable, "-c", code, str(HELPERS), str(tmp_path)]
    printed = subprocess.run(command, env=ascii_only, capture_output=True, text=True, check=True).stdout
    assert printed.strip() == load(tmp_path, "table").sha256


LAST: dict[str, tuple[list[str], str]] = {
    "an age": (["sick,age", *(f"{'ny'[each % 2]},{20 + each}" for each in range(60))], "has 60 different numbers"),
    "few ages": (["sick,age", *(f"{'ny'[each % 2]},{20 + each % 5}" for each in range(60))], "has ages or years"),
    "an identifier": (["sick,id", *(f"{'ny'[each % 2]},{each}" for each in range(60))], "has identifiers"),
    "one value": (["sick,clinic", *(f"{'ny'[each % 2]},A7" for each in range(60))], "has 'A7' in every row"),
    "dates": (["sick,seen", *(f"{'ny'[each % 2]},2024-01-0{1 + each % 5}" for each in range(60))], "has dates"),
    "another called label": (["label,ward", *(f"{'ny'[each % 2]},{'ab'[each // 30]}" for each in range(60))], "is not"),
}  # fmt: skip


@pytest.mark.parametrize("case", LAST)
def test_an_implausible_last_column_is_not_trained_on(case: str, tmp_path: Path) -> None:
    lines, why = LAST[case]
    write(tmp_path, "table.csv", lines)
    first = lines[0].partition(",")[0]
    with pytest.raises(SettingError, match=f"{why}.*set label = '{first}' or label"):
        load(tmp_path, "table")
