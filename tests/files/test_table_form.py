"""Predictions and synthetic rows can be saved in the form of the table that was read."""

import csv
from datetime import datetime, timedelta
from pathlib import Path

import numpy as np
import pytest

import fedgen
from fedgen import Experiment, run
from fedgen.basics.table_file_format import FileForm
from fedgen.files.table_file import TableFile, lines_of
from fedgen.plugins.tables.table_source import OwnTable
from fedgen.server.cli import main

pytestmark = pytest.mark.usefixtures("brief_features")

HEAD = "Gewicht;geboren;Kosten;Anteil;Aufenthalt;raucht;Station;krank"
LINES = [
    f"{50 + row},5 kg;{1 + row % 28:02}.{1 + row % 12:02}.{1950 + row};CHF {row * row % 41},50;{row * 7 % 37}%;"
    f"{row}:15;{('ja', 'nein')[row // 2 % 2]};{('Köln', '=1+1', 'Ulm')[row % 3]};{('ja', 'nein')[row * row % 5 > 1]}"
    for row in range(40)
]


@pytest.fixture(scope="module")
def german(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with a table as a German Excel saves it, and the run of a generator that has learned from it."""
    folder = tmp_path_factory.mktemp("german")
    (folder / "table.csv").write_text("\n".join([HEAD, *LINES]), "cp1252")
    dataset = {"name": "table", "path": str(folder / "table.csv"), "encoding": "cp1252"}
    experiment = Experiment(
        data={"dataset": dataset, "clients": 2, "standardise": True},
        model={"name": "gan", "networks": {"name": "mlp", "hidden": [8]}, "latent": 4, "output": "linear"},
        training={"method": "servergen", "steps": 1, "batch_size": 8},
        federation={"rounds": 1},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    assert run(experiment, folder / "run").state == "completed"
    fedgen.export(folder / "run", folder / "exported")
    return folder


def sampled(source: Path, out: Path, *options: str) -> Path:
    assert main(["sample", str(source), "--n", "30", "--out", str(out), *options]) == 0
    return out


@pytest.mark.ci
@pytest.mark.parametrize("source", ["run", "exported"])
def test_synthetic_rows_look_like_the_table(source: str, german: Path, tmp_path: Path) -> None:
    raw = sampled(german / source, tmp_path / "rows.csv", "--format", "table").read_bytes()
    assert raw.startswith(b"\xef\xbb\xbf")
    head, *lines = raw.decode("utf-8-sig").splitlines()
    assert head == HEAD
    weight, born, cost, share, stay, smokes, ward, sick = lines[0].split(";")
    assert (weight[2:3], weight[4:]) == (",", " kg")
    assert datetime.strptime(born, "%d.%m.%Y").year > 1949
    assert cost.startswith("CHF ")
    assert share.endswith("%")
    assert ":" in stay
    assert {smokes, sick} <= {"ja", "nein"}
    assert ward in ("Köln", "'=1+1", "Ulm")


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("suffix", [".csv", ".xlsx"])
@pytest.mark.parametrize("form", ["plain", "table"])
def test_rows_are_read_again_as_they_were_drawn(form: str, suffix: str, german: Path, tmp_path: Path) -> None:
    if suffix == ".xlsx":
        pytest.importorskip("openpyxl")
    plain = sampled(german / "run", tmp_path / "plain.csv")
    other = sampled(german / "run", tmp_path / f"other{suffix}", "--format", form)
    options = {"test": 0.2, "same": {"Station": {"'=1+1": "=1+1"}}}
    datasets = [OwnTable(path=str(path), **options).load(tmp_path) for path in (plain, other)]  # type: ignore[arg-type]
    np.testing.assert_allclose(datasets[0].x, datasets[1].x, rtol=1e-6)
    assert datasets[1].schema is not None
    units = {column.name: column.unit for column in datasets[1].schema.columns if column.kind == "number"}
    assert units.get("Gewicht") == ("kg" if form == "table" else "")


@pytest.mark.ci
def test_a_sheet_has_numbers_days_and_texts(german: Path, tmp_path: Path) -> None:
    openpyxl = pytest.importorskip("openpyxl")
    sheet = openpyxl.load_workbook(sampled(german / "run", tmp_path / "rows.xlsx", "--format", "table")).active
    assert [cell.value for cell in sheet[1]] == HEAD.split(";")
    weight, born, _, share, stay, *_ = sheet[2]
    assert isinstance(weight.value, float)
    assert (weight.number_format, share.number_format) == ('General" kg"', "0%")
    assert isinstance(born.value, datetime)
    assert born.number_format == "DD.MM.YYYY"
    assert isinstance(stay.value, timedelta)
    wards = [row[6] for row in sheet.iter_rows(min_row=2)]
    assert {cell.data_type for cell in wards} == {"s"}
    assert "=1+1" in {cell.value for cell in wards}


@pytest.mark.ci
def test_predictions_look_like_their_table(german: Path, tmp_path: Path) -> None:
    dataset = {"name": "table", "path": str(german / "table.csv"), "encoding": "cp1252"}
    data = {"dataset": dataset, "clients": 2, "standardise": True}
    experiment = Experiment(data=data, federation={"rounds": 1}, tracking={"report": False})
    result = run(experiment, tmp_path / "run")
    folder = str(result.folder)
    for form, name in (("plain", "plain.csv"), ("table", "table.csv")):
        options = ["--out", str(tmp_path / name), "--format", form, "--encoding", "cp1252"]
        assert main(["predict", folder, str(german / "table.csv"), *options]) == 0
    plain = [*csv.reader((tmp_path / "plain.csv").read_text("utf-8").splitlines())]
    table = [*csv.reader((tmp_path / "table.csv").read_text("utf-8-sig").splitlines(), delimiter=";")]
    assert (tmp_path / "table.csv").read_bytes().startswith(b"\xef\xbb\xbf")
    assert table[0] == plain[0]
    assert [[cell.replace(",", ".") for cell in row] for row in table] == plain
    assert any("," in cell for cell in table[1])
    result.predict(german / "table.csv", encoding="cp1252").write(tmp_path / "api.csv", format="table")
    assert (tmp_path / "api.csv").read_bytes() == (tmp_path / "table.csv").read_bytes()


def test_the_file_form_is_detected_from_the_file(tmp_path: Path) -> None:
    plain = "age,born,sick\n" + "".join(f"{20 + row},{1950 + row}-02-03,{'yn'[row % 2]}\n" for row in range(30))
    for name, text, expected in (
        ("plain.csv", plain, FileForm()),
        ("tabs.tsv", plain.replace(",", "\t"), FileForm("\t")),
        ("marked.csv", f"\ufeff{plain}", FileForm(marked=True)),
        ("semicolons.csv", plain.replace(",", ";"), FileForm(";", ",", marked=True)),
    ):
        (tmp_path / name).write_text(text, "utf-8")
        schema = OwnTable(path=name).load(tmp_path).schema
        assert schema is not None
        assert schema.form == expected, name


def test_numbers_below_0_are_no_formulas() -> None:
    form = FileForm(";", ",", cells={"balance": "# CHF"})
    assert lines_of({"balance": [-2.5], "rate": [-0.5], "said": ["-2+3"]}, False, form) == "-2,5 CHF;-0,5;'-2+3\n"


def test_a_failed_write_leaves_no_file(tmp_path: Path) -> None:
    pytest.importorskip("openpyxl")
    file = TableFile(tmp_path / "rows.xlsx")
    with pytest.raises(ValueError, match="shorter"), file:
        file.add({"a": [1, 2], "b": [1]})
    assert not [*tmp_path.iterdir()]
