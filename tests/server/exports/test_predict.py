"""Predictions for new samples are those of plain torch with the same preprocessing, written out by hand here."""

import json
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
import pytest
import torch
from by_hand import linear, write
from messages import missing
from PIL import Image
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

from fedgen import registry
from fedgen.contracts.dataset import Dataset
from fedgen.data.dataset import Source
from fedgen.errors import SettingError
from fedgen.models.encoders import Patches
from fedgen.server.exports.export_model import export_model
from fedgen.server.exports.standalone import load
from fedgen.server.run.result import Result
from fedgen.server.run.start import run
from fedgen.settings.experiment import Experiment

Tiny = Callable[..., Experiment]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("runs")


@pytest.fixture(scope="module")
def pictures(tiny: Tiny, folder: Path) -> Result:
    """Trained on files of bright and of dark pictures."""
    for name, least in (("bright", 128), ("dark", 0)):
        (folder / "pictures" / name).mkdir(parents=True)
        for each in range(12):
            drawn = np.random.default_rng(each + least).integers(least, least + 128, (6, 5, 3), np.uint8)
            Image.fromarray(drawn).save(folder / "pictures" / name / f"{each}.png")
    data = {"dataset": {"name": "images", "path": str(folder / "pictures")}, "clients": 2, "standardise": True}
    return run(tiny(data=data, federation={"cohort": 2}), folder / "p")


@pytest.mark.ci
def test_images_get_the_predictions_of_plain_torch(pictures: Result, folder: Path, tmp_path: Path) -> None:
    scaling = json.loads((pictures.folder / "preparation.json").read_text())["scaling"]
    files = sorted((folder / "pictures" / "dark").iterdir())
    x = torch.stack([torch.from_numpy(np.array(Image.open(file))).permute(2, 0, 1) / 255 for file in files])
    x = (x - torch.tensor(scaling["mean"])) / torch.tensor(scaling["deviation"])
    expected = linear(pictures.folder, x).softmax(1)
    found = pictures.predict(folder / "pictures" / "dark")
    torch.testing.assert_close(torch.from_numpy(found.probabilities), expected)
    assert found.beside == {"file": [file.name for file in files]}
    arrays = np.stack([np.array(Image.open(file)) for file in files])
    for each in (arrays, torch.from_numpy(arrays).permute(0, 3, 1, 2), [*map(Image.open, files)], files):
        np.testing.assert_allclose(pictures.predict(each).probabilities, found.probabilities, 1e-5)
    one = pictures.predict(files[3])
    assert (len(one), one.beside) == (1, {"file": ["11.png"]})
    Image.new("RGB", (9, 9)).save(tmp_path / "large.png")
    with pytest.raises(SettingError, match=r"large\.png.*9 x 9.*6 x 5"):
        pictures.predict(tmp_path)


class Letters:
    """An encoder that counts some letters."""

    def encode(self, texts: Sequence[str]) -> Tensor:
        return torch.tensor([[float(text.count(letter)) for letter in "aeiou"] for text in texts])


TEXTS = [("a banana", "fruit"), ("an aardvark", "animal"), ("two peaches", "fruit"), ("one bee", "animal")] * 4


@pytest.fixture(scope="module")
def texts(tiny: Tiny, folder: Path) -> Result:
    path = write(folder / "texts.csv", [["said", "kind"], *TEXTS])
    dataset = {"name": "text", "train": str(path), "test": str(path), "text": "said", "label": "kind"}
    data = {"dataset": {**dataset, "encoder": f"{__name__}:Letters"}, "clients": 2}
    return run(tiny(data=data, runtime={"data_dir": str(folder)}, federation={"cohort": 2}), folder / "x")


@pytest.mark.ci
def test_texts_get_the_predictions_of_plain_torch(texts: Result, tmp_path: Path) -> None:
    """Embeddings are scaled to a mean length of 10 in training, by a factor that new ones get too."""
    encoded = Letters().encode([text for text, _ in TEXTS])
    factor = 10 / encoded.norm(dim=1).mean()
    new = ["a kiwi", "an ibex, or two"]
    expected = linear(texts.folder, factor * Letters().encode(new)).softmax(1)
    (tmp_path / "new.txt").write_text("\n".join(new))
    write(tmp_path / "new.csv", [["said"], *([text] for text in new)])
    for each in (new, tmp_path / "new.txt", tmp_path / "new.csv"):
        found = texts.predict(each)
        torch.testing.assert_close(torch.from_numpy(found.probabilities), expected)
    assert found.classes == ("animal", "fruit")
    assert len(texts.predict("a single kiwi")) == 1


class Frame:
    """What a data frame of pandas has of a table."""

    def __init__(self, cells: dict[str, list[str]]) -> None:
        self.columns = [*cells]
        self.cells = cells

    def __contains__(self, name: str) -> bool:
        return name in self.cells

    def __getitem__(self, name: str) -> list[str]:
        return self.cells[name]


@pytest.mark.ci
def test_texts_may_be_a_column_of_a_table(texts: Result, tmp_path: Path) -> None:
    new = ["a kiwi", "an ibex, or two"]
    expected = texts.predict(new).probabilities
    exported = load(export_model(texts.folder, tmp_path / "exported"))
    columns = {"place": ["Bern", "Zug"], "said": new}
    rows = [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]
    for each in (Frame(columns), columns, rows):
        np.testing.assert_array_equal(texts.predict(each).probabilities, expected)
        alone = exported.predict(each, Letters().encode)
        np.testing.assert_allclose([[*found["probabilities"].values()] for found in alone], expected, rtol=1e-5)
    assert len(texts.predict(rows[0])) == len(exported.predict(rows[0], Letters().encode)) == 1
    with pytest.raises(SettingError, match="column 'said'"):
        texts.predict({"says": new})
    with pytest.raises(ValueError, match="no column 'said'"):
        exported.predict([{"says": new[0]}], Letters().encode)


@pytest.mark.ci
def test_an_exported_model_names_samples_of_another_shape(pictures: Result, tmp_path: Path) -> None:
    """One number would else be taken for all pixels."""
    exported = load(export_model(pictures.folder, tmp_path / "exported"))
    with pytest.raises(ValueError, match=r"samples are \[3, 1, 1\]; the model takes \[3, 6, 5\]"):
        exported.predict(torch.zeros(2, 3, 1, 1))


@pytest.fixture(scope="module")
def digits(tiny: Tiny, folder: Path) -> Result:
    """Clients of Ditto have models of their own."""
    return run(tiny(training={"method": "ditto"}, data={"clients": 3}, federation={"cohort": 3}), folder / "d")


def test_arrays_get_the_predictions_of_plain_torch(digits: Result, tmp_path: Path) -> None:
    x = np.random.default_rng(0).random((5, 1, 8, 8), np.float32)
    expected = linear(digits.folder, torch.from_numpy(x)).softmax(1)
    np.save(tmp_path / "new.npy", x)
    np.savez(tmp_path / "new.npz", x=x, y=np.arange(5))
    for each in (x, torch.from_numpy(x), tmp_path / "new.npy", tmp_path / "new.npz"):
        found = digits.predict(each)
        torch.testing.assert_close(torch.from_numpy(found.probabilities), expected)
    assert found.beside["label"] == [0, 1, 2, 3, 4]
    with pytest.raises(SettingError, match=r"0 to 16.*black.*white"):
        digits.predict(np.full((1, 8, 8), 16.0) * np.eye(8))


@pytest.mark.ci
def test_a_client_predicts_with_its_own_model(digits: Result) -> None:
    """The newest checkpoint has the personal models of Ditto."""
    (path,) = (digits.folder / "checkpoints").glob("round-000002*")
    tensors = load_file(path)
    x = torch.rand(4, 1, 8, 8)
    for place, client in enumerate(tensors["client/personal_model#clients"].tolist()):
        row = tensors["client/personal_model"][place]
        expected = (x.flatten(1) @ row[:640].view(10, 64).T + row[640:]).softmax(1)
        found = digits.predict(x, client=client)
        torch.testing.assert_close(torch.from_numpy(found.probabilities), expected)
        assert not np.allclose(found.probabilities, digits.predict(x).probabilities, atol=1e-6)
    with pytest.raises(SettingError, match=r"no client 'Bern'; give a number from 0 to 2"):
        digits.predict(x, client="Bern")


@pytest.mark.ci
def test_a_peer_predicts_with_its_own_model(tiny: Tiny, tmp_path: Path) -> None:
    result = run(tiny(federation={"mode": "gossip"}, data={"clients": 6}), tmp_path / "gossip")
    (path,) = (result.folder / "checkpoints").glob("round-000002*")
    row = load_file(path)["state/model"][2]
    x = torch.rand(4, 1, 8, 8)
    expected = (x.flatten(1) @ row[:640].view(10, 64).T + row[640:]).softmax(1)
    torch.testing.assert_close(torch.from_numpy(result.predict(x, client=2).probabilities), expected)


@pytest.mark.ci
def test_a_run_that_has_not_ended_predicts_by_its_newest_checkpoint(digits: Result, tmp_path: Path) -> None:
    killed = Path(shutil.copytree(digits.folder, tmp_path / "killed"))
    for name in ("model.safetensors", "result.json"):
        (killed / name).unlink()
    x = torch.rand(5, 1, 8, 8)
    np.testing.assert_array_equal(Result.open(killed).predict(x).probabilities, digits.predict(x).probabilities)


@pytest.mark.ci
def test_a_model_that_has_diverged_names_no_class(digits: Result, tmp_path: Path) -> None:
    diverged = Path(shutil.copytree(digits.folder, tmp_path / "diverged"))
    tensors = load_file(diverged / "model.safetensors")
    save_file({name: value / 0 for name, value in tensors.items()}, diverged / "model.safetensors")
    found = Result.open(diverged).predict(torch.rand(2, 1, 8, 8))
    assert found.labels.tolist() == ["", ""]
    assert not missing(found.remarks[0], "2 samples", "diverged")


class Several(Source):
    """Samples with any of two labels."""

    def load(self, folder: Path) -> Dataset:
        x = torch.rand(40, 3, generator=torch.Generator().manual_seed(0))
        y = (x[:, :2] > 0.5).float()
        return Dataset("several", x[:30], y[:30], x[30:], y[30:], classes=("red", "round"), kind="labels")


@pytest.mark.ci
def test_a_sample_may_have_several_labels(tiny: Tiny, tmp_path: Path) -> None:
    model = {"loss": "binary_cross_entropy", "metrics": ["label_accuracy"]}
    data = {"dataset": f"{__name__}:Several", "clients": 2}
    result = run(tiny(data=data, model=model, federation={"cohort": 2}), tmp_path / "run")
    x = torch.rand(6, 3) * 8 - 4
    expected = linear(result.folder, x).sigmoid()
    found = result.predict(x)
    torch.testing.assert_close(torch.from_numpy(found.probabilities), expected)
    named = [
        "; ".join(name for name, chance in zip(found.classes, row, strict=True) if chance > 0.5) for row in expected
    ]
    assert found.labels.tolist() == named


class Halves(nn.Module):
    """An encoder of pictures: the sums of both halves of each."""

    def forward(self, x: Tensor) -> Tensor:
        return x.flatten(1).unflatten(1, (2, -1)).sum(2)


@pytest.mark.ci
@pytest.mark.parametrize("encoder", ["patches", f"{__name__}:Halves"])
def test_encoded_images_are_encoded_again(
    encoder: str, tiny: Tiny, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also by an encoder that learned from the training samples, which it does without then."""
    parameters = {"filters": 4, "size": 3, "patches": 500, "iterations": 2} if encoder == "patches" else {}
    dataset = {"name": "encoded", "dataset": "digits", "encoder": encoder, "parameters": parameters}
    result = run(tiny(data={"dataset": dataset}, runtime={"data_dir": str(tmp_path)}), tmp_path / "run")
    digits = registry.build("dataset", "digits", {}).load(tmp_path)
    encoded = registry.build("dataset", "encoded", {key: dataset[key] for key in [*dataset][1:]}).load(tmp_path)
    expected = linear(result.folder, encoded.test_x[:9]).softmax(1)
    torch.testing.assert_close(torch.from_numpy(result.predict(digits.test_x[:9]).probabilities), expected)
    if encoder == "patches":
        without(result.folder, "learned")  # as runs of earlier versions
        torch.testing.assert_close(torch.from_numpy(result.predict(digits.test_x[:9]).probabilities), expected)
        again = run(tiny(data={"dataset": dataset}, runtime={"data_dir": str(tmp_path)}), tmp_path / "again")
        monkeypatch.setattr(Patches, "module", lambda self, x: pytest.fail("it learns again"))
        torch.testing.assert_close(torch.from_numpy(again.predict(digits.test_x[:9]).probabilities), expected)
        alone = load(export_model(again.folder, tmp_path / "exported")).predict(digits.test_x[:9])
        torch.testing.assert_close(torch.tensor([[*each["probabilities"].values()] for each in alone]), expected)


def without(run: Path, key: str) -> None:
    """The run's record of what a sample goes through, without a key of its intake."""
    file = run / "preparation.json"
    record = json.loads(file.read_text())
    del record["intake"][key]
    file.write_text(json.dumps(record))


class Bag(nn.Module):
    """The mean of two numbers that each token has."""

    def __init__(self) -> None:
        super().__init__()
        self.numbers = nn.EmbeddingBag(300, 2)

    def forward(self, x: Tensor) -> Tensor:
        found: Tensor = self.numbers(x)
        return found


@pytest.mark.ci
def test_a_byte_pair_tokenizer_predicts_without_its_training_texts(tiny: Tiny, tmp_path: Path) -> None:
    lines = [f"{'good fine nice' if each % 2 else 'bad poor weak'} {each},{each % 2}" for each in range(40)]
    (tmp_path / "texts.csv").write_text("\n".join(["text,category", *lines]))
    tokens = {"tokenizer": "byte_pairs", "parameters": {"files": ["texts.csv:text"], "pairs": 9}, "length": 12}
    dataset = {"name": "tokenised", "train": "texts.csv", "test": "texts.csv", **tokens}
    model = {"name": f"{__name__}:Bag"}
    result = run(tiny(data={"dataset": dataset}, model=model, runtime={"data_dir": str(tmp_path)}), tmp_path / "run")
    texts = ["a fine one", "weak, and poor"]
    expected = result.predict(texts).probabilities
    record = (result.folder / "preparation.json").read_text()
    without(result.folder, "learned")  # as runs of earlier versions
    assert (result.predict(texts).probabilities == expected).all()
    (result.folder / "preparation.json").write_text(record)
    (tmp_path / "texts.csv").unlink()
    assert (result.predict(texts).probabilities == expected).all()
    alone = load(export_model(result.folder, tmp_path / "exported")).predict(texts)
    np.testing.assert_allclose([[*each["probabilities"].values()] for each in alone], expected, rtol=1e-5)


@pytest.mark.ci
def test_a_run_on_normalised_image_arrays_predicts_such_arrays(tiny: Tiny, tmp_path: Path) -> None:
    x = np.random.default_rng(0).normal(size=(40, 1, 4, 4)).astype(np.float32)
    np.savez(tmp_path / "normalised.npz", x_train=x, y_train=np.arange(40) % 2)
    data = {"dataset": {"name": "images", "path": str(tmp_path / "normalised.npz")}, "clients": 4}
    assert run(tiny(data=data), tmp_path / "run").predict(x).probabilities.shape == (40, 2)
