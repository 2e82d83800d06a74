"""Predictions for new rows of tables are those of plain torch with the same preprocessing, written out here."""

import csv
import importlib
import json
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from by_hand import linear, write
from hypothesis import given
from hypothesis import strategies as st
from messages import missing
from stored_runs import copied
from table_runs import exported, trained_on
from torch import Tensor

from fedgen.data.preparation import Preparation, read_labelled
from fedgen.errors import SettingError
from fedgen.federation.samples import load_dataset
from fedgen.files.toml_json import toml_key
from fedgen.plugins.tables.table_intake import TableInputReader
from fedgen.plugins.tables.table_source import OwnTable
from fedgen.server.cli import main
from fedgen.server.exports.standalone import load as load_alone
from fedgen.server.run.result import Result
from fedgen.server.run.resuming.run_record import Recorded
from fedgen.server.run.start import run
from fedgen.settings.experiment import Experiment

Tiny = Callable[..., Experiment]

HEAD = ["id", "age", "ward", "smoker", "seen", "cost"]


def patients(count: int = 60) -> list[list[str]]:
    """Rows with an identifier, a number, categories, answers, dates as in Germany, and a cost in euros."""
    rows = []
    for each in range(count):
        age = 20 + each * 7 % 60
        ward = ("", "heart", "kidney")[each % 3]
        smoker = ("no", "yes")[each // 3 % 2]
        seen = f"{1 + each % 28:02}.{1 + each % 12:02}.2024"
        rows.append([f"P{1000 + each}", str(age), ward, smoker, seen, f"{age * 2 + 10 * (smoker == 'yes')} €"])
    return rows


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("runs")


@pytest.fixture(scope="module")
def table(tiny: Tiny, folder: Path) -> Result:
    """Trained on who smokes."""
    path = write(folder / "patients.csv", [HEAD, *patients()])
    dataset = {"name": "table", "path": str(path), "label": "smoker", "missing": "category", "ignore": ["cost"]}
    return run(
        tiny(data={"dataset": dataset, "clients": 3, "standardise": True}, federation={"cohort": 3}), folder / "t"
    )


def prepared(rows: Sequence[Sequence[str]]) -> Tensor:
    """x[s, 5] of patients: age, ward (heart, kidney, none), years since 2000."""
    found = []
    for _, age, ward, _, seen, _ in rows:
        day, month, year = map(int, seen.split("."))
        days = (np.datetime64(f"{year}-{month:02}-{day:02}") - np.datetime64("2000-01-01")).astype(int)
        found.append([float(age), *(float(ward == each) for each in ("heart", "kidney", "")), days / 365.2425])
    return torch.tensor(found, dtype=torch.float32)


@pytest.mark.ci
def test_rows_of_a_table_get_the_predictions_of_plain_torch(table: Result, tmp_path: Path) -> None:
    """Mean and deviation are those of the training rows, which columns.json has for each feature."""
    columns = json.loads((table.folder / "columns.json").read_text())["columns"]
    mean, deviation = (
        torch.tensor([number for each in columns for number in each.get(key, [])]) for key in ("mean", "deviation")
    )
    rows = patients()[3:9]
    new = write(tmp_path / "new.csv", [[each for each in row if each != row[3]] for row in [HEAD, *rows]])
    found = table.predict(new)
    expected = linear(table.folder, (prepared(rows) - mean) / deviation).softmax(1)
    torch.testing.assert_close(torch.from_numpy(found.probabilities), expected)
    assert found.classes == ("no", "yes")
    assert found.labels.tolist() == [found.classes[place] for place in expected.argmax(1)]
    assert found.beside == {"row": range(1, 7), "id": [row[0] for row in rows]}


@pytest.mark.release
@given(st.permutations(range(len(HEAD))), st.integers(1, 8), st.sampled_from([",", ";", "\t"]))
def test_the_order_of_columns_and_the_other_rows_change_nothing(
    table: Result, folder: Path, order: list[int], count: int, separator: str
) -> None:
    rows = patients()[:count]
    each = write(folder / "shuffled.csv", [[row[place] for place in order] for row in [HEAD, *rows]], separator)
    found = table.predict(each)
    np.testing.assert_allclose(found.probabilities, table.predict(folder / "patients.csv").probabilities[:count], 1e-5)
    assert found.beside["smoker"] == [row[3] for row in rows], "labels that are known stand beside the predictions"
    in_memory = table.predict([dict(zip(HEAD, row, strict=True)) for row in rows])
    np.testing.assert_array_equal(found.probabilities, in_memory.probabilities)


ROW = st.tuples(
    st.floats(-1e6, 1e6, allow_subnormal=False),
    st.sampled_from(["a", "b", "c d"]),
    st.sampled_from(["ja", "nein"]),
    st.dates(),
)


@pytest.mark.ci
@given(st.lists(ROW, min_size=12, max_size=30))
def test_training_and_prediction_read_a_table_alike(rows: list[tuple[Any, ...]]) -> None:
    """Bit for bit, whatever the table holds."""
    import tempfile

    with tempfile.TemporaryDirectory() as folder:
        cells = [[*map(str, row), str(place % 2)] for place, row in enumerate(rows)]
        path = write(Path(folder) / "table.csv", [["number", "text", "answer", "day", "label"], *cells])
        try:
            data = OwnTable(path=str(path)).load(Path(folder)).single()
        except SettingError:  # nothing to learn from, such as a single value everywhere
            return
        preparation = Preparation.read(json.loads(json.dumps(Preparation.of(data).record())), "it")
        (taken,) = preparation.intake.read(path, False, Path(folder))
        assert data.places is not None
        assert torch.equal(preparation.ready(taken)[data.places.numbers], data.x)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"ward": "hart"}, r"new\.csv, line 3: column 'ward' has 'hart'; .* \(did you mean 'heart'\?"),
        ({"age": ""}, r"line 3: column 'age' has no value \(''\); fill it, or skip"),
        ({"age": "old"}, r"line 3: column 'age' has 'old'; expected a number"),
        ({"seen": "soon"}, r"line 3: column 'seen' has 'soon'; expected a date"),
    ],
)
def test_a_cell_value_unseen_in_training_is_reported_or_skipped(
    change: dict[str, str], said: str, table: Result, tmp_path: Path
) -> None:
    rows = [dict(zip(HEAD, row, strict=True)) for row in patients()[:3]]
    rows[1] |= change
    path = write(tmp_path / "new.csv", [HEAD, *([*row.values()] for row in rows)])
    with pytest.raises(SettingError, match=said):
        table.predict(path)
    found = table.predict(path, skip=True)
    assert [bool(label) for label in found.labels] == [True, False, True]
    assert np.isnan(found.probabilities).any(1).tolist() == [False, True, False]
    assert "1 of 3 samples have no prediction" in found.remarks[0]


MEASURES = ["age", "temperature", "grade", "seen", "balance"]


def measures(folder: Path) -> Path:
    rows = [
        [str(18 + row), f"{36 + row % 40 / 10}", str(1 + row % 5), f"2024-03-{1 + row % 28:02}", f"{row * 3.5}"]
        for row in range(60)
    ]
    return write(folder / "measures.csv", [[*MEASURES, "label"], *([*row, "ab"[int(row[0]) % 7 % 2]] for row in rows)])


@pytest.mark.ci
@pytest.mark.parametrize(
    ("column", "mark", "said"),
    [
        ("age", "999", True),
        ("age", "-1", True),
        ("age", "99", False),
        ("temperature", "99.9", True),
        ("grade", "9", True),
        ("grade", "6", False),
        ("seen", "9999-12-31", True),
        ("seen", "2026-01-01", False),
        ("balance", "-9", True),
    ],
)
def test_a_missing_value_code_is_missing_where_training_had_none(
    column: str, mark: str, said: bool, tmp_path: Path
) -> None:
    row = {**dict(zip(MEASURES, ["40", "36.6", "2", "2024-03-09", "7.5"], strict=True)), column: mark}
    new = write(tmp_path / "new.csv", [[*row], [*row.values()]])
    refusing, filling = (trained_on(measures(tmp_path), missing) for missing in ("refuse", "mean"))
    alone = load_alone(exported(filling))
    if not said:
        assert not refusing.predict(new).remarks
        return
    for data in (new, [row]):
        with pytest.raises(SettingError, match=f"column '{column}' has {mark}, far from all that the model learned"):
            refusing.predict(data)
        found = filling.predict(data)
        assert (
            f'where it is a value, train with same = {{ {column} = {{ {toml_key(mark)} = "{mark}"' in found.remarks[0]
        )
        np.testing.assert_array_equal(
            found.probabilities, filling.predict([{**row, column: ""}]).probabilities, "as without a value"
        )
    with pytest.warns(UserWarning, match=f"column '{column}' has {mark} in 1 row, far from"):
        alone.predict([row])


def test_a_column_in_another_unit_is_named(tmp_path: Path) -> None:
    trained = trained_on(measures(tmp_path))
    rows = [{**dict.fromkeys(MEASURES, "2"), "seen": "2024-03-09", "age": str(12 * age)} for age in range(20, 40)]
    assert not missing(trained.predict(rows).remarks[0], "'age'", "20 of 20", "0 to 100", "unit")


@pytest.mark.parametrize("further", [{}, {"temperature": "36.5"}, {"temperature": 36.5}])
def test_thousands_separators_are_parsed_in_prediction_as_in_training(
    further: dict[str, object], tmp_path: Path
) -> None:
    """A column may have another decimal mark than the others, which a single new row does not show."""
    rows = [[f"{1 + row % 2}.{100 + row}.000" if row % 9 else "55.000", f"{36 + row % 40 / 10}"] for row in range(60)]
    lines = [[*row, "ab"[place % 7 % 2]] for place, row in enumerate(rows)]
    trained = trained_on(write(tmp_path / "table.csv", [["income", "temperature", "label"], *lines], ";"))
    row = {"temperature": "37", **further, "income": "55.000"}
    new = write(tmp_path / "new.csv", [[*row], [*map(str, row.values())]], ";")
    expected = trained.predict([{**row, "income": 55_000}]).probabilities
    np.testing.assert_array_equal(trained.predict(new).probabilities, expected)
    np.testing.assert_array_equal(trained.predict([row]).probabilities, expected)
    alone = load_alone(exported(trained)).predict([row])[0]["probabilities"]
    np.testing.assert_allclose([*alone.values()], expected[0], atol=1e-6)


def test_labels_of_participants_are_read_as_those_of_training(tmp_path: Path) -> None:
    """Of numbers with thousands, and of classes that the experiment maps."""
    costs = [[str(20 + row), f"{1 + row % 7}.{100 + row},50 €"] for row in range(40)]
    path = write(tmp_path / "costs.csv", [["age", "cost"], *costs], ";")
    data = OwnTable(path=str(path), kind="numbers", label="cost").load(tmp_path).single()
    new = write(tmp_path / "new.csv", [["age", "cost"], ["30", "1.234 €"], ["31", "2.500 €"]], ";")
    assert read_labelled(Preparation.of(data), new, tmp_path).y.tolist() == [1234, 2500]
    sexes = [[str(20 + row), ("m", "f", "M")[row * row % 5 % 3]] for row in range(40)]
    path = write(tmp_path / "sexes.csv", [["age", "sex"], *sexes])
    data = OwnTable(path=str(path), same={"sex": {"M": "m"}}).load(tmp_path).single()
    new = write(tmp_path / "new.csv", [["age", "sex"], ["30", "M"], ["31", "f"]])
    assert read_labelled(Preparation.of(data), new, tmp_path).y.tolist() == [1, 0]


@pytest.mark.ci
def test_a_missing_column_is_named(table: Result, tmp_path: Path) -> None:
    with pytest.raises(SettingError, match=r"new\.csv.*column 'age'"):
        table.predict(write(tmp_path / "new.csv", [["agee", "ward", "seen"], ["1", "heart", "01.02.2024"]]))


@pytest.mark.ci
def test_numbers_are_in_the_unit_of_the_target(tiny: Tiny, folder: Path, tmp_path: Path) -> None:
    path = write(folder / "costs.csv", [HEAD, *patients()])
    dataset = {"name": "table", "path": str(path), "kind": "numbers", "label": "cost", "ignore": ["ward", "seen"]}
    model = {"loss": "mean_squared_error", "metrics": ["absolute_error"]}
    data = {"dataset": dataset, "clients": 3, "standardise": False, "standardise_targets": False}
    result = run(tiny(data=data, model=model, federation={"cohort": 3}), tmp_path / "run")
    rows = patients()[:4]
    found = result.predict(path)
    x = torch.tensor([[float(row[1]), float(row[3] == "yes")] for row in rows])
    torch.testing.assert_close(torch.from_numpy(found.values)[:4], linear(result.folder, x)[:, 0])
    assert [*found.table()] == ["row", "id", "cost", "prediction (€)"]
    assert found.classes == ()


@pytest.mark.ci
def test_the_command_writes_a_table(
    table: Result, folder: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """With the same cells on stdout and in files; texts that spreadsheets would compute stay texts."""
    rows = patients()[:3]
    rows[0][0] = "=1+1"
    new = write(tmp_path / "new.csv", [HEAD, *rows])
    assert main(["predict", str(table.folder), str(new)]) == 0
    shown = capsys.readouterr().out
    assert main(["predict", str(table.folder), str(new), "--out", str(tmp_path / "out.csv")]) == 0
    assert "3 predictions" in capsys.readouterr().out
    assert (tmp_path / "out.csv").read_text() == shown
    head, first, *_ = csv.reader(shown.splitlines())
    assert head == ["row", "id", "smoker", "prediction", "probability no", "probability yes"]
    assert first[:3] == ["1", "'=1+1", "no"]
    assert main(["predict", str(table.folder), str(new), "--out", str(tmp_path / "out.csv")]) == 2
    assert "exists already" in capsys.readouterr().err


@pytest.mark.ci
def test_a_run_of_an_earlier_version_predicts_while_its_data_are_there(
    table: Result, folder: Path, tmp_path: Path
) -> None:
    older = Path(shutil.copytree(table.folder, tmp_path / "older"))
    (older / "preparation.json").unlink()
    rows = [dict(zip(HEAD, row, strict=True)) for row in patients()[:3]]
    found = Result.open(older).predict(rows)
    np.testing.assert_array_equal(found.probabilities, table.predict(rows).probabilities)
    resolved = older / "resolved.toml"
    assert str(folder) in resolved.read_text()
    hidden = (folder / "patients.csv").rename(folder / "hidden.csv")
    try:
        with pytest.raises(SettingError, match=r"preparation\.json is missing"):
            Result.open(older).predict(rows)
        assert len(table.predict(rows)) == 3, "runs of today need no data"
    finally:
        hidden.rename(folder / "patients.csv")


@pytest.mark.ci
@pytest.mark.parametrize("name", ["c6ccffd/table", "c6ccffd/visits"])
def test_tables_of_stored_runs_are_read_as_they_were(name: str, tmp_path: Path) -> None:
    """Bit for bit, by the reading of their time."""
    recorded = Recorded.read(copied(name, tmp_path))
    data = load_dataset(recorded.experiment({})).dataset
    preparation = Preparation.of(data)
    assert isinstance(preparation.intake, TableInputReader)
    path = tmp_path / "data" / Path(recorded.experiment({}).data.dataset.params["path"]).name
    x = torch.cat([preparation.ready(taken) for taken in preparation.intake.read(path, False, tmp_path)])
    known = {tuple(row) for row in x.tolist()}
    assert {tuple(row) for row in [*data.x.tolist(), *data.test_x.tolist()]} <= known


@pytest.mark.ci
def test_an_export_predicts_after_an_equal_one_was_loaded_and_deleted(tmp_path: Path) -> None:
    first, second = exported(trained_on(measures(tmp_path), "mean")), tmp_path / "second"
    (first / "reading" / "unique.py").write_text("")  # no other test has loaded these files
    shutil.copytree(first, second)
    row = dict(zip(MEASURES, ["40", "36.6", "2", "2024-03-09", "7.5"], strict=True))
    expected = load_alone(first).predict([row])
    shutil.rmtree(first)
    importlib.invalidate_caches()
    assert load_alone(second).predict([row]) == expected
