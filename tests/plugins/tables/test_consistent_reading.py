"""One table gives the same features and predictions in whatever way fedgen gets it."""

import csv
import math
import sys
from collections.abc import Callable, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from importlib import import_module
from io import StringIO
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from table_runs import exported, trained_on

from fedgen.data.preparation import read_labelled
from fedgen.plugins.tables.drafting.draft import draft_schema
from fedgen.plugins.tables.schema import Missing
from fedgen.plugins.tables.table_source import OwnTable
from fedgen.server.exports.standalone import load
from fedgen.server.run.trained.trained_model import TrainedModel

ROWS = 40

Cell = Callable[[int], str]

COLUMNS: Mapping[str, Mapping[str, Cell]] = {
    "plain numbers": {"age": lambda row: str(20 + row), "weight": lambda row: f"{50 + row * row % 31 / 4:.2f}"},
    "dates of one form": {
        "born": lambda row: f"{1 + row % 28:02}.{1 + row % 12:02}.{1950 + row}",
        "seen": lambda row: f"2024-{1 + row % 12:02}-{1 + row % 28:02}",
    },
    "dates with short years": {"born": lambda row: f"{1 + row % 28:02}.{1 + row % 12:02}.{(60 + row) % 100:02}"},
    "dates by month and day": {"admitted": lambda row: f"{1 + row % 12:02}/{1 + row % 28:02}/2024"},
    "dates with times": {"seen at": lambda row: f"2024-03-{1 + row % 28:02} {row % 24:02}:{row % 60:02}"},
    "dates in words": {"visit": lambda row: f"{1 + row % 28} {('May', 'Oct')[row % 2]} 2023"},
    "decimal commas": {
        "dose": lambda row: f"{row / 8:.2f}".replace(".", ","),
        "price": lambda row: f"{1 + row * row % 17}.{100 + row},{row % 10}0",
    },
    "units": {
        "height": lambda row: f"{150 + row} cm",
        "share": lambda row: f"{row * row % 37} %",
        "cost": lambda row: f"CHF {row * 7 % 41}",
    },
    "thousands": {"income": lambda row: f"{1 + row},{100 + row}", "tax": lambda row: f"{row * row % 23 / 4}"},
    "answers": {
        "smoker": lambda row: ("yes", "no")[row // 2 % 2],
        "raucht": lambda row: ("Ja", "nein")[row % 3 == 0],
        "fumeur": lambda row: ("oui", "non")[row % 5 == 0],
    },
    "categories with numbers": {
        "ward": lambda row: ("Ward 1", "Ward 2", "3b")[row % 3],
        "plz": lambda row: ("01067", "80331")[row // 3 % 2],
        "unit": lambda row: ("1E1", "1E2")[row % 7 > 3],
    },
    "times": {"at": lambda row: f"{row % 24:02}:{row % 60:02}", "from": lambda row: f"{row % 24:02}:00:{row % 60:02}"},
    "time spans": {"stay": lambda row: f"{row}:{row % 60:02}"},
    "identifiers": {"patient_id": lambda row: f"P{row:04}", "age": lambda row: str(20 + row)},
    "accents": {"city": lambda row: ("Zu\u0308rich", "Z\u00fcrich", "Gen\u00e8ve")[row % 3]},
    "bounds": {"crp": lambda row: "<5" if row % 9 == 0 else str(5 + row)},
    "numbers below 0": {"balance": lambda row: f"{row}.50-" if row % 3 else f"{row}.25"},
}


class Frame:
    """Like one of pandas, which has numbers, and NaN where one is missing."""

    def __init__(self, rows: Sequence[Mapping[str, str]]) -> None:
        self._cells = {name: [self._value(row[name]) for row in rows] for name in rows[0]}
        self.columns = [*self._cells]
        self.index = range(len(rows))

    def __getitem__(self, name: str) -> list[object]:
        return self._cells[name]

    def to_dict(self) -> dict[str, list[object]]:
        return self._cells

    @staticmethod
    def _value(cell: str) -> object:
        if not cell or cell[0] == "0" or "E" in cell:
            return cell or float("nan")
        try:
            return float(cell)
        except ValueError:
            return cell


def text_of(columns: Mapping[str, Cell], gaps: bool) -> str:
    lines = [[*columns, "sick"]]
    for row in range(ROWS):
        cells = [cell(row) for cell in columns.values()]
        lines.append(["" if gaps and (row + place) % 7 == 5 else cell for place, cell in enumerate(cells)])
        lines[-1].append(("ill", "well")[row * row % 5 > 1])
    text = StringIO()
    csv.writer(text, delimiter=";").writerows(lines)
    return text.getvalue()


@pytest.mark.ci
@pytest.mark.release(unless=["time spans-True", "identifiers-True", "accents-True"])
@pytest.mark.filterwarnings("ignore:column 'crp' has '<5'")
@pytest.mark.parametrize("gaps", [False, True])
@pytest.mark.parametrize("name", COLUMNS)
def test_all_entry_points_parse_a_table_identically(
    name: str, gaps: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "table.csv"
    path.write_text(text_of(COLUMNS[name], gaps), "utf-8")
    missing: Missing = "mark" if gaps else "refuse"
    data = OwnTable(path=str(path), missing=missing).load(tmp_path).single()
    trained = trained_on(path, missing)
    module, preparation = trained.module, trained.preparation
    expected = trained.predict(path)

    def check(probabilities: Any, rows: slice = slice(None)) -> None:
        np.testing.assert_allclose(probabilities, expected.probabilities[rows], atol=1e-5)

    assert data.places is not None
    check(module(data.x).softmax(1).detach().numpy(), data.places.numbers)
    check(
        module(read_labelled(preparation, path, tmp_path, data.schema).x).softmax(1).detach().numpy()
    )  # of a participant
    rows = [*csv.DictReader(path.read_text("utf-8").splitlines(), delimiter=";")]
    check(trained.predict(rows).probabilities)
    check(trained.predict(Frame(rows)).probabilities)
    check(np.concatenate([trained.predict(row).probabilities for row in rows]))

    folder = exported(trained)
    alone = load(folder)
    for samples in (rows, Frame(rows)):
        check([[*each["probabilities"].values()] for each in alone.predict(samples)])
    check([[*alone.predict(row)[0]["probabilities"].values()] for row in rows])
    monkeypatch.setitem(sys.modules, "pandas", SimpleNamespace(DataFrame=lambda lines, index: lines))
    by_mlflow = import_module("fedgen.server.exports.standalone")._load_pyfunc(str(folder)).predict(Frame(rows))
    check([[line["probability ill"], line["probability well"]] for line in by_mlflow])

    if not gaps:  # a schema fills them without a look at the data
        (tmp_path / "schema.toml").write_text(str(draft_schema(path)), "utf-8")
        declared = OwnTable(path=str(path), schema="schema.toml").load(tmp_path).single()
        assert declared.schema is not None
        assert data.schema is not None
        assert declared.schema.features == data.schema.features
        assert torch.equal(declared.x, data.x)


@pytest.mark.parametrize("codes", [("01067", "80331"), ("1E1", "2E3"), ("038.9", "401.9")])
def test_codes_that_a_frame_holds_as_numbers_are_recognised(codes: tuple[str, str], tmp_path: Path) -> None:
    """As pandas reads the file; texts stay what they are."""
    path = tmp_path / "table.csv"
    path.write_text(text_of({"dx": lambda row: codes[row % 2]}, gaps=False), "utf-8")
    trained = trained_on(path)
    expected = trained.predict({"dx": codes}).probabilities
    numbers = {"dx": [*map(float, codes)]}
    np.testing.assert_allclose(trained.predict(numbers).probabilities, expected)
    alone = load(exported(trained)).predict(numbers)
    np.testing.assert_allclose([[*each["probabilities"].values()] for each in alone], expected, atol=1e-5)
    with pytest.raises(ValueError, match="no such category"):
        trained.predict({"dx": str(int(float(codes[0])))})


class RowOfFrame:
    """Like a row of a frame of pandas."""

    def __init__(self, row: Mapping[str, object]) -> None:
        self._row = row

    def to_dict(self) -> Mapping[str, object]:
        return self._row


ROW: Mapping[str, object] = {"age": 40, "born": date(1984, 3, 1), "at": time(13, 30), "smoker": True, "ward": 2}


@pytest.mark.parametrize(
    ("cell", "alike"),
    [
        ({"age": np.float32(40)}, {}),
        ({"age": torch.tensor(40)}, {}),
        ({"age": Decimal("40.0")}, {}),
        ({"age": "40 years"}, {}),
        ({"ward": 2.0}, {}),
        ({"smoker": 1}, {}),
        ({"smoker": np.True_}, {}),
        ({"smoker": "YES"}, {}),
        ({"born": datetime(1984, 3, 1)}, {}),
        ({"born": np.datetime64("1984-03-01T00:00:00")}, {}),
        ({"born": "1.3.1984"}, {}),
        ({"at": "1:30 PM"}, {}),
        ({"at": timedelta(hours=13, minutes=30)}, {}),
        ({"age": math.inf}, "'age' has 'inf'; expected a number"),
        ({"age": 1e39}, "'age' has '1e[+]39'; expected a number"),
        ({"age": None}, "'age' has no value"),
        ({"ward": math.nan}, "'ward' has no value"),
        ({"ward": 4}, "'ward' has '4'; training had no such category"),
        ({"smoker": 2}, "'smoker' has '2'; training had no such category"),
        ({"at": "25:00"}, "'at' has '25:00'; expected a date or time"),
    ],
)
def test_python_values_are_read_like_cells(
    cell: Mapping[str, object], alike: Mapping[str, object] | str, people: TrainedModel
) -> None:
    alone = load(people.folder / "model")
    row = {**ROW, **cell}
    if isinstance(alike, str):
        for predict in (people.predict, alone.predict):
            with pytest.raises(ValueError, match=alike):
                predict(row)
        return
    expected = people.predict(ROW).probabilities
    for form in (row, [row], RowOfFrame(row)):
        np.testing.assert_allclose(people.predict(form).probabilities, expected, atol=1e-5)
        found = [[*each["probabilities"].values()] for each in alone.predict(form)]
        np.testing.assert_allclose(found, expected, atol=1e-5)


@pytest.fixture(scope="module")
def people(tmp_path_factory: pytest.TempPathFactory) -> TrainedModel:
    path = tmp_path_factory.mktemp("people") / "people.csv"
    lines = [
        f"{20 + row},{1 + row % 28:02}.{1 + row % 12:02}.{1950 + row},{row % 24:02}:{row % 60:02},"
        f"{('yes', 'no')[row // 2 % 2]},{1 + row % 3},{('ill', 'well')[row * row % 5 > 1]}"
        for row in range(ROWS)
    ]
    path.write_text("\n".join(["age,born,at,smoker,ward,sick", *lines]))
    trained = trained_on(path, categorical=("ward",))
    exported(trained)
    return trained
