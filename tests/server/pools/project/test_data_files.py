"""The data files that the settings name, and what belongs to a model or data set object, reach a node without them."""

import os
import pickle
import shutil
import sys
from pathlib import Path

import pytest
import torch
from isolated_cluster import write_files
from paths import ROOT

from fedgen import Experiment
from fedgen.clients.worker import Worker, introduction
from fedgen.custom import records
from fedgen.federation import Federation
from fedgen.server.pools.project import data_files
from fedgen.server.pools.project.notes import sending_notes
from fedgen.server.pools.worker_records import setup_of
from fedgen.server.store.pickled_objects import dumps


def rows(first):
    return "\n".join(["size,category", *(f"{n}.5,{'ab'[n % 2]}" for n in range(first, first + 8))])


FILES = {"data/north.csv": rows(0), "data/south.csv": rows(10), "held/test.csv": rows(20)}


@pytest.fixture
def project(tmp_path, monkeypatch):
    write_files(tmp_path / "driver/project", FILES)
    (tmp_path / "node").mkdir()
    monkeypatch.chdir(tmp_path / "driver/project")
    monkeypatch.setattr("fedgen.registry._SEARCHED", [])  # the folders of earlier tests' experiments
    monkeypatch.setattr("sys.argv", ["script"])
    return Path.cwd()


def experiment_with(train, test="held/test.csv", **runtime):
    dataset = {"name": "table", "path": train, "test": test, "label": "category"}
    return Experiment(data={"dataset": dataset, "clients": 2, "validation": 0.0}, runtime=runtime)


def start_on_node(experiment, project):
    """Return the setup of a worker, and its failure, or "" if it has the coordinator's data and preprocessing."""
    federation = Federation(experiment)
    setup = setup_of(federation.experiment, (), local=False, probe=federation.probe)
    assert ROOT / "setup.py" not in setup.project.files, "the repository has become the project"
    os.chdir(project.parents[1] / "node")
    shutil.rmtree(project.parent)
    worker = Worker()
    startup = worker.start(pickle.loads(dumps(setup)))
    if not startup.failure:
        assert startup.introduction == introduction(federation)
        x = federation.dataset.x[:2]
        assert torch.equal(*(each.learner.model.module.eval()(x) for each in (federation, worker.federation)))
    return setup.project, startup.failure


@pytest.mark.parametrize(
    "train",
    [
        "data/north.csv",
        "data",
        "data/*.csv",
        ["data/north.csv", "data/south.csv"],
        {"n": "data/north.csv", "s": "data/south.csv"},
        "../project/data/*.csv",
        "ABSOLUTE/data/*.csv",
    ],
    ids=str,
)
def test_small_named_files_travel_without_custom_code(train, project):
    write_files(project, {"diary.txt": "", "script.py": "", "data/.DS_Store": ""})
    (project / "held/large.bin").write_bytes(bytes(5 << 20))
    train = train.replace("ABSOLUTE", str(project)) if isinstance(train, str) else train
    snapshot, failure = start_on_node(experiment_with(train), project)
    assert not failure
    sent = {file.path for files in snapshot.inputs.values() for file in files} | snapshot.files.keys()
    assert sent <= {project / name for name in FILES}


@pytest.fixture
def own_rule(project, monkeypatch):
    """A rule in the project. One that this file defines would make the repository the project, with all its files."""
    write_files(project, {"first_update.py": "def rule(updates):\n    return updates[0]\n"})
    monkeypatch.syspath_prepend(project)
    yield "first_update:rule"
    sys.modules.pop("first_update", None)


@pytest.mark.ci
def test_a_large_data_folder_that_travels_is_not_reported_as_left_out(project, own_rule, monkeypatch):
    monkeypatch.setattr("fedgen.server.pools.project.files.SMALL_BYTES", len(FILES["data/south.csv"]))
    snapshot, failure = start_on_node(experiment_with("data").replace(aggregation={"rule": own_rule}), project)
    assert not failure
    assert project / "first_update.py" in snapshot.files
    assert str(project / "data") not in [*snapshot.left_out, *snapshot.missed]
    assert len([*sending_notes(snapshot)]) == 1


def test_files_of_the_data_directory_travel(project):
    folder = shutil.move(project / "data", project.parent / ".cache")
    assert not start_on_node(experiment_with("*.csv", data_dir=str(folder)), project)[1]


def sent_names(snapshot):
    return {
        path.name for path in (*snapshot.files, *(file.path for files in snapshot.inputs.values() for file in files))
    }


def sentences(first):
    return [f"the cat {'a ' * n}" for n in range(first, first + 10)]


BYTE_PAIRS = {"tokenizer": "byte_pairs", "parameters": {"files": ["pairs.csv:text"], "pairs": 5}}


@pytest.mark.parametrize(
    ("dataset", "sent"),
    [
        ({}, {"train.csv", "test.csv"}),
        ({"test": 0.2}, {"train.csv"}),
        ({"test": 0.2, **BYTE_PAIRS}, {"train.csv", "pairs.csv"}),
    ],
    ids=["default_test", "fraction", "byte_pairs"],
)
def test_a_default_test_file_and_the_texts_of_a_tokenizer_travel(dataset, sent, project):
    folder = project.parent / "texts"
    firsts = {"banking77/train.csv": 0, "banking77/test.csv": 10, "pairs.csv": 20}
    write_files(folder, {name: "\n".join(["text", *sentences(first)]) for name, first in firsts.items()})
    experiment = Experiment(
        data={"dataset": {"name": "corpus", "length": 4, **dataset}, "clients": 2, "partition": "iid"},
        model={"name": "gpt"},
        runtime={"data_dir": str(folder)},
    )
    snapshot, failure = start_on_node(experiment, project)
    assert not failure
    assert {name for name in sent_names(snapshot) if name.endswith(".csv")} == sent


@pytest.mark.needs("hub")
def test_the_test_file_beside_the_default_conversations_travels(project, tmp_path):
    pytest.importorskip("transformers")
    from language_models import conversations, save_language_models, write_jsonl

    (tmp_path / "models").mkdir()
    model = save_language_models(tmp_path / "models") / "llama"
    for name, count in {"train.jsonl": 10, "test.jsonl": 3}.items():
        write_jsonl(project / name, [{"messages": each} for each in conversations(count)])
    experiment = Experiment(data={"dataset": "chat", "clients": 2}, model={"name": str(model)})
    snapshot, failure = start_on_node(experiment, project)
    assert not failure
    assert sent_names(snapshot) == {"train.jsonl", "test.jsonl"}


def ignore(project, monkeypatch):
    write_files(project, {".gitignore": "data/"})
    return "data/north.csv"


def hide(project, monkeypatch):
    shutil.move(project / "data", project / ".data")
    return ".data/north.csv"


def hide_beside_project(project, monkeypatch):
    shutil.move(project / "data", project.parent / ".data")
    return "../.data/north.csv"


def name_like_credentials(project, monkeypatch):
    shutil.move(project / "data/south.csv", project / "data/passwords.csv")
    return "data"


def limit_each_file(project, monkeypatch):
    monkeypatch.setattr(data_files, "SMALL_BYTES", len(FILES["held/test.csv"]))
    write_files(project, {"data/south.csv": rows(1000)})
    return "data/*.csv"


def limit_all_files(project, monkeypatch):
    monkeypatch.setattr(data_files, "SIZE_LIMIT_BYTES", len(FILES["held/test.csv"]) + 10)
    return "data/*.csv"


OBSTACLES = {
    ignore: ".gitignore",
    hide: "hidden",
    hide_beside_project: "hidden",
    name_like_credentials: "credential",
    limit_each_file: "size limit",
    limit_all_files: "size limit",
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_the_error_says_why_a_file_stays_behind(obstacle, project, monkeypatch):
    snapshot, failure = start_on_node(experiment_with(obstacle(project, monkeypatch)), project)
    message = snapshot.explain(failure, can_ship_data=True)
    assert all(words in message for words in (OBSTACLES[obstacle], "runtime.send", 'runtime.data = "ship"'))
    assert "ship" not in snapshot.explain(failure, can_ship_data=False)
    assert [file.path.name for files in snapshot.inputs.values() for file in files] == ["test.csv"]
    assert len([*sending_notes(snapshot)]) == 1  # data that the nodes may have give no warning


@pytest.mark.ci
@pytest.mark.release(unless=["hide_beside_project", "limit_each_file"])
@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_the_remedy_of_that_error_works(obstacle, project, monkeypatch):
    train = obstacle(project, monkeypatch)
    assert not start_on_node(experiment_with(train, send=[train]), project)[1]


@pytest.mark.release(unless=["images"])
@pytest.mark.needs("hub")
@pytest.mark.parametrize("kind", ["chat", "pairs", "images"])
def test_a_model_object_brings_its_tokenizer_and_image_processor(kind, project):
    transformers = pytest.importorskip("transformers")
    from language_models import CHAT, TEXTS, save_language_models
    from saved_models import save_models

    (save_models if kind == "images" else save_language_models)(project)
    write_files(project, {"llama/hf_token.txt": "secret"})
    images = torch.utils.data.TensorDataset(torch.rand(8, 3, 12, 12), torch.arange(8) % 2)
    loader, name, data = {
        "chat": (transformers.AutoModelForCausalLM, "llama", {"dataset": CHAT}),
        "pairs": (
            transformers.AutoModelForSequenceClassification,
            "./sentiment",
            {"dataset": TEXTS | {"text_pair": "second"}},
        ),
        "images": (transformers.AutoModelForImageClassification, project / "vit", {"train": images, "test": images}),
    }[kind]
    experiment = Experiment(
        data={**data, "clients": 2, "partition": "iid"}, model={"name": loader.from_pretrained(name)}
    )
    snapshot, failure = start_on_node(experiment, project)
    assert not failure
    names = {file.path.name for files in snapshot.inputs.values() for file in files}
    assert names.isdisjoint({"model.safetensors", "hf_token.txt"})


@pytest.mark.needs("hub")
def test_the_large_folder_of_a_model_object_gives_no_warning(project, monkeypatch):
    transformers = pytest.importorskip("transformers")
    from language_models import CHAT, save_language_models

    save_language_models(project)
    (project / "llama/optimizer.pt").write_bytes(bytes(5 << 20))
    model = transformers.AutoModelForCausalLM.from_pretrained("llama")
    monkeypatch.setattr("sys.argv", ["script", "llama"])
    experiment = Experiment(data={"dataset": CHAT, "clients": 2, "partition": "iid"}, model={"name": model})
    snapshot, failure = start_on_node(experiment, project)
    assert not failure
    assert len([*sending_notes(snapshot)]) == 1


@pytest.mark.needs("hub")
def test_a_mapped_data_set_brings_only_its_own_rows(tmp_path, monkeypatch):
    datasets = pytest.importorskip("datasets")
    datasets.Dataset.from_dict({"ids": [[n] * 100 for n in range(2000)]}).save_to_disk(tmp_path / "cache")
    whole = datasets.load_from_disk(tmp_path / "cache").with_format("torch")
    parts = [whole.select([7, 3, 1999], keep_in_memory=True), whole.shard(500, 2)]
    pickled = dumps(parts, is_remote=True)
    assert len(pickled) < whole.data.nbytes / 20
    assert all(each.cache_files for each in pickle.loads(pickled))  # a node that has the files maps them
    monkeypatch.setattr(records, "SENT_ROWS_BYTES", 100)
    assert len(dumps(parts, is_remote=True)) == len(dumps(parts))
    shutil.rmtree(tmp_path / "cache")
    for part, received in zip(parts, pickle.loads(pickled), strict=True):
        assert torch.equal(received[:]["ids"], part[:]["ids"])
