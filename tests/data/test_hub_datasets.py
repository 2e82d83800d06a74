"""Data sets of the Hugging Face Hub by name, from local folders of that layout and from a mock server."""

import json
import os
import subprocess
import sys

import pytest
import torch
from mock_hub import CLASSES, png, save_dataset, serving
from saved_models import save_models

import fedgen
from fedgen import Experiment, SettingError, registry
from fedgen.data.vision.hub_images import HubImages
from fedgen.federation import Federation

THREE = [0, 1, 2]
SMALL = {"model": {"name": "logistic"}, "federation": {"rounds": 1, "cohort": 1.0}, "tracking": {"report": False}}


@pytest.fixture
def save(tmp_path, monkeypatch):
    datasets = pytest.importorskip("datasets")
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    monkeypatch.setattr(datasets.config, "HF_UPDATE_DOWNLOAD_COUNTS", False)
    return lambda *arguments, name="set", **columns: str(save_dataset(tmp_path / name, *arguments, **columns))


def load(name, **parameters):
    return registry.build("dataset", name, parameters).load(None)


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("data/patients.csv", 'is a file; write { name = "table"'),
        ("patients.tsv.gz", 'is a file; write { name = "table"'),
        ("data.npz", '{ name = "features", path = "data.npz" }'),
        ("data/x.NPZ", '{ name = "images", path = "data/x.NPZ" }'),
        ("data/x.h5", "is a file; .*fedgen list dataset"),
        ("loaders.CSV", "'loaders:CSV'"),
    ],
)
def test_files_are_not_mistaken_for_hub_data_sets(name, advice):
    with pytest.raises(SettingError, match=advice):
        Experiment(data={"dataset": name})


@pytest.mark.parametrize("card", ["README.md", "train.parquet"])
def test_a_folder_needs_a_card_with_front_matter_or_parquet_files(tmp_path, card):
    (tmp_path / "README.md").write_text("# Photos\n\n---\n")
    with pytest.raises(SettingError, match=r'is not known.*name = "images".*name = "table"'):
        Experiment(data={"dataset": str(tmp_path)})
    (tmp_path / card).write_text("---\nlicense: mit\n---\n")
    assert registry.is_hub_dataset(str(tmp_path))


@pytest.mark.parametrize("name", ["./absent", "/absent/photos", "~/absent"])
def test_a_missing_folder_gets_advice_for_local_images(name):
    with pytest.raises(SettingError, match=f'no local folder.*name = "images", path = "{name}"'):
        load(name)


@pytest.mark.ci
@pytest.mark.needs("hub")
def test_the_columns_of_cifar100(save):
    name = save({"train": THREE * 3, "test": THREE}, image="img", labels=("fine_label", "coarse_label"))
    with pytest.raises(SettingError, match=r"data\.dataset\.label.*fine_label, coarse_label"):
        load(name)
    dataset = load(name, label="fine_label")
    assert (dataset.classes, dataset.y.tolist(), dataset.test_y.tolist()) == (tuple(CLASSES), THREE * 3, THREE)
    torch.testing.assert_close(dataset.x[:], (dataset.y * 100 / 255).view(-1, 1, 1, 1).expand(9, 3, 6, 6))


@pytest.mark.ci
@pytest.mark.needs("hub")
def test_an_unlabelled_test_split_gives_way_to_the_validation_split(save):
    grey_and_colour = {"image": "picture", "picture": lambda row: png(50, mode="L" if row else "RGB")}
    name = save({"train": THREE * 2, "test": [-1] * 4, "valid": THREE}, **grey_and_colour)
    dataset = load(name)
    assert (dataset.test_y.tolist(), dataset.input_shape) == (THREE, (3, 6, 6))
    with pytest.raises(SettingError, match=r"split 'test': all 4 samples have the label -1"):
        load(name, test="test")


@pytest.mark.ci
@pytest.mark.needs("hub")
def test_images_without_a_label_are_left_out(save):
    dataset = load(save({"train": [0, -1, 1, 2], "test": [-1, 2]}))
    assert (dataset.y.tolist(), dataset.test_y.tolist(), dataset.places.numbers.tolist()) == (THREE, [2], [0, 2, 3])
    assert (dataset.x[:].mean((1, 2, 3)) * 2.55).round().tolist() == THREE
    assert "split 'train': 1 of 4 samples" in dataset.remarks[0]


@pytest.mark.needs("hub")
def test_integer_labels_are_withheld_only_if_all_are_minus_one(save):
    splits = {"train": THREE * 2, "test": [0], "validation": THREE}
    name = save(splits, labels=(), label=lambda row: [-1, 1][row % 2])
    assert load(name).test_y.tolist() == [0, 1, 0]


@pytest.mark.ci
@pytest.mark.needs("hub")
def test_writers_become_clients_and_domains_are_found(save, tmp_path):
    columns = {"writer_id": lambda row: f"f{row // 10}", "domain": lambda row: ["photo", "sketch"][row % 2]}
    name = save({"train": THREE * 10}, labels=("character",), **columns)
    data = {"dataset": {"name": name, "client": "writer_id"}, "partition": "natural", "clients": 3, "validation": 0}
    dataset = Federation(Experiment(data=data, **SMALL)).dataset
    assert (dataset.clients, dataset.domains, len(dataset.test_y)) == (("f0", "f1", "f2"), ("photo", "sketch"), 6)
    rows = torch.from_numpy(dataset.places.numbers)
    assert (dataset.client.tolist(), dataset.domain.tolist()) == ((rows // 10).tolist(), (rows % 2).tolist())
    assert dataset.test_owner.tolist() == [row // 10 for row in range(30) if row not in rows]
    assert dataset.y.tolist() == (rows % 3).tolist()


@pytest.mark.ci
@pytest.mark.needs("hub")
def test_wrong_splits_and_columns_are_named(save):
    name = save({"train": THREE * 3}, boxes=lambda row: [row])
    for wrong, message in [
        ({"train": "trian"}, "'trian'.*'train'"),
        ({"test": "train"}, "training split"),
        ({"input": "img"}, r"'img'.*data\.dataset\.input"),
        ({"client": "writer"}, r"'writer'.*data\.dataset\.client"),
        ({"label": "boxes"}, "'boxes' must have one name or number"),
        ({"config": "large"}, "'large'"),
        ({"revision": "0" * 64}, "has changed"),
        ({"revision": "main"}, "'main'.*local folder"),
    ]:
        with pytest.raises(SettingError, match=message):
            load(name, **wrong)


@pytest.mark.ci
@pytest.mark.needs("hub")
def test_images_of_several_sizes_are_resized_for_an_encoder(save, tmp_path):
    pytest.importorskip("transformers")
    name = save({"train": THREE * 5}, image="picture", picture=lambda row: png(9 * row, side=6 + row))
    with pytest.raises(SettingError, match=r"row 1 of the split 'train' is 7 x 7.*size"):
        load(name)
    dataset = {"name": "encoded", "dataset": name, "encoder": str(save_models(tmp_path) / "vit")}
    data = {"dataset": dataset, "clients": 2, "partition": "iid"}
    federation = Federation(Experiment(data=data, runtime={"data_dir": str(tmp_path)}, **SMALL))
    inner = federation.experiment.data.dataset.params["dataset"]
    assert (inner["size"], len(inner["revision"]), federation.dataset.input_shape) == ([12, 12], 64, (8,))


@pytest.mark.ci
@pytest.mark.needs("hub")
def test_a_run_predicts_from_image_files(save, tmp_path):
    data = {"dataset": save({"train": THREE * 10}), "clients": 2, "partition": "iid", "standardise": True}
    result = fedgen.run(Experiment(data=data, training={"steps": 20}, **SMALL), tmp_path / "run")
    (tmp_path / "bright.png").write_bytes(png(200)["bytes"])
    assert list(fedgen.predict(result, tmp_path / "bright.png").labels) == ["moth"]


SCRIPT = """
import json
import datasets, fedgen, huggingface_hub

def experiment(name, **parameters):
    return fedgen.Experiment(
        data={"dataset": {"name": name, **parameters}, "clients": 2, "partition": "iid", "validation": 0},
        runtime={"backend": "serial"}, model={"name": "logistic"}, federation={"rounds": 1, "cohort": 1.0},
        tracking={"report": False},
    )

def described(folder):
    environment = json.loads((folder / "environment.json").read_text())
    samples = json.loads((folder / "partition.json").read_text())["samples"]
    return [environment["hub_dataset"]["revision"][0], sum(samples)]

found = {}
first = fedgen.run(experiment("lab/insects"), "first")
fedgen.sweep(experiment("lab/insects"), out="study", seeds=1, runs_at_once=1)
print("ready", flush=True)
input()
found["resumed"] = described(fedgen.resume(first.folder, rounds=2).folder)
study = fedgen.sweep(experiment("lab/insects"), out="study", seeds=2, runs_at_once=1)
found["study"] = [described(run.folder) for run in study.runs]
found["new"] = described(fedgen.run(experiment("lab/insects"), "new").folder)
fedgen.run(experiment("lab/no-card"), "no card")
for key, wrong in {
    "script": experiment("lab/script"),
    "absent": experiment("lab/absent"),
    "tag": experiment("lab/insects", revision="v9"),
}.items():
    try:
        fedgen.run(wrong, key)
    except fedgen.SettingError as error:
        found[key] = str(error)
print("ready", flush=True)
input()
found["offline"] = described(fedgen.run(experiment("lab/insects", revision="a" * 40), "offline").folder)
datasets.config.HF_HUB_OFFLINE = huggingface_hub.constants.HF_HUB_OFFLINE = True  # saves the retries
found["no card"] = described(fedgen.run(experiment("lab/no-card"), "no card offline").folder)
print(json.dumps(found))
"""


OFFLINE = """
import shutil, sys
from pathlib import Path
import datasets, huggingface_hub
from fedgen import registry

for commit in "ab":
    datasets.load_dataset("lab/Insects", revision=commit * 40)
datasets.config.HF_HUB_OFFLINE = huggingface_hub.constants.HF_HUB_OFFLINE = True
shutil.rmtree(huggingface_hub.constants.HF_HUB_CACHE)
print([len(registry.build("dataset", "lab/Insects", own).load(Path()).y) for own in ({}, {"revision": "a" * 40})])
"""


@pytest.mark.release
@pytest.mark.needs("hub")
def test_what_the_library_has_cached_loads_offline_at_the_right_commit(save, tmp_path):
    old, new = (save({"train": THREE * rows, "test": THREE}, name=f"v{rows}") for rows in (2, 4))
    with serving({"lab/Insects": {"a" * 40: tmp_path / old, "b" * 40: tmp_path / new}}) as address:
        environment = os.environ | {"HF_ENDPOINT": address, "HF_HOME": str(tmp_path / "home"), "HF_HUB_OFFLINE": "0"}
        environment["HF_UPDATE_DOWNLOAD_COUNTS"] = "0"
        ended = subprocess.run([sys.executable, "-c", OFFLINE], cwd=tmp_path, env=environment, capture_output=True)
    assert ended.stdout.strip() == b"[12, 6]", ended.stderr.decode()


@pytest.mark.release
@pytest.mark.needs("hub")
def test_a_run_keeps_its_commit_and_runs_no_code_of_the_data_set(save, tmp_path):
    old, new = (save({"train": THREE * rows, "test": THREE}, name=f"v{rows}") for rows in (2, 4))
    scripted = save_dataset(tmp_path / "scripted", {"train": THREE * 2})
    (scripted / "script.py").write_text(f"open({str(tmp_path / 'was run')!r}, 'w')")
    repositories = {"lab/insects": {"a" * 40: tmp_path / old}, "lab/script": {"c" * 40: scripted}}
    repositories["lab/no-card"] = {"d" * 40: save_dataset(tmp_path / "bare", {"train": THREE, "test": THREE})}
    (tmp_path / "bare" / "README.md").unlink()
    with serving(repositories) as address:
        environment = os.environ | {"HF_ENDPOINT": address, "HF_HOME": str(tmp_path / "home"), "HF_HUB_OFFLINE": "0"}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        process = subprocess.Popen([sys.executable, "-c", SCRIPT], cwd=tmp_path, env=environment, **pipes)
        assert process.stdout.readline() == "ready\n"
        repositories["lab/insects"]["b" * 40] = tmp_path / new
        print(file=process.stdin, flush=True)
        assert process.stdout.readline() == "ready\n"
    found = json.loads(process.communicate("\n")[0])
    assert found["resumed"] == found["offline"] == ["a", 6]
    assert found["study"] == [["a", 6], ["a", 6]]
    assert found["new"] == ["b", 12]
    assert found["no card"] == ["d", 3]
    assert "script" in found["script"]
    assert not (tmp_path / "was run").exists()
    assert "neither a folder nor a hub data set" in found["absent"]
    assert '{ name = "images", path = "lab/absent" }' in found["absent"]
    assert "no revision 'v9'" in found["tag"]


@pytest.mark.release
@pytest.mark.needs("hub")
@pytest.mark.usefixtures("empty_pdfs")
def test_a_study_finds_the_size_of_its_images_once(save, tmp_path, monkeypatch):
    pytest.importorskip("transformers")
    scans = []
    monkeypatch.setattr(HubImages, "size_within", lambda images, folder, largest: scans.append(images) or (6, 6))
    dataset = {"name": "encoded", "dataset": save({"train": THREE * 5}), "encoder": str(save_models(tmp_path) / "vit")}
    data = {"dataset": dataset, "clients": 2, "partition": "iid"}
    experiment = Experiment(data=data, runtime={"data_dir": str(tmp_path)}, **SMALL)
    assert fedgen.sweep(experiment, out=tmp_path / "study", seeds=2, runs_at_once=1).state in ("completed", "degraded")
    assert len([images for images in scans if images.size is None]) == 1
