"""Data that name their owners are split by owner, unless a partition is written."""

import json

import numpy as np
import pytest

from fedgen import Experiment, SettingError
from fedgen.federation import Federation

OWNERS = np.array(["east", "north", "west"])[np.arange(90) % 3]
LABELS = np.arange(90) // 3 % 2
VALUES = np.random.default_rng(0).normal(size=90)


def write_table(folder, column):
    rows = [f"{value:.3f},{owner},{label}" for value, owner, label in zip(VALUES, OWNERS, LABELS, strict=True)]
    (folder / "rows.csv").write_text("\n".join([f"pulse,{column},ill", *rows]))
    return {"name": "table", "path": str(folder / "rows.csv")}


def write_arrays(folder):
    np.savez(folder / "rows.npz", x_train=VALUES[:, None].astype(np.float32), y_train=LABELS, client_train=OWNERS)
    return {"name": "features", "path": str(folder / "rows.npz")}


def write_texts(folder):
    pairs = enumerate(zip(OWNERS, LABELS.tolist(), strict=True))
    records = [{"text": f"note {number} of {label}", "label": label, "ward": owner} for number, (owner, label) in pairs]
    (folder / "notes.jsonl").write_text("\n".join(map(json.dumps, records)))
    return {"name": "text", "train": str(folder / "notes.jsonl"), "client": "ward"}


@pytest.fixture(params=["named column", "column client", "client_train", "texts"])
def dataset(request, tmp_path):
    if "column" in request.param:
        is_named = request.param == "named column"
        return write_table(tmp_path, "ward") | {"client": "ward"} if is_named else write_table(tmp_path, "client")
    return write_texts(tmp_path) if request.param == "texts" else write_arrays(tmp_path)


@pytest.mark.parametrize(
    ("written", "clients", "partition"),
    [
        ({}, 3, "natural"),
        ({"clients": 3}, 3, "natural"),
        ({"partition": "iid"}, 3, "iid"),
        ({"clients": 1}, 1, "dirichlet"),
    ],
)
def test_owners_are_the_default_clients(dataset, written, clients, partition):
    data = Experiment(data={"dataset": dataset, **written}).data
    assert (data.clients, data.partition.name) == (clients, partition)


def test_another_number_of_clients_is_refused_and_names_the_partition(tmp_path):
    experiment = Experiment(data={"dataset": write_table(tmp_path, "client"), "clients": 5})
    with pytest.raises(SettingError, match=r"set data.clients = 3, or name another data.partition"):
        Federation(experiment)


def test_the_owners_of_a_regression_are_counted(tmp_path):
    table = write_table(tmp_path, "client") | {"label": "pulse"}
    data = Experiment(data={"dataset": table}, model={"loss": "mean_squared_error"}).data
    assert (data.clients, data.partition.name) == (3, "natural")


def test_an_ignored_column_names_no_owners(tmp_path):
    data = Experiment(data={"dataset": write_table(tmp_path, "client") | {"ignore": ["client"]}}).data
    assert (data.clients, data.partition.name) == (100, "dirichlet")


def test_owners_are_counted_again_when_the_file_changes(tmp_path):
    table = write_table(tmp_path, "client")
    assert Experiment(data={"dataset": table}).data.clients == 3
    path = tmp_path / "rows.csv"
    path.write_text(path.read_text().replace("west", "east"))
    assert Experiment(data={"dataset": table}).data.clients == 2
