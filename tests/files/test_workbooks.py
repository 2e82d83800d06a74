"""A table in an Excel workbook is read as the same one in a CSV file, wherever fedgen reads tables."""

import sys
from collections.abc import Callable, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import pytest
import torch
from messages import missing

from fedgen.errors import SettingError
from fedgen.files import workbook
from fedgen.files.table import read_columns, read_table
from fedgen.plugins.tables.drafting.draft import draft_schema
from fedgen.plugins.tables.table_source import OwnTable
from fedgen.server.cli import main

openpyxl = pytest.importorskip("openpyxl")

Row = Sequence[object]

ROWS = 40

COLUMNS: Mapping[str, tuple[Callable[[int], object], str, Callable[[int], str]]] = {
    "age": (lambda row: 20 + row * row % 61, "General", lambda row: str(20 + row * row % 61)),
    "weight": (lambda row: 50 + row * 1.125, "0.0", lambda row: f"{50 + row * 1.125:.3f}"),
    "share": (lambda row: row / 200, "0.0%", lambda row: f"{row / 2}%"),
    "paid": (lambda row: row * 2.5, '#,##0.00 "CHF"', lambda row: f"{row * 2.5:.1f} CHF"),
    "zip": (lambda row: 1067 + row % 3, "00000", lambda row: f"0{1067 + row % 3}"),
    "born": (
        lambda row: date(1950 + row, 1 + row % 12, 1 + row % 28),
        "DD.MM.YYYY",
        lambda row: f"{1 + row % 28:02}.{1 + row % 12:02}.{1950 + row}",
    ),
    "seen": (
        lambda row: datetime(2024, 1, 1 + row % 28, row % 24, 30),
        "YYYY-MM-DD HH:MM",
        lambda row: f"2024-01-{1 + row % 28:02} {row % 24:02}:30",
    ),
    "at": (lambda row: time(row % 24, row), "HH:MM", lambda row: f"{row % 24:02}:{row:02}"),
    "stay": (lambda row: timedelta(hours=row, minutes=15), "[h]:mm", lambda row: f"{row}:15"),
    "smoker": (lambda row: row % 3 == 0, "General", lambda row: ("FALSE", "TRUE")[row % 3 == 0]),
    "ward": (lambda row: ("heart", "=kidney", "day")[row % 3], "@", lambda row: ("heart", "=kidney", "day")[row % 3]),
    "sick": (lambda row: ("ill", "well")[row * row % 5 > 1], "General", lambda row: ("ill", "well")[row * row % 5 > 1]),
}
"""name -> the value in a workbook, its format, and the text of a CSV file."""


def sheet_of(rows: Sequence[Row], book: Any, title: str) -> Any:
    sheet = book.create_sheet(title)
    for row in rows:
        sheet.append(row)
    return sheet


def saved(path: Path, **sheets: Sequence[Row]) -> Path:
    book = openpyxl.Workbook()
    book.remove(book.active)
    for title, rows in sheets.items():
        sheet_of(rows, book, title)
    book.save(path)
    return path


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """patients.csv and patients.xlsx, which has a title and notes, too."""
    folder = tmp_path_factory.mktemp("workbooks")
    lines = [",".join(text(row) for _, _, text in COLUMNS.values()) for row in range(ROWS)]
    (folder / "patients.csv").write_text("\n".join([",".join(COLUMNS), *lines]), "utf-8")
    book = openpyxl.Workbook()
    sheet = book.active
    sheet.title = "Patients"
    sheet.append(["Patients of the clinic"])
    sheet.merge_cells("A1:D1")
    sheet.append([])
    sheet.append([*COLUMNS])
    for row in range(ROWS):
        for place, (value, form, _) in enumerate(COLUMNS.values(), 1):
            cell = sheet.cell(row + 4, place, value(row))
            cell.number_format = form
            if isinstance(cell.value, str):
                cell.data_type = "s"
    sheet_of([["Sick means sick."]], book, "Notes")
    book.save(folder / "patients.xlsx")
    return folder


@pytest.mark.ci
@pytest.mark.parametrize("standardise", [False, True])
def test_a_workbook_gives_the_features_of_the_csv_file(standardise: bool, folder: Path) -> None:
    csv, xlsx = (OwnTable(path=f"patients{suffix}").load(folder).single() for suffix in (".csv", ".xlsx"))
    assert csv.schema is not None
    assert xlsx.schema is not None
    assert xlsx.schema.features == csv.schema.features
    assert torch.equal(xlsx.x, csv.x)
    assert torch.equal(xlsx.y, csv.y)
    assert [column.unit for column in xlsx.schema.columns] == [column.unit for column in csv.schema.columns]
    assert [column.decimals for column in xlsx.schema.columns] == [column.decimals for column in csv.schema.columns]
    assert any(not missing(remark, "sheet 'Patients'", "Notes left out") for remark in xlsx.remarks)


@pytest.mark.ci
def test_a_schema_is_drafted_and_obeyed_alike(folder: Path, tmp_path: Path) -> None:
    for suffix in (".csv", ".xlsx"):
        (tmp_path / f"schema{suffix}.toml").write_text(str(draft_schema(folder / f"patients{suffix}")), "utf-8")
    both = [
        OwnTable(path=f"patients{suffix}", schema=str(tmp_path / f"schema{drafted}.toml")).load(folder).x
        for suffix in (".csv", ".xlsx")
        for drafted in (".csv", ".xlsx")
    ]
    assert all(torch.equal(x, both[0]) for x in both)


def test_texts_are_read_from_a_workbook(tmp_path: Path) -> None:
    path = saved(tmp_path / "texts.xlsx", said=[["text", "kind"], ["a, b\nc", "x"], [], ["\u00e9t\u00e9", "y"]])
    assert read_columns(path, ["text", "kind"]) == [["a, b\nc", "\u00e9t\u00e9"], ["x", "y"]]


def test_a_row_may_lack_its_last_cells(tmp_path: Path) -> None:
    path = saved(tmp_path / "t.xlsx", t=[["a", "b", "c"], [1, 2, 3], [4], [5, 6], [7, 8, 9]])
    assert {name: [*cells] for name, cells in read_table(path).columns.items()} == {
        "a": ["1", "4", "5", "7"],
        "b": ["2", "", "6", "8"],
        "c": ["3", "", "", "9"],
    }


def test_a_sheet_is_selected_by_a_suffix_of_the_path(tmp_path: Path) -> None:
    table = [["age", "sick"], [40, "no"], [50, "yes"]]
    saved(tmp_path / "sites.xlsx", Basel=table, Chur=[*table, [60, "no"]])
    with pytest.raises(SettingError, match=r"Basel, Chur.*'sites.xlsx#Basel'"):
        read_table(tmp_path / "sites.xlsx")
    assert [*read_table(tmp_path / "sites.xlsx#chur").columns["age"]] == ["40", "50", "60"]
    with pytest.raises(SettingError, match=r"'Bern'.*Basel, Chur"):
        read_table(tmp_path / "sites.xlsx#Bern")


def test_error_cells_are_missing_values_and_formulas_use_their_stored_values(tmp_path: Path) -> None:
    path = saved(tmp_path / "t.xlsx", t=[["a", "b"], [1, "#N/A"], [2, "#REF!"], [3, 4]])
    assert [*read_table(path).columns["b"]] == ["", "", "4"]
    path = saved(tmp_path / "formulas.xlsx", t=[["a", "b"], [1, "=A2+1"], [2, 3]])
    with pytest.raises(SettingError, match=r"formula.*t!B2.*save"):
        read_table(path)
    with ZipFile(path) as old, ZipFile(tmp_path / "computed.xlsx", "w") as new:
        for name in old.namelist():
            new.writestr(name, old.read(name).replace(b"<v></v>", b"<v>2</v>").replace(b"<v />", b"<v>2</v>"))
    assert [*read_table(tmp_path / "computed.xlsx").columns["b"]] == ["2", "3"]


@pytest.mark.parametrize(
    ("name", "content", "words"),
    [
        ("old.xls", b"\xd0\xcf\x11\xe0\xa1\xb1", r"workbook of an old Excel.*save it as \.xlsx or CSV"),
        ("locked.xlsx", b"\xd0\xcf\x11\xe0\xa1\xb1", "without a password"),
        ("cut.xlsx", b"PK\x03\x04\x14", "not a readable Excel workbook"),
    ],
)
def test_an_invalid_workbook_is_refused(name: str, content: bytes, words: str, tmp_path: Path) -> None:
    (tmp_path / name).write_bytes(content)
    with pytest.raises(SettingError, match=words):
        read_table(tmp_path / name)


def test_other_spreadsheets_are_named(tmp_path: Path) -> None:
    with ZipFile(tmp_path / "t.ods", "w") as archive:
        archive.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
    with pytest.raises(SettingError, match=r"t.ods.*LibreOffice.*\.xlsx or CSV"):
        read_table(tmp_path / "t.ods")


def test_a_workbook_has_the_limit_of_other_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = saved(tmp_path / "t.xlsx", t=[["a", "b"], [1, 2], [2, 3]])
    monkeypatch.setattr(workbook, "MOST_BYTES", 1000)
    with pytest.raises(SettingError, match="which is all that is read"):
        read_table(path)


def test_the_missing_package_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = saved(tmp_path / "t.xlsx", t=[["a", "b"], [1, 2], [2, 3]])
    monkeypatch.setitem(sys.modules, "openpyxl", None)
    with pytest.raises(SettingError, match="pip install openpyxl"):
        read_table(path)


@pytest.mark.ci
def test_describe_reads_a_workbook(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["describe", str(folder / "patients.xlsx")]) == 0
    out, err = capsys.readouterr()
    assert 'zip = { type = "category", categories = ["01067", "01068", "01069"] }' in out
    assert "20 to 80" in err


THOUSANDS = [f"{40 + row % 31}.000" for row in range(ROWS)]


def write_columns(path: Path, columns: Mapping[str, Sequence[object]]) -> None:
    rows = [[*columns], *zip(*columns.values(), strict=True)]
    if path.suffix == ".csv":
        path.write_text("\n".join(";".join(map(str, row)) for row in rows), "utf-8")
    elif path.suffix == ".xlsx":
        saved(path, rows=rows)
    else:
        arrow = pytest.importorskip("pyarrow")
        pytest.importorskip("pyarrow.parquet").write_table(arrow.table(columns), path)


@pytest.mark.parametrize("suffix", [".csv", ".xlsx", ".parquet"])
@pytest.mark.parametrize(("weights", "pay"), [(["70", "7"], None), (["70,5", "71"], 40_000), (["70.5", "71"], 40)])
def test_other_text_columns_decide_the_decimal_mark(
    weights: list[str], pay: float | None, suffix: str, tmp_path: Path
) -> None:
    sick = ["ny"[row % 2] for row in range(ROWS)]
    write_columns(tmp_path / f"table{suffix}", {"pay": THOUSANDS, "weight": weights * (ROWS // 2), "sick": sick})
    source = OwnTable(path=f"table{suffix}")
    if pay is None:
        with pytest.raises(SettingError, match=r"'40.000', which is 40.000 or 40000; set decimal"):
            source.load(tmp_path)
    else:
        assert source.load(tmp_path).x[0, 0] == pay


@pytest.mark.parametrize("suffix", [".xlsx", ".parquet"])
def test_numeric_cells_do_not_decide_the_decimal_mark_of_text_cells(suffix: str, tmp_path: Path) -> None:
    sick = ["ny"[row % 2] for row in range(ROWS)]
    weights = [50.125 + row for row in range(ROWS)]
    write_columns(tmp_path / f"table{suffix}", {"pay": THOUSANDS, "weight": weights, "sick": sick})
    with pytest.raises(SettingError, match=r"'40.000', which is 40.000 or 40000; set decimal"):
        OwnTable(path=f"table{suffix}").load(tmp_path)
    x = OwnTable(path=f"table{suffix}", decimal=",").load(tmp_path).x
    assert x[0].tolist() == [40_000, 50.125]
