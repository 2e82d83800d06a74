"""What becomes of the columns of a table: features, identifiers, dates, digits, and the record of them."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from data_files import load, write
from messages import missing
from sklearn.preprocessing import StandardScaler

from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.federation.samples import load_dataset
from fedgen.files.parquet import read_parquet
from fedgen.server.run.result import Result
from fedgen.server.store.logs import read_lines
from fedgen.settings.experiment import Experiment

SECONDS = 1_700_000_000 + 60 * np.arange(40)


def column(name: str, cells: Any, folder: Path, **parameters: Any) -> Any:
    """The schema of a table with that column beside an age and the label."""
    write(
        folder,
        "table.csv",
        [f"{name},age,sick", *(f"{cell},{place * 7 % 50},{place % 2}" for place, cell in enumerate(cells))],
    )
    return load(folder, "table", **parameters).schema


@pytest.mark.parametrize(
    ("name", "cells"),
    [
        ("patient_id", range(900, 960)),
        ("PassengerId", range(1, 61)),
        ("ID", [f"P{each:04}" for each in range(60)]),
        ("case number", range(60)),
        ("Unnamed: 0", range(60)),
        ("id_visit", [each // 3 * 17 for each in range(120)]),
    ],
)
def test_identifiers_are_left_out_and_named(name: str, cells: Any, tmp_path: Path) -> None:
    schema = column(name, cells, tmp_path)
    assert schema.features == ("age",)
    assert f"left out: {name} (an identifier)" in schema.sentence
    assert column(name, cells, tmp_path, categorical=[name], keep=[name]).features[0].startswith(f"{name} = ")


@pytest.mark.parametrize(
    ("name", "cells"),
    [
        ("income", range(1000, 1060)),
        ("atomic number", range(1, 61)),
        ("number_of_rooms", range(60)),
        ("body mass index", range(60)),
        ("year", range(1960, 2020)),
        ("grid", range(60)),
        ("id_score", [each / 8 for each in range(60)]),
    ],
)
def test_a_measurement_stays_a_feature(name: str, cells: Any, tmp_path: Path) -> None:
    assert column(name, cells, tmp_path).features == (name, "age")


def test_an_identifier_stays_where_the_user_says_so(tmp_path: Path) -> None:
    assert column("patient_id", range(60), tmp_path, keep=["patient_id"]).features == ("patient_id", "age")
    write(tmp_path, "table.csv", ["id,sick", *(f"{each},{each % 2}" for each in range(12))])
    schema = load(tmp_path, "table").schema
    assert schema is not None
    assert schema.features == ("id",), "there is nothing else to learn from"


def test_the_summary_names_rows_columns_and_dates(tmp_path: Path) -> None:
    rows = [f"{each},{each * 3 % 20 or ''},2025-01-{each % 3 + 1:02},{'ab'[each % 2]},{each % 2}" for each in range(60)]
    write(tmp_path, "table.csv", ["patient_id,age,admitted,ward,sick", *rows])
    schema = load(tmp_path, "table", missing="drop").schema
    assert schema is not None
    assert not missing(
        schema.sentence, "4 features of 3 columns", "3 rows", "patient_id (an identifier)", "years since 2000"
    )


@pytest.mark.ci
def test_the_run_folder_keeps_the_columns(
    tiny: Callable[..., Experiment], run_in: Callable[..., Result], tmp_path: Path
) -> None:
    """With them, and without fedgen, a row of the file becomes a sample."""
    rows = [f"{each},{each * 7 % 50},{'ab'[each * 5 % 3 % 2]},{each % 2}" for each in range(60)]
    write(tmp_path, "table.csv", ["id,age,ward,sick", *rows])
    data = {"dataset": {"name": "table", "path": "table.csv"}, "standardise": True, "clients": 5, "partition": "iid"}
    experiment = tiny(data=data, runtime={"backend": "serial", "data_dir": str(tmp_path)})
    folder = run_in(experiment).folder
    assert "2 columns; left out: id" in next(
        each["reason"] for each in read_lines(folder / "events.jsonl") if each["event"] == "data"
    )
    columns = {each["name"]: each for each in json.loads((folder / "columns.json").read_text())["columns"]}
    assert columns["sick"]["categories"] == ["0", "1"]
    assert columns["id"]["why"] == "an identifier"
    dataset = load_dataset(experiment).dataset
    age, ward = columns["age"], columns["ward"]
    own = dataset.x[:, age["features"]] * torch.tensor(age["deviation"]) + torch.tensor(age["mean"])
    asked = dataset.x[:, ward["features"]] * torch.tensor(ward["deviation"]) + torch.tensor(ward["mean"])
    found = {f"{round(float(a))},{ward['categories'][int(w.argmax())]}" for a, w in zip(own, asked, strict=True)}
    assert found <= {",".join(row.split(",")[1:3]) for row in rows}


def test_numbers_keep_their_digits_until_they_are_scaled(tmp_path: Path) -> None:
    """One minute is less than float32 can tell, 50 years after 1970."""
    y = np.arange(40) % 2
    write(tmp_path, "table.csv", ["seen,sick", *(f"{each},{label}" for each, label in zip(SECONDS, y, strict=True))])
    x = np.stack([SECONDS, SECONDS * 2.0], axis=1)
    np.savez(tmp_path / "features.npz", x_train=x, y_train=y, x_test=x, y_test=y)
    np.savez(tmp_path / "whole.npz", x_train=x.astype(np.int64), y_train=y, x_test=x, y_test=y)
    for name, path in (("table", "table.csv"), ("features", "features.npz"), ("features", "whole.npz")):
        raw = load(tmp_path, name, path=path)
        data = raw.standardised()
        scaler = StandardScaler().fit(raw.x.double().numpy())
        assert len(set(raw.x[:, 0].tolist())) == len(raw.x)
        assert data.x.dtype == torch.float32
        np.testing.assert_allclose(data.x, scaler.transform(raw.x.numpy()), atol=1e-5)
        assert data.scaling is not None
        np.testing.assert_allclose(data.scaling.restored(data.x), raw.x, atol=1)


@pytest.mark.ci
def test_lost_digits_are_reported(tiny: Callable[..., Experiment], tmp_path: Path) -> None:
    write(
        tmp_path,
        "table.csv",
        ["seen,age,sick", *(f"{each},{each % 7},{place % 2}" for place, each in enumerate(SECONDS))],
    )
    data = {"dataset": {"name": "table", "path": "table.csv"}, "clients": 5, "partition": "iid"}
    runtime = {"backend": "serial", "data_dir": str(tmp_path)}
    unscaled = tiny(data=data | {"standardise": False}, runtime=runtime)
    [lost] = [note for note in notes(Federation(unscaled)) if "digits" in note]
    assert not missing(lost, "column 'seen'", "float32")
    assert not [
        note for note in notes(Federation(tiny(data=data | {"standardise": True}, runtime=runtime))) if "digits" in note
    ]


def test_targets_that_lose_digits_are_reported(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", ["age,seen", *(f"{place % 9},{each}" for place, each in enumerate(SECONDS))])
    [remark] = load(tmp_path, "table", kind="numbers").remarks
    assert "numbers to predict have more digits" in remark


def test_a_minus_sign_of_any_program_makes_a_number(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", ["celsius,ice", *(f"\u2212{each % 9 + 1},{each % 2}" for each in range(30))])
    assert load(tmp_path, "table").x.max() == -1


def test_ordinary_numbers_stay_as_they_were(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", ["a,b,sick", *(f"{36.6 + each / 10},{2000 + each},{each % 2}" for each in range(30))])
    assert load(tmp_path, "table").x.dtype == torch.float32


def test_columns_that_pandas_hides_are_left_out(tmp_path: Path) -> None:
    """Written by pandas, or with what it writes where it is not installed."""
    arrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    kept = [each for each in range(60) if each % 3]
    columns = {"age": [each * 7 % 50 for each in kept], "sick": [each % 2 for each in kept], "__index_level_0__": kept}
    metadata = {"pandas": json.dumps({"index_columns": ["__index_level_0__"], "columns": [], "column_indexes": []})}
    parquet.write_table(arrow.table(columns).replace_schema_metadata(metadata), tmp_path / "table.parquet")
    data = load(tmp_path, "table", path="table.parquet")
    assert data.schema is not None
    assert (data.schema.features, data.classes) == (("age",), ("0", "1"))
    assert "__index_level_0__ (an index that pandas hides)" in data.schema.sentence
    asked = load(tmp_path, "table", path="table.parquet", label="sick", keep=["__index_level_0__"])
    assert asked.input_shape == (2,)


def test_a_last_column_with_a_unit_is_not_taken_for_dates(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", ["age,weight", *(f"{each},{each % 5} kg" for each in range(60))])
    assert [column.name for column in load(tmp_path, "table").schema.columns if column.role == "target"] == ["weight"]


@pytest.mark.parametrize("width", [16, 32, 64])
def test_numbers_of_few_digits_are_read_as_people_wrote_them(width: int, tmp_path: Path) -> None:
    arrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    cells = np.array([0.1, 2.5, 1234.0], f"float{width}")
    parquet.write_table(arrow.table({"dose": arrow.array(cells)}), tmp_path / "table.parquet")
    columns, *_ = read_parquet(tmp_path / "table.parquet")
    assert columns == {"dose": ["0.1", "2.5", "1234.0"]}
