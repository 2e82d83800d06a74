"""Rows of a table come back from its features, and generators give rows with its columns."""

import csv
import json
import shutil
from io import StringIO
from pathlib import Path

import numpy as np
import pytest
import torch
from data_files import load, write
from hypothesis import given, settings
from hypothesis import strategies as st

import fedgen
from fedgen import Experiment, run
from fedgen.basics.column_summary import TITLES
from fedgen.errors import SettingError
from fedgen.files.delimited import as_csv
from fedgen.plugins.tables.cells import cells_of
from fedgen.plugins.tables.schema import Schema
from fedgen.server.cli import main
from fedgen.server.report.page import write_report
from fedgen.server.report.run_record import RunFolder
from fedgen.server.report.tables import column_rows
from fedgen.server.samples.draw import sample_into

pytestmark = pytest.mark.usefixtures("brief_features")

HEAD = "id,age,weight,city,smoker,admitted,seen,at,sick"
LINES = [
    f"P{each:04},{20 + each},{50 + each / 4:.2f},{('Ulm', '=1+1', 'Köln')[each % 3]},{('no', 'yes')[each % 2]}"
    f",2024-01-{each % 28 + 1:02},2024-02-{each % 28 + 1:02} 0{each % 9}:30:00,1{each % 9}:15"
    f",{('no', 'yes')[each // 30]}"
    for each in range(60)
]


@pytest.mark.parametrize("standardise", [False, True])
def test_every_cell_round_trips(standardise: bool, tmp_path: Path) -> None:
    write(tmp_path, "table.csv", [HEAD, *LINES])
    dataset = load(tmp_path, "table", label="sick", test=0.2)
    dataset = dataset.standardised() if standardise else dataset
    x = dataset.x if dataset.scaling is None else dataset.scaling.restored(dataset.x)
    assert dataset.schema is not None
    assert dataset.places is not None
    table = cells_of(dataset.schema, x.numpy(), dataset.y.numpy())
    assert [*table] == HEAD.split(",")[1:]
    rows = [",".join(map(str, row)) for row in zip(*(cells.tolist() for cells in table.values()), strict=True)]
    lines = [LINES[place].replace(".00,", ".0,").replace(".50,", ".5,") for place in dataset.places.numbers]
    wanted = [line.partition(",")[2] for line in lines]
    assert rows == wanted


@pytest.mark.ci
def test_a_schema_round_trips_through_its_record(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", [HEAD, *LINES])
    schema = load(tmp_path, "table", label="sick").schema
    assert schema is not None
    assert Schema.of(json.loads(json.dumps(schema.record()))) == schema


def test_no_sample_is_outside_the_range_of_the_table(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", [HEAD, *LINES])
    schema = load(tmp_path, "table", label="sick").schema
    assert schema is not None
    far = np.full((1, len(schema.features)), 1e6, np.float32)
    table = cells_of(schema, far, np.array([1]))
    wanted = {"age": 79, "weight": 64.75, "admitted": "2024-01-28", "sick": "yes"}
    assert {name: table[name][0] for name in wanted} == wanted


@pytest.mark.ci
@given(st.lists(st.text(st.characters(codec="utf-8", exclude_characters="\r"), min_size=1), min_size=1, max_size=4))
@settings(max_examples=100)
def test_no_text_is_a_formula(cells: list[str]) -> None:
    (read,) = list(csv.reader(StringIO(as_csv(cells, []), newline="")))
    for cell, shown in zip(cells, read, strict=True):
        assert shown in (cell, f"'{cell}")
        assert len(shown) == 1 or not shown.startswith(("=", "@", "\t"))


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("table")
    write(folder, "table.csv", [HEAD, *LINES])
    experiment = Experiment(
        data={
            "dataset": {"name": "table", "path": str(folder / "table.csv"), "label": "sick"},
            "clients": 2,
            "standardise": True,
        },
        model={"name": "gan", "networks": {"name": "mlp", "hidden": [8]}, "latent": 4, "output": "linear"},
        training={"method": "servergen", "steps": 1, "batch_size": 8},
        federation={"rounds": 1},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    assert run(experiment, folder / "run").state == "completed"
    return folder / "run"


@pytest.mark.release
def test_generators_of_tables_give_tables(trained: Path, tmp_path: Path) -> None:
    assert main(["sample", str(trained), "--n", "7", "--label", "yes", "--out", str(tmp_path / "rows.csv")]) == 0
    head, *rows = csv.reader((tmp_path / "rows.csv").read_text("utf-8").splitlines())
    assert head == HEAD.split(",")[1:]
    assert len(rows) == 7
    assert {row[-1] for row in rows} == {"yes"}
    assert all(20 <= int(row[0]) <= 79 and row[2] in ("Ulm", "'=1+1", "Köln") for row in rows)
    with pytest.raises(SettingError, match=r"are not images .* rows\.csv"):
        sample_into(str(trained), tmp_path / "rows.png", 7, None, 0, False)
    fedgen.export(trained, tmp_path / "exported")
    loaded = fedgen.load_generator(tmp_path / "exported")
    samples = loaded.sample(7, "yes")
    assert [[*map(str, cells)] for cells in loaded.table(samples).values()] == [
        [cell.removeprefix("'") for cell in column] for column in zip(*rows, strict=True)
    ]


@pytest.mark.ci
def test_the_report_lists_the_columns(trained: Path, tmp_path: Path) -> None:
    rows = column_rows(RunFolder.read(trained))
    assert rows[0] == TITLES
    by_name = {name: " ".join(cells) for name, *cells in rows[1:]}
    cities = "=1+1 33 %, Köln 33 %, Ulm 33 %"
    assert "identifier" in by_name["id"]
    assert "0 to 100" in by_name["age"]
    assert cities in by_name["city"]
    assert "label" in by_name["sick"]
    shutil.copytree(trained, tmp_path / "run")
    assert f">{cities}<" in write_report(tmp_path / "run").read_text("utf-8")
    (tmp_path / "run" / "columns.json").write_text('{"columns": [1, {"name": ["<b>"], "role": "feature", "low": "x"}]}')
    assert "[&#39;&lt;b&gt;&#39;]" in write_report(tmp_path / "run").read_text("utf-8")


@pytest.mark.ci
def test_generators_of_other_data_have_no_columns(trained: Path, tmp_path: Path) -> None:
    fedgen.export(trained, tmp_path / "exported")
    card = json.loads((tmp_path / "exported" / "card.json").read_text())
    (tmp_path / "exported" / "card.json").write_text(json.dumps({**card, "table": None}))
    with pytest.raises(SettingError, match="learned from no table"):
        fedgen.load_generator(tmp_path / "exported").frame(2)
    assert torch.tensor(card["label_law"]).sum() == pytest.approx(1)
