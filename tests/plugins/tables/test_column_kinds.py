"""A kind of column is one file: it reads cells, makes features of them, and gives cells back."""

import csv
import json
import re
from collections.abc import Collection, Mapping
from pathlib import Path

import numpy as np
import pytest
from data_files import load, write

from fedgen import Experiment, run
from fedgen.errors import SettingError
from fedgen.files.table import CellTable
from fedgen.parameters import Array
from fedgen.plugins.tables import columns as kinds
from fedgen.plugins.tables.cells import cells_of
from fedgen.plugins.tables.column_kind import NotationKind, ReadingHints
from fedgen.plugins.tables.drafting.draft import draft_schema
from fedgen.plugins.tables.schema import Column
from fedgen.server.cli import main

pytestmark = pytest.mark.usefixtures("brief_features")

FORM = re.compile(r"(?:([0-9]+)h)?(?:([0-9]{1,2})(?:min)?)?")


class Duration(NotationKind):
    """1h30 and 45min, as minutes."""

    name = "duration"
    plural = "durations"

    def numbers(
        self, table: CellTable, name: str, cells: Collection[str], told: ReadingHints
    ) -> tuple[Mapping[str, float], str]:
        found = {cell: FORM.fullmatch(cell) for cell in cells if "h" in cell or "min" in cell}
        minutes = {cell: 60.0 * int(each[1] or 0) + int(each[2] or 0) for cell, each in found.items() if each}
        return (minutes, "minutes") if len(minutes) > 0.9 * len(cells) else ({}, "")

    def cells(self, column: Column, x: Array) -> Array:
        minutes = x[:, 0].round().astype(np.int64).tolist()
        return np.array([f"{each // 60}h{each % 60:02}" if each >= 60 else f"{each}min" for each in minutes], np.str_)


MINUTES = [15 + 7 * each % 200 for each in range(60)]
CELLS = [f"{each // 60}h{each % 60:02}" if each >= 60 else f"{each}min" for each in MINUTES]


@pytest.fixture
def table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with a table that has durations, which fedgen knows during this test."""
    monkeypatch.setattr(kinds, "KINDS", (Duration(), *kinds.KINDS))
    monkeypatch.setitem(kinds.NOTATION_PARSERS, Duration.name, Duration().numbers)
    rows = [f"{cell},{20 + place},{('no', 'yes')[place // 30]}" for place, cell in enumerate(CELLS)]
    write(tmp_path, "table.csv", ["stay,age,sick", *rows])
    return tmp_path


@pytest.mark.release
def test_a_new_kind_goes_from_the_file_to_generated_rows(table: Path) -> None:
    experiment = Experiment(
        data={"dataset": {"name": "table", "path": str(table / "table.csv")}, "clients": 2, "standardise": True},
        model={"name": "gan", "networks": {"name": "mlp", "hidden": [8]}, "latent": 4, "output": "linear"},
        training={"method": "servergen", "steps": 1, "batch_size": 8},
        federation={"rounds": 1},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    assert run(experiment, table / "run").state == "completed"
    stay, *_ = json.loads((table / "run" / "columns.json").read_text())["columns"]
    kept = {name: stay[name] for name in ("kind", "features", "unit", "decimals", "low", "high")}
    bounds = {"low": min(MINUTES), "high": max(MINUTES)}
    assert kept == {"kind": "duration", "features": [0], "unit": "minutes", "decimals": 0, **bounds}
    assert "stay is read as minutes" in (table / "run" / "events.jsonl").read_text()
    assert main(["sample", str(table / "run"), "--n", "9", "--out", str(table / "rows.csv")]) == 0
    _, *rows = csv.reader((table / "rows.csv").read_text("utf-8").splitlines())
    assert len(rows) == 9
    assert all(re.fullmatch("[1-3]h[0-5][0-9]|[1-5][0-9]min", stay) for stay, _, _ in rows)


def test_cells_of_a_new_kind_round_trip(table: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    dataset = load(table, "table")
    assert dataset.schema is not None
    assert dataset.places is not None
    features, target = dataset.x.numpy(), dataset.y.numpy()
    assert cells_of(dataset.schema, features, target)["stay"].tolist() == [CELLS[row] for row in dataset.places.numbers]
    monkeypatch.undo()
    with pytest.raises(SettingError, match=r"column 'stay'.*'duration'.*yes"):
        cells_of(dataset.schema, features, target)


@pytest.mark.ci
def test_a_schema_declares_a_new_kind(table: Path) -> None:
    write(table, "own.toml", str(draft_schema(table / "table.csv")))
    assert 'stay = { type = "duration", range = ["0min", "5h00"] }' in (table / "own.toml").read_text()
    made = load(table, "table", schema="own.toml")
    assert made.schema is not None
    assert made.places is not None
    back = cells_of(made.schema, made.x.numpy(), made.y.numpy())["stay"].tolist()
    assert back == [CELLS[row] for row in made.places.numbers]
    write(table, "own.toml", (table / "own.toml").read_text().replace("5h00", "2h00"))
    with pytest.raises(SettingError, match=r"line 18.*'stay'.*'2h07'.*0min to 2h00"):
        load(table, "table", schema="own.toml")


def test_a_cell_of_another_kind_is_named(table: Path) -> None:
    text = (table / "table.csv").read_text()
    (table / "table.csv").write_text(text.replace(f"\n{CELLS[4]},", "\nlong,"))
    with pytest.raises(SettingError, match=r"line 6.*'stay'.*'long'.*durations"):
        load(table, "table")
