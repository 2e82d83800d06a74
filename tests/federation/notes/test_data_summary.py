"""A run says how it has read the user's data: before it trains, in `--check`, in its report, and once in a study."""

import tomllib

import numpy as np
import pytest
import torch
from PIL import Image
from torch.utils.data import TensorDataset

import fedgen
from fedgen import Experiment, SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.data_summary import summarise_data
from fedgen.server.cli import main
from fedgen.server.experiment_file import dump

CLASSES = "2 classes, numbered from 0: "


def write_table(path, labels=("worn", "sound")):
    path.parent.mkdir(exist_ok=True)
    path.write_text(
        "\n".join(["size,state", *(f"{row / 7 + len(path.name):.2f},{labels[row % 2]}" for row in range(20))])
    )
    return str(path)


def write_images(home, count):
    for place, label in enumerate(["cracked", "whole"]):
        (home / label).mkdir(parents=True)
        for number in range(count):
            Image.new("L", (4, 4), 20 * number + place).save(home / label / f"{number}.png")
    return str(home)


def build(dataset, data=(), **tables):
    data = {"dataset": dataset, "validation": 0.0, **dict(data)}
    tables = {"model": {"name": "logistic"}, "federation": {"rounds": 1}, "runtime": {"backend": "serial"}, **tables}
    return Experiment(data=data, **tables)


def summary_of(dataset, data=(), **tables):
    return summarise_data(Federation(build(dataset, data, **tables)))


@pytest.fixture
def table(tmp_path):
    for name in ("quarry", "<b>harbour"):
        write_table(tmp_path / "sites" / f"{name}.csv")
    return {"name": "table", "path": str(tmp_path / "sites"), "test": write_table(tmp_path / "later.csv")}


def test_a_table_with_an_attack(table):
    byzantine = {"clients": [1], "attack": {"name": "label_flip", "source": 1, "target": 0}}
    assert summary_of(table, byzantine=byzantine) == (
        "sites: 2 clients with 40 training samples: <b>harbour (20), quarry (20)",
        "20 test samples from 'later.csv'",
        f"{CLASSES}sound, worn",
        "1 attacker: quarry; label_flip with source worn and target sound",
    )


def test_test_files_that_are_named_like_training_files_are_shown_with_their_folder(tmp_path):
    for name in ("train/east", "train/west", "test/east", "test/west"):
        write_table(tmp_path / f"{name}.csv")
    assert summary_of({"name": "table", "path": str(tmp_path / "*/*.csv")})[:2] == (
        "2 clients with 40 training samples: east (20), west (20)",
        "40 test samples from 'test/east.csv', 'test/west.csv'",
    )


def test_python_data_with_many_clients_and_numbers():
    samples = TensorDataset(torch.rand(5, 2), torch.rand(5))
    clients = {f"ward\x1b{number}": samples for number in range(30)}
    model = {"name": "logistic", "loss": "huber", "metrics": []}
    clients_line, *others = summary_of({"train": clients, "val": samples}, model=model)
    assert clients_line.endswith("ward 7 (5), ..., ward 28 (5), ward 29 (5)")
    assert others == ["5 test samples from the data set 'val'", "the targets are numbers"]


def test_arrays_without_names_or_a_test_set(tmp_path):
    np.savez(tmp_path / "own.npz", x_train=np.random.default_rng(0).random((20, 2)), y_train=[3, 7] * 10)
    assert summary_of({"name": "features", "path": str(tmp_path / "own.npz")}, {"clients": 2, "partition": "iid"}) == (
        "own: 2 clients with 16 training samples: 8, 8",
        "4 test samples held out at random",
        f"{CLASSES}3, 7",
    )


def test_local_test_samples_are_counted(table):
    clients, held_out, _ = summary_of(table, {"client_test": 0.25})
    assert "30 training samples" in clients
    assert held_out == "20 test samples from 'later.csv'; 10 local test samples held out by the clients"


def test_built_in_data_have_no_summary():
    assert summary_of("digits") == ()


def test_images_with_a_folder_per_client_take_a_common_test_folder(tmp_path):
    clients = [write_images(tmp_path / "all" / name, count) for name, count in (("south", 3), ("north", 4))]
    images = {"name": "images", "path": clients, "test": write_images(tmp_path / "all/server", 2)}
    assert summary_of(images) == (
        "all: 2 clients with 14 training samples: south (6), north (8)",
        "4 test samples from 'server'",
        f"{CLASSES}cracked, whole",
    )
    within = fedgen.load_data(build(images | {"path": str(tmp_path / "all")}))
    assert (len(within.y), len(within.test_y)) == (14, 4)
    with pytest.raises(SettingError, match=r"south is part of data\.dataset\.test"):
        fedgen.load_data(build(images | {"test": clients[0]}))


@pytest.mark.parametrize(("test", "name"), [("all/drawn", "drawn"), ("validation", "folder_validation")])
def test_a_test_folder_is_the_last_domain(tmp_path, test, name):
    for domain in ("all/art", "all/photo", test):
        write_images(tmp_path / domain, 4)
    images = {"name": "images", "path": str(tmp_path / "all"), "test": str(tmp_path / test)}
    result = fedgen.run(build(images, {"partition": "domains", "clients": 2}), tmp_path / "run", progress=False)
    assert result.metrics[f"{name}_accuracy"] == result.metrics["accuracy"]
    assert fedgen.load_data(build(images)).domains == ("art", "photo", name)
    assert fedgen.load_data(build(images | {"reading": 3})).domains == ("", "art", "photo")


@pytest.mark.ci
def test_the_display_the_check_and_the_report_show_it(table, tmp_path, capsys):
    lines = summary_of(table)
    fedgen.run(build(table), tmp_path / "run", progress=True)
    shown = capsys.readouterr().err
    assert [shown.count(line) for line in lines] == [1, 1, 1]
    report = (tmp_path / "run/report.html").read_text()
    assert (report.count("&lt;b&gt;harbour (20), quarry (20)"), "<b>harbour" in report) == (1, False)

    (tmp_path / "experiment.toml").write_text(dump(build(table)))
    assert main(["run", str(tmp_path / "experiment.toml"), "--check"]) == 0
    checked = capsys.readouterr().out
    assert all(f"# {line}" in checked for line in lines)
    assert "data" in tomllib.loads(checked)


@pytest.mark.ci
@pytest.mark.parametrize("progress", [True, False])
def test_a_study_shows_it_once_with_its_progress(table, tmp_path, capsys, progress):
    experiment = build(table, {"clients": 3, "partition": "dirichlet"}, tracking={"report": False})
    fedgen.sweep(experiment, out=tmp_path / "study", seeds=2, runs_at_once=1, progress=progress)
    shown = capsys.readouterr().err
    assert (shown.count("3 clients with 40 training samples"), shown.count(CLASSES)) == (progress, progress)


@pytest.mark.ci
def test_a_study_names_its_attackers_although_its_first_run_has_none(table, tmp_path, capsys):
    experiment = build(table, byzantine={"attack": "sign_flip"}, tracking={"report": False})
    cases = [{"byzantine.clients": 0}, {"byzantine.clients": ["quarry"]}]
    fedgen.sweep(experiment, out=tmp_path / "study", list=cases, seeds=2, runs_at_once=1, progress=True)
    shown = capsys.readouterr().err
    assert (shown.count(CLASSES), shown.count("1 attacker: quarry")) == (1, 1)
