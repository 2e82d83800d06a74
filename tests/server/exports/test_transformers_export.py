"""transformers and timm give the run's predictions from an exported folder."""

import json
import re
import shutil
from importlib.util import find_spec

import numpy as np
import pytest
import torch
from language_models import CORPUS, finetuning, save_language_models, word_tokenizer
from language_models import TEXTS as CLASSES
from PIL import Image
from safetensors.torch import save_file
from saved_models import save_models

import fedgen
from fedgen.server.exports.standalone import ExportedModel

transformers = pytest.importorskip("transformers", reason='pip install ".[hub]" runs this test')

pytestmark = pytest.mark.needs("hub")

TEXTS = ["the cat", "the dog said no to the end of the cat and a cat sat at the end", "a"]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = save_models(tmp_path_factory.mktemp("pretrained"))
    shutil.copytree(folder / "gpt", folder / "padded")
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder / "gpt")
    tokenizer.pad_token = "!"
    tokenizer.save_pretrained(folder / "padded")
    cropping = {"image_processor_type": "ConvNextImageProcessor", "size": 12, "crop_pct": 0.5}
    (folder / "vit/preprocessor_config.json").write_text(json.dumps({**cropping, "image_mean": [0.4] * 3}))
    random = np.random.default_rng(0)
    for number in range(12):
        (folder / "images" / "ab"[number % 2]).mkdir(parents=True, exist_ok=True)
        image = Image.fromarray(random.integers(0, 256, (2, 4, 3), np.uint8)).resize((48, 20))
        image.save(folder / "images" / "ab"[number % 2] / f"{number}.png")
    return folder


@pytest.fixture
def train(folder, tiny, run_in):
    def start(dataset, name, **model):
        experiment = tiny(
            data={"dataset": dataset, "clients": 1, "validation": 0.0},
            model={"name": str(folder / name), **model},
            training={"steps": 10, "optimizer": {"name": "adam", "lr": 0.01}},
            federation={"rounds": 1, "cohort": 1},
            runtime={"data_dir": str(folder)},
        )
        result = run_in(experiment)
        return result, fedgen.export(result.folder, result.folder.parent / "exported")

    return start


def scores(answers, classes):
    return np.array([[{one["label"]: one["score"] for one in answer}[name] for name in classes] for answer in answers])


@pytest.mark.release
@pytest.mark.parametrize("name", ["distilbert", "gpt", "padded"])
def test_texts_are_truncated_padded_and_ended_as_in_training(name, train):
    texts = {"name": "tokenised", "train": "texts.csv", "test": "texts.csv", "label": "three", "length": 6}
    result, exported = train(texts, name)
    pipeline = transformers.pipeline("text-classification", model=str(exported))
    expected = result.predict(TEXTS)
    answers = pipeline(TEXTS, truncation=True, top_k=None, batch_size=3)
    np.testing.assert_allclose(scores(answers, expected.classes), expected.probabilities, atol=1e-5)


def run_card(exported, samples, monkeypatch):
    """Execute the programs of a model card for other samples, and return what each printed."""
    monkeypatch.chdir(exported)
    printed = []
    for code in re.findall("```python\n(.*?)```", (exported / "README.md").read_text(), re.DOTALL):
        code = code.replace("from model import load\n", "").replace('"a text"', repr(samples))
        exec(code, {"print": printed.append, "load": lambda: ExportedModel(exported)})
    return printed


@pytest.mark.release
@pytest.mark.parametrize("name", ["masked", "gpt"])
def test_a_prompted_model_predicts_in_transformers_and_with_model_py(name, folder, train, monkeypatch):
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    masked = transformers.BertForMaskedLM(transformers.BertConfig(vocab_size=8, initializer_range=0.5, **sizes))
    masked.save_pretrained(folder / "masked")
    transformers.AutoTokenizer.from_pretrained(folder / "bert").save_pretrained(folder / "masked")
    texts = {"name": "tokenised", "train": "texts.csv", "test": "texts.csv", "label": "two", "length": 6}
    result, exported = train(texts, name, prompt="a {text} the {gap} a", words=["cat", "the"])
    assert result.initial_metrics["loss"] > result.saved_metrics["loss"] == pytest.approx(result.metrics["loss"])
    for text, expected in zip(TEXTS, result.predict(TEXTS).probabilities, strict=True):
        (of_model_py,), of_transformers = run_card(exported, text, monkeypatch)
        for found in (of_model_py["probabilities"], of_transformers):
            np.testing.assert_allclose([found["x"], found["y"]], expected, atol=1e-4)
    monkeypatch.setattr("fedgen.server.exports.export_model.program_of", lambda *given: None)
    untraced = fedgen.export(result.folder, exported.with_name("untraced"))
    assert run_card(untraced, TEXTS[-1], monkeypatch) == [of_transformers]


class BagOfTokens(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Embedding(400, 2), torch.nn.Flatten(), torch.nn.Linear(12, 2))


@pytest.mark.ci
@pytest.mark.release(unless=["None"])
@pytest.mark.parametrize("model", ["distilbert", None])
def test_the_card_tokenises_as_the_run(model, folder, tiny, run_in, tmp_path, monkeypatch):
    texts = {"name": "tokenised", "train": "texts.csv", "test": "texts.csv", "label": "two", "length": 6}
    texts |= {} if model else {"tokenizer": str(folder / "gpt")}
    network = {"name": str(folder / model)} if model else {"name": f"{__name__}:BagOfTokens"}
    data = {"dataset": texts, "clients": 4, "validation": 0.0}
    result = run_in(tiny(data=data, model=network, runtime={"data_dir": str(folder)}))
    exported = fedgen.export(result.folder, tmp_path / "exported")
    for text, expected in zip(TEXTS[:2], result.predict(TEXTS[:2]).probabilities, strict=True):
        (found,), *_ = run_card(exported, text, monkeypatch)
        np.testing.assert_allclose([*found["probabilities"].values()], expected, atol=1e-5)


@pytest.mark.release
def test_wide_images_are_not_cropped(folder, train):
    result, exported = train({"name": "images", "path": "images"}, "vit")
    files = sorted(map(str, folder.glob("images/*/*.png")))
    expected = result.predict(files)
    answers = transformers.pipeline("image-classification", model=str(exported))(files)
    np.testing.assert_allclose(scores(answers, expected.classes), expected.probabilities, atol=0.02)
    pytest.importorskip("transformers", minversion="5.27")  # earlier versions may draw other weights
    assert np.ptp(expected.probabilities[:, 0]) > 0.2


@pytest.fixture
def timm_folder(folder):
    config = {"input_size": [3, 32, 32], "crop_pct": 0.5, "mean": [0.5] * 3, "std": [0.25] * 3, "classifier": "fc"}
    (folder / "timm").mkdir(exist_ok=True)
    config = {"architecture": "resnet10t", "num_classes": 1000, "pretrained_cfg": config}
    (folder / "timm/config.json").write_text(json.dumps(config))
    return folder / "timm"


@pytest.mark.ci
@pytest.mark.skipif(find_spec("timm") is not None, reason="timm is installed")
def test_a_timm_model_without_timm_names_the_extra(timm_folder, train):
    save_file({}, timm_folder / "model.safetensors")
    with pytest.raises(fedgen.SettingError, match=r"pip install '\.\[timm\]'"):
        train("digits", "timm")


@pytest.mark.ci
def test_timm_and_transformers_open_an_exported_timm_model(folder, timm_folder, train):
    timm = pytest.importorskip("timm", reason='pip install ".[timm]" runs this test')
    save_file(timm.create_model("resnet10t").state_dict(), timm_folder / "model.safetensors")
    result, exported = train({"name": "images", "path": "images"}, "timm")
    files = sorted(map(str, folder.glob("images/*/*.png")))
    expected = result.predict(files)
    answers = transformers.pipeline("image-classification", model=str(exported))(files)
    np.testing.assert_allclose(scores(answers, expected.classes), expected.probabilities, atol=0.02)
    model = timm.create_model(f"local-dir:{exported}", pretrained=True).eval()
    transform = timm.data.create_transform(**timm.data.resolve_model_data_config(model))
    with torch.no_grad():
        outputs = model(torch.stack([transform(Image.open(file)) for file in files]))
    np.testing.assert_allclose(outputs.softmax(1), expected.probabilities, atol=0.02)


@pytest.mark.release
def test_the_eos_token_and_the_generation_config_are_exported(tmp_path):
    """The tokenizer lacks the letter a, and makes its special token of it."""
    folder = save_language_models(tmp_path)
    tokenizer = word_tokenizer()
    tokenizer.unk_token = "<unk>"
    tokenizer.save_pretrained(folder / "llama")
    transformers.GenerationConfig(eos_token_id=[1, 2], do_sample=True, temperature=0.6).save_pretrained(folder / "gpt")
    for name, data in (("llama", CLASSES), ("gpt", CORPUS)):
        fedgen.export(
            fedgen.run(finetuning(folder, name, data), tmp_path / f"{name}-run").folder, tmp_path / f"{name}-out"
        )
    assert transformers.AutoTokenizer.from_pretrained(tmp_path / "llama-out")("w0").input_ids == [9, 1]
    generation = transformers.GenerationConfig.from_pretrained(tmp_path / "gpt-out")
    assert (generation.eos_token_id, generation.temperature) == ([1, 2], 0.6)


@pytest.mark.release
def test_an_untraceable_model_is_exported_for_transformers_and_verified(tmp_path, monkeypatch):
    monkeypatch.setattr("fedgen.server.exports.export_model.program_of", lambda *given: None)
    run = fedgen.run(finetuning(save_language_models(tmp_path), "llama", CLASSES), tmp_path / "run").folder
    with pytest.raises(fedgen.SettingError, match="holds a model for transformers"):
        fedgen.predict(fedgen.export(run, tmp_path / "out"), ["w1"])
    monkeypatch.setattr(
        "fedgen.server.exports.pretrained._save_tokenizer", lambda *given: word_tokenizer().save_pretrained(given[2])
    )
    with pytest.raises(fedgen.SettingError, match="transformers differ"):
        fedgen.export(run, tmp_path / "wrong")
