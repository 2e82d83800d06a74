"""Numbers that are missing in tables: filled from the training rows, or marked, everywhere alike."""

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from data_files import load, write
from hypothesis import given, settings
from hypothesis import strategies as st

import fedgen
from fedgen import Experiment
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.plugins.tables.cells import cells_of
from fedgen.plugins.tables.schema import Column, Filling, impute_missing
from fedgen.server.exports.standalone import load as load_exported
from fedgen.server.report.run_record import RunFolder
from fedgen.server.report.tables import column_rows
from fedgen.server.run.start import run

HEAD = "age,weight,seen,smoker,ward,part,sick"
ROWS = [
    "20,70,2024-01-01,yes,A,train,n",
    "30,?,2024-01-03,no,B,train,y",
    "70,80,,yes,,train,n",
    ",90,2024-01-05,,A,train,y",
    "99,,2024-01-09,no,,test,n",
    ",60,,yes,B,test,y",
]
COLUMNS = """label = "sick"
test = "part"
[columns]
age = { type = "whole number", missing = "%s" }
weight = { type = "number", missing = "%s" }
seen = { type = "date", missing = "%s" }
smoker = { type = "yes/no", missing = "%s" }
ward = { type = "category", categories = ["A", "B"], missing = "category" }
sick = { type = "category", categories = ["n", "y"] }
"""


@pytest.mark.parametrize(("by", "age", "weight"), [("mean", 40, 80), ("median", 30, 80)])
@pytest.mark.parametrize("declared", [False, True])
def test_missing_values_are_imputed_from_training_rows_only(
    by: str, age: float, weight: float, declared: bool, tmp_path: Path
) -> None:
    write(tmp_path, "table.csv", [HEAD, *ROWS])
    write(tmp_path, "it.toml", COLUMNS % (by, by, by, by))
    data = load(tmp_path, "table", **({"schema": "it.toml"} if declared else {"missing": by, "test": "part"}))
    assert data.x[:, 0].tolist() == [20, 30, 70, age]
    assert data.x[:, 1].tolist() == [70, weight, 80, 90]
    assert data.test_x[:, :2].tolist() == [[99, weight], [age, 60]]
    assert data.x[2, 2] == pytest.approx(float(data.x[[0, 1, 3], 2].mean() if by == "mean" else data.x[1, 2]))
    assert data.x[3, 3] == pytest.approx(2 / 3 if by == "mean" else 1)
    assert data.schema is not None
    assert f"2 gaps of age filled with the {by}, {age}" in data.schema.sentence
    assert type(data.schema).of(json.loads(json.dumps(data.schema.record()))) == data.schema
    x = torch.cat([data.x, data.test_x])
    assert data.intake is not None
    cells = [[cell if cell != "?" else "" for cell in row.split(",")] for row in ROWS]
    taken = data.intake.take([dict(zip(HEAD.split(","), row, strict=True)) for row in cells], False, tmp_path)
    torch.testing.assert_close(torch.from_numpy(taken.x).to(x.dtype), x)


def test_marking_imputes_the_mean_and_adds_an_indicator(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", [HEAD, *ROWS])
    data = load(tmp_path, "table", missing="mark", test="part", ignore=["seen", "smoker", "ward"])
    assert data.x.tolist() == [[20, 0, 70, 0], [30, 0, 80, 1], [70, 0, 80, 0], [40, 1, 90, 0]]
    assert data.test_x.tolist() == [[99, 0, 80, 1], [40, 1, 60, 0]]
    assert data.schema is not None
    assert data.schema.features == ("age", "age is missing", "weight", "weight is missing")
    assert data.standardised().x[3, 0] == pytest.approx(0, abs=1e-6)
    cells = cells_of(data.schema, data.x.numpy(), data.y.numpy())
    np.testing.assert_array_equal(cells["age"], [20, 30, 70, np.nan])


def test_declared_marking_imputes_the_middle_of_the_range_or_the_mean(tmp_path: Path) -> None:
    """Of a range nothing is read off the data."""
    write(tmp_path, "table.csv", [HEAD, *ROWS])
    columns = (COLUMNS % ("mark", "mark", "drop", "drop")).replace('"number",', '"number", range = [0, 100],')
    write(tmp_path, "it.toml", columns)
    data = load(tmp_path, "table", schema="it.toml")
    assert data.x[:, :4].tolist() == [[20, 0, 70, 0], [30, 0, 50, 1]]
    assert data.schema is not None
    assert [column.name for column in data.schema.columns if column.filling] == ["age"]


def test_an_invalid_cell_of_a_new_row_is_not_a_missing_value(tmp_path: Path) -> None:
    """A row that is skipped for it has no prediction; one with a gap has."""
    write(tmp_path, "table.csv", [HEAD, *ROWS])
    intake = load(tmp_path, "table", missing="mean", test="part", ignore=["seen", "smoker", "ward"]).intake
    assert intake is not None
    taken = intake.take({"age": ["old", "", "30"], "weight": ["1", "", "3"]}, True, tmp_path)
    assert taken.blank.tolist() == [True, False, False]


def test_rows_without_a_label_are_left_out(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", [HEAD, *ROWS, "1,2,2024-01-01,yes,A,train,"])
    data = load(tmp_path, "table", missing="mean", test="part")
    assert (len(data.x), data.schema and data.schema.dropped) == (4, 1)


def test_a_column_without_any_training_value_is_an_error(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", ["a,b,part,y", "1,,train,n", "2,,train,y", "3,4,test,y"])
    with pytest.raises(SettingError, match=r"'b'.*any training row"):
        load(tmp_path, "table", missing="median", test="part", keep=["b"])


CELLS = st.none() | st.floats(-1e6, 1e6, width=32, allow_subnormal=False)


@pytest.mark.release
@given(st.lists(st.tuples(CELLS, st.booleans()), min_size=1), st.booleans())
@settings(max_examples=100)
def test_imputation_matches_numpy(rows: list[tuple[float | None, bool]], mean: bool) -> None:
    known = [value for value, training in rows if training and value is not None]
    x = np.array([[np.nan if value is None else value] for value, _ in rows])
    column = Column("a", "feature", width=1, filling=Filling("mean" if mean else "median"))
    training = np.array([training for _, training in rows])
    if not known:
        with pytest.raises(SettingError):
            impute_missing(x, [column], training, "it")
        return
    expected = (np.mean if mean else np.median)(known)
    found, (imputed_column,) = impute_missing(x, [column], training, "it")
    np.testing.assert_allclose(found[:, 0], [expected if value is None else value for value, _ in rows])
    assert imputed_column.filling is not None
    assert imputed_column.filling.cells == sum(value is None for value, _ in rows)


@pytest.mark.ci
def test_an_exported_model_imputes_alike(tiny: Callable[..., Any], tmp_path: Path) -> None:
    write(tmp_path, "table.csv", [HEAD, *(ROWS * 5)])
    dataset = {"name": "table", "path": str(tmp_path / "table.csv"), "missing": "mark", "test": "part"}
    data = {"dataset": dataset, "clients": 2, "partition": "iid", "standardise": True}
    result = run(tiny(data=data, federation={"cohort": 2}), tmp_path / "run")
    assert "missing values are imputed with the mean, 40" in str(column_rows(RunFolder(result.folder)))
    rows = [{"age": None, "weight": 70, "seen": "2024-01-02", "smoker": None, "ward": None}, {}]
    rows[1] = {**rows[0], "age": 33, "smoker": "no", "seen": ""}
    alone = load_exported(fedgen.export(result.folder, tmp_path / "exported")).predict(rows)
    chances = np.array([[*each["probabilities"].values()] for each in alone])
    np.testing.assert_allclose(chances, result.predict(rows).probabilities, atol=1e-5)


def test_a_target_epsilon_forbids_statistics_from_the_data(tmp_path: Path) -> None:
    """Also where nothing is missing yet: the mean would go out with the generator."""
    write(tmp_path, "table.csv", ["a,b,y", *(f"{each},{each % 7},{'ny'[each % 2]}" for each in range(40))])
    columns = 'a = { type = "whole number", missing = "mean" }\nb = { type = "whole number", missing = "mark" }\n'
    schema = write(
        tmp_path, "it.toml", f'label = "y"\n[columns]\n{columns}y = {{ type = "category", categories = ["n", "y"] }}'
    )
    dataset = {"name": "table", "path": str(tmp_path / "table.csv"), "schema": str(schema)}
    data = {"dataset": dataset, "clients": 2, "partition": "iid"}
    experiment = fedgen.Experiment(data=data, training={"method": {"name": "marginals", "epsilon": 1.0}})
    with pytest.raises(SettingError, match=r"'a'.*imputed"):
        run(experiment, tmp_path / "run")


@pytest.mark.ci
@pytest.mark.parametrize(
    ("promise", "named"),
    [
        ({"privacy": {"epsilon": 8.0}}, "privacy.epsilon: the schema of"),
        ({"privacy": {"epsilon": 8.0, "unit": "sample"}}, "privacy.epsilon: the schema of"),
        (
            {"training": {"wrappers": [{"name": "ggeur", "epsilon": 8.0, "clip": 6.0}]}},
            "training.wrappers 'ggeur': the schema of",
        ),
    ],
)
def test_a_target_epsilon_needs_declared_columns_for_every_method(
    promise: dict[str, Any], named: str, tmp_path: Path
) -> None:
    path = tmp_path / "people.csv"
    path.write_text("age,ill\n" + "".join(f"{20 + n % 60},{'yes' if n % 3 else 'no'}\n" for n in range(200)))
    schema = tmp_path / "people.schema.toml"
    for lines in (None, 'label = "ill"\n\n[columns]\nage = { type = "whole number" }\nill = { type = "yes/no" }\n'):
        dataset = {"name": "table", "path": str(path)}
        if lines is not None:
            schema.write_text(lines)
            dataset["schema"] = str(schema)
        model = {"name": "logistic"}
        data = {"dataset": dataset, "clients": 4, "partition": "iid", "standardise": True}
        experiment = fedgen.Experiment(data=data, model=model, federation={"rounds": 1}).replace(**promise)
        if lines is None:
            with pytest.raises(fedgen.SettingError, match=re.escape(named)) as caught:
                fedgen.run(experiment, tmp_path / "run")
            assert 'age = { type = "whole number"' in str(caught.value)
        else:
            assert fedgen.run(experiment, tmp_path / "run").state == "completed"


@pytest.mark.ci
def test_a_target_epsilon_forbids_scaling_by_all_samples(tmp_path: Path) -> None:
    experiment = fedgen.Experiment(data={"standardise": True}, privacy={"epsilon": 8.0})
    with pytest.raises(fedgen.SettingError, match=r"data\.standardise = false.*privacy\.epsilon"):
        fedgen.run(experiment, tmp_path / "run")


@pytest.mark.parametrize("method", ["marginals", "sgd"])
def test_a_row_generator_gets_missing_values_unimputed(method: str, tmp_path: Path) -> None:
    rows = [f"{'' if row % 3 == 0 else 20 + row},{row % 9},{'ab'[row % 7 % 2]}" for row in range(60)]
    (tmp_path / "table.csv").write_text("\n".join(["age,visits,label", *rows]) + "\n")
    experiment = Experiment.model_validate(
        {
            "data": {
                "dataset": {"name": "table", "path": "table.csv", "missing": "mean"},
                "clients": 2,
                "partition": "iid",
            },
            "training": {"method": {"name": method, **({"epsilon": "none"} if method == "marginals" else {})}},
            "runtime": {"data_dir": str(tmp_path)},
        }
    )
    assert Federation(experiment).dataset.x.shape[1] == (3 if method == "marginals" else 2)
