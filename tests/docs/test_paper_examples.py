"""The files of examples/papers build the models of their papers, and can run on small stand-in data."""

import json

import numpy as np
import pytest
from paths import ROOT
from saved_models import TEXTS, save_models

import fedgen
from fedgen.server.run.loops import check_federation

PAPERS = ROOT / "examples" / "papers"


@pytest.fixture(autouse=True)
def beside_the_files(monkeypatch):
    monkeypatch.syspath_prepend(PAPERS)


def images(folder, shape, count=300):
    x = np.random.default_rng(0).integers(0, 256, (count, *shape), np.uint8)
    np.savez(folder / "images.npz", x_train=x, y_train=np.arange(count) % 10)
    return {"name": "images", "path": "images.npz"}


def texts(folder):
    (folder / "questions.jsonl").write_text("\n".join(json.dumps({"question": text}) for text in TEXTS * 40))
    files = {f"data.dataset.{part}": "questions.jsonl" for part in ("train", "test")}
    return {**files, "data.dataset.text": "question", "data.dataset.length": 8}


def two_rounds(file, folder, changes):
    small = {"training.device": "cpu", "runtime.backend": "serial", "runtime.data_dir": str(folder)}
    experiment = fedgen.load_experiment(file, {"federation.rounds": 2, "tracking.report": False, **small, **changes})
    result = fedgen.run(experiment, folder / "run")
    assert result.state == "completed", result.message
    assert not any(record.clients.failed for record in result.records)
    return result


def checked(name, folder, changes):
    """Make all checks of a new run, which include a trial step of the model, and return the federation."""
    small = {"training.device": "cpu", "runtime.backend": "serial", "runtime.data_dir": str(folder)}
    return check_federation(fedgen.load_experiment(PAPERS / f"{name}.toml", small | changes), begins=True)


MODELS = {
    "fedavg-mnist": ((28, 28), 199_210),
    "niid-bench": ((32, 32, 3), 62_006),
    "cifar-resnet": ((32, 32, 3), 78_042),
    "cifar-resnet-attacked": ((32, 32, 3), 78_042),
    "flag": ((8, 8, 3), 11_173_962),
    "variance-correction": ((28, 28), 431_080),
}
"""File -> the shape of its images, and the number of parameters of the paper's model."""


def test_every_paper_has_a_test():
    assert {file.stem for file in PAPERS.glob("*.toml")} == {*MODELS, "fedsyn", "ggeur", "one-byte-spsa"}


@pytest.mark.extra_cases
@pytest.mark.parametrize("name", MODELS)
def test_the_model_has_the_size_of_the_papers(name, tmp_path):
    shape, size = MODELS[name]
    assert checked(name, tmp_path, {"data.dataset": images(tmp_path, shape)}).learner.model.parameters.size == size


def test_the_attacked_resnet_has_the_data_of_its_weights_with_every_seed():
    trained = fedgen.load_experiment(PAPERS / "cifar-resnet.toml")
    attacked = fedgen.load_experiment(PAPERS / "cifar-resnet-attacked.toml", {"experiment.seed": 2})
    assert attacked.data == trained.replace(data={"split_seed": trained.experiment.seed}).data


@pytest.mark.transformers
def test_ggeur_trains_a_head_on_embeddings(tmp_path):
    pytest.importorskip("transformers")
    encoder = str(save_models(tmp_path) / "vit")
    changes = {"data.dataset.dataset": images(tmp_path, (12, 12, 3)), "data.dataset.encoder": encoder}
    federation = checked("ggeur", tmp_path, changes)
    assert federation.facts.embedded
    assert federation.method.setup_rounds > 0


@pytest.mark.transformers
def test_one_byte_spsa_sends_one_byte_per_direction(tmp_path):
    pytest.importorskip("transformers")
    changes = {**texts(tmp_path), "model.name": str(save_models(tmp_path) / "gpt")}
    result = two_rounds(PAPERS / "one-byte-spsa.toml", tmp_path, changes)
    assert [record.bytes.up / record.clients.admitted for record in result.records] == [30, 30]


@pytest.mark.slow
@pytest.mark.exhaustive
def test_fedsyn(tmp_path):
    changes = {"data.dataset": images(tmp_path, (32, 32, 3), 100), "training.steps": 1}
    result = two_rounds(PAPERS / "fedsyn.toml", tmp_path, {**changes, "training.method.classifiers": ["knn"]})
    assert fedgen.sample(result, 4).x.shape == (4, 3, 32, 32)


def test_diloco(tmp_path):
    changes = {**texts(tmp_path), "model.width": 16, "training.steps": 10}
    changes["data.dataset.parameters"] = {"files": ["questions.jsonl:question"]}
    first, second = two_rounds(ROOT / "examples/diloco.toml", tmp_path, changes).records
    assert second.metrics["perplexity"] < first.metrics["perplexity"]


def test_lenet_trains_as_with_the_reference_engine(tmp_path):
    losses = []
    for engine in ("auto", "reference"):
        (folder := tmp_path / engine).mkdir()
        changes = {"data.dataset": images(folder, (16, 16, 3)), "training.epochs": 1, "training.engine": engine}
        losses.append(two_rounds(PAPERS / "niid-bench.toml", folder, changes).metrics["loss"])
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)
