"""The files of examples/papers and DiLoCo's run for two rounds, on small stand-in data."""

import json

import numpy as np
import pytest
from paths import ROOT
from saved_models import TEXTS, save_models

import fedgen

PAPERS = ROOT / "examples" / "papers"
SHAPES = {"fedavg-mnist": (8, 8), "niid-bench": (17, 22, 3), "cifar-resnet": (8, 8, 3)}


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


def test_every_paper_has_a_test():
    assert {file.stem for file in PAPERS.glob("*.toml")} == {
        *("flag", "variance-correction", "fedsyn", "ggeur", "one-byte-spsa"),
        *SHAPES,
    }


@pytest.mark.parametrize("name", SHAPES)
def test_baseline(name, tmp_path):
    changes = {"data.dataset": images(tmp_path, SHAPES[name])} | ({"training.epochs": 1} if "niid" in name else {})
    assert np.isfinite(two_rounds(PAPERS / f"{name}.toml", tmp_path, changes).metrics["loss"])


@pytest.mark.slow
def test_flag(tmp_path):
    result = two_rounds(PAPERS / "flag.toml", tmp_path, {"data.dataset": images(tmp_path, (8, 8, 3), 100)})
    assert np.isfinite(result.metrics["loss"])


@pytest.mark.extra
def test_variance_correction(tmp_path):
    changes = {"data.dataset": images(tmp_path, (28, 28), 80), "virtual_time.training_ticks": [1, 1]}
    assert np.isfinite(two_rounds(PAPERS / "variance-correction.toml", tmp_path, changes).metrics["loss"])


@pytest.mark.slow
def test_fedsyn(tmp_path):
    changes = {"data.dataset": images(tmp_path, (32, 32, 3), 100), "training.steps": 1}
    result = two_rounds(PAPERS / "fedsyn.toml", tmp_path, {**changes, "training.method.classifiers": ["knn"]})
    assert fedgen.sample(result, 4).x.shape == (4, 3, 32, 32)


@pytest.mark.transformers
def test_ggeur(tmp_path):
    pytest.importorskip("transformers")
    encoder = str(save_models(tmp_path) / "vit")
    changes = {"data.dataset.dataset": images(tmp_path, (12, 12, 3)), "data.dataset.encoder": encoder}
    assert np.isfinite(two_rounds(PAPERS / "ggeur.toml", tmp_path, {**changes, "training.epochs": 1}).metrics["loss"])


@pytest.mark.transformers
def test_one_byte_spsa(tmp_path):
    pytest.importorskip("transformers")
    changes = {**texts(tmp_path), "model.name": str(save_models(tmp_path) / "gpt")}
    assert np.isfinite(two_rounds(PAPERS / "one-byte-spsa.toml", tmp_path, changes).metrics["perplexity"])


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
