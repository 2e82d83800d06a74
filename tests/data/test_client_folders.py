"""Images in one folder for each site are clients by default, and a note says if they are pooled instead."""

import json

import numpy as np
import pytest
from PIL import Image

import fedgen

SITES = ["east", "north", "west"]


def write_images(top, folders):
    generator = np.random.default_rng(0)
    for number, folder in enumerate(folders):
        for label in (number, number + 1):
            (top / folder / f"kind{label}").mkdir(parents=True)
            for index in range(8):
                pixels = generator.integers(0, 255, (4, 4), dtype="uint8")
                Image.fromarray(pixels).save(top / folder / f"kind{label}" / f"{index}.png")
    return top


def experiment_on(path, **data):
    return fedgen.Experiment(
        data={"dataset": {"name": "images", "path": str(path)}, **data},
        federation={"rounds": 1},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


@pytest.fixture(scope="module")
def scans(tmp_path_factory):
    return write_images(tmp_path_factory.mktemp("scans"), SITES)


@pytest.mark.parametrize("data", [{}, {"clients": 3}])
def test_each_folder_is_a_client(data, scans, tmp_path):
    folder = fedgen.run(experiment_on(scans, **data), tmp_path / "run", progress=False).folder
    partition = json.loads((folder / "partition.json").read_text())
    assert partition["owners"] == SITES
    assert [np.flatnonzero(counts).tolist() for counts in partition["counts"]] == [[0, 1], [1, 2], [2, 3]]
    assert "pooled" not in (folder / "events.jsonl").read_text()


@pytest.mark.parametrize("data", [{"clients": 2}, {"clients": 3, "partition": "iid"}])
def test_a_note_names_pooled_folders(data, scans, tmp_path):
    events = (
        fedgen.run(experiment_on(scans, **data), tmp_path / "run", progress=False).folder / "events.jsonl"
    ).read_text()
    assert "pooled" in events
    assert "north" in events


@pytest.mark.parametrize(
    ("folders", "clients"),
    [
        (["train", "test"], 100),
        (["train", "extra"], 100),
        (["only"], 100),
        (["a/train", "a/test", "b/train", "b/test"], 2),
        (["train/a", "train/b", "test/a", "test/c"], 2),
    ],
)
def test_folders_of_splits_are_no_clients(folders, clients, tmp_path):
    assert experiment_on(write_images(tmp_path, folders)).data.clients == clients


@pytest.mark.ci
def test_a_sweep_over_the_clients_has_one_partition(scans, tmp_path):
    study = fedgen.sweep(
        experiment_on(scans), out=tmp_path, grid={"data.clients": [2, 3]}, runs_at_once=1, progress=False
    )
    assert [run.config["data"]["partition"]["name"] for run in study.runs] == ["dirichlet"] * 2
