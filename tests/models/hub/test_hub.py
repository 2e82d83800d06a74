"""Pretrained models by their names; most tests save small ones in folders, and need the packages of the extra "hub"."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import sites
import torch
from saved_models import TEXTS, save_models

from fedgen import Experiment, Result, export, registry, resume, run, sweep
from fedgen.data.hub_models import HubSnapshot
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.models.hub.task_modules import Outputs
from fedgen.models.trained_subsets import reinitialised_parameters

transformers = pytest.importorskip("transformers", reason='pip install ".[hub]" runs this test')

pytestmark = pytest.mark.needs("hub")


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save_models(tmp_path_factory.mktemp("pretrained"))


def experiment(folder: Path, name: str, label: str = "three", rounds: int = 2, **model: Any) -> Experiment:
    return Experiment(
        data={
            "dataset": {"name": "tokenised", "train": "texts.csv", "test": "texts.csv", "label": label, "length": 16},
            "clients": 2,
            "partition": "iid",
            "validation": 0,
        },
        model={"name": str(folder / name), **model},
        federation={"rounds": rounds, "cohort": 1.0},
        runtime={"backend": "serial", "data_dir": str(folder)},
        tracking={"report": False},
    )


@pytest.mark.ci
def test_a_model_name_is_the_only_setting_needed(folder: Path, tmp_path: Path) -> None:
    result: Result = run(experiment(folder, "distilbert"), tmp_path / "run")
    assert result.state == "completed", result.message
    predictions = result.predict(TEXTS)
    assert len(predictions.labels) == len(TEXTS)
    assert predictions.classes == ("a", "b", "c")
    (model,) = json.loads((result.folder / "environment.json").read_text())["pretrained"]["models"]
    assert model["name"] == str(folder / "distilbert")
    assert [*model["sha256"]] == ["model.safetensors"]


@pytest.mark.ci
@pytest.mark.parametrize("trained", ["head", "biases", {"name": "names", "patterns": ["*layer.1*"]}, {"name": "lora"}])
def test_layers_without_pretrained_weights_are_always_trained(trained: Any, folder: Path) -> None:
    """DistilBERT has a random layer below its head."""
    model = Federation(experiment(folder, "distilbert", trained=trained)).learner.model
    fresh = {f"model.{layer}.{part}" for layer in ("pre_classifier", "classifier") for part in ("weight", "bias")}
    assert reinitialised_parameters(model.module) == fresh
    assert fresh <= model.parameters.shapes.keys()
    assert not any("word_embeddings.weight" in name for name in model.parameters.shapes if "parametriz" not in name)


@pytest.mark.ci
def test_texts_are_as_long_as_the_longest_of_their_batch(folder: Path) -> None:
    module = Federation(experiment(folder, "bert")).learner.model.module
    assert isinstance(module, Outputs)
    lengths = []
    module.model.bert.register_forward_hook(lambda part, inputs, outputs: lengths.append(outputs[0].shape[1]))
    module(torch.tensor([[2, 5, 3] + [0] * 13, [2, 5, 5, 6, 3] + [0] * 11]))
    assert lengths == [5]


@pytest.mark.ci
def test_outputs_are_found_by_the_names_of_classes(folder: Path) -> None:
    """The saved model has Y before X, and the data x before y."""
    module = Federation(experiment(folder, "bert", label="two")).learner.model.module.eval()
    saved = transformers.AutoModelForSequenceClassification.from_pretrained(folder / "bert").eval()
    ids = torch.tensor([[2, 5, 6, 3]])
    with torch.no_grad():
        torch.testing.assert_close(module(ids), saved(ids).logits.flip(1))


@pytest.mark.ci
def test_other_weights_are_refused(folder: Path, tmp_path: Path) -> None:
    shutil.copytree(folder, tmp_path / "own")
    result = run(experiment(tmp_path / "own", "bert"), tmp_path / "run")
    shutil.copy(tmp_path / "own/distilbert/model.safetensors", tmp_path / "own/bert")
    with pytest.raises(SettingError, match="the model has changed; restore it"):
        resume(result.folder, rounds=3)


@pytest.mark.ci
def test_all_runs_of_a_study_have_one_model(folder: Path, tmp_path: Path) -> None:
    shutil.copytree(folder, tmp_path / "own")
    asked = experiment(tmp_path / "own", "bert", rounds=1)
    sweep(asked, out=tmp_path / "study", seeds=1)
    shutil.copy(tmp_path / "own/distilbert/model.safetensors", tmp_path / "own/bert")
    with pytest.raises(SettingError, match="the model has changed; restore it"):
        sweep(asked, out=tmp_path / "study", seeds=2)


@pytest.mark.ci
def test_the_optimiser_suits_what_is_trained(folder: Path) -> None:
    chosen = experiment(folder, "bert")
    assert (chosen.training.optimizer.name, chosen.training.optimizer.params["lr"]) == ("adam", 5e-5)
    assert chosen.replace(model={"trained": "head"}).training.optimizer.params["lr"] == 3e-3
    assert chosen.replace(model={"name": "mlp"}).training.optimizer.name == "sgd"
    assert chosen.replace(training={"optimizer": {"lr": 0.01}}).training.optimizer.params["lr"] == 0.01
    assert Experiment().replace(model={"name": "a/b"}).training.optimizer.name == "adam"


@pytest.mark.release
def test_images_are_classified_and_encoded(folder: Path, tmp_path: Path) -> None:
    name = str(folder / "vit")
    finetuned = Experiment(
        data={"clients": 2}, model={"name": name}, federation={"rounds": 1}, runtime={"backend": "serial"}
    )
    assert run(finetuned, tmp_path / "finetuned").state == "completed"
    encoded = {"name": "encoded", "dataset": "digits", "encoder": name}
    with_head = finetuned.replace(
        data={"dataset": encoded}, model={"name": "logistic"}, runtime={"data_dir": str(tmp_path)}
    )
    result = run(with_head, tmp_path / "encoded-run")
    assert Federation(with_head).dataset.input_shape == (8,)
    assert len(result.predict(torch.rand(3, 1, 8, 8)).labels) == 3


@pytest.mark.release
def test_sites_use_the_model_that_the_server_names(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They name files of texts, and the server a model."""
    monkeypatch.chdir(folder)
    lines = (folder / "texts.csv").read_text().splitlines()
    for number, name in enumerate(sites.NAMES):
        (tmp_path / f"{name}.csv").write_text("\n".join([lines[0], *lines[1 + 4 * number : 5 + 4 * number]]))
    transport = sites.MemoryTransport({name: sites.site(tmp_path, name, data=f"{name}.csv") for name in sites.NAMES})
    monkeypatch.setattr("fedgen.plugins.sites.server.participation.open_transport", lambda file: transport)
    file = sites.sites_file(tmp_path)
    test = 'test = { name = "tokenised", train = "texts.csv", test = "texts.csv", label = "three", length = 16 }'
    file.write_text(file.read_text().replace('test = "digits"', test))
    asked = Experiment(
        model={"name": "./distilbert"},
        federation={"rounds": 1},
        runtime={"sites": str(file), "data_dir": str(folder)},
        tracking={"report": False},
    )
    result = run(asked, tmp_path / "run")
    assert result.state == "completed", result.message
    assert result.metrics["accuracy"] is not None
    assert len(result.predict(TEXTS).labels) == len(TEXTS)


@pytest.mark.ci
@pytest.mark.release(unless=["bert"])
@pytest.mark.parametrize("name", ["distilbert", "bert"])
def test_transformers_opens_what_is_exported(name: str, folder: Path, tmp_path: Path) -> None:
    result = run(experiment(folder, name, label="two", rounds=1), tmp_path / "run")
    opened = transformers.pipeline("text-classification", model=str(export(result.folder, tmp_path / "exported")))
    expected = result.predict(TEXTS)
    answers = opened(TEXTS, top_k=None)
    likeliest = [max(answer, key=lambda each: each["score"]) for answer in answers]
    assert [each["label"].lower() for each in likeliest] == [*expected.labels]
    assert [each["score"] for each in likeliest] == pytest.approx(expected.probabilities.max(1), abs=1e-5)
    assert "pipeline(" in (tmp_path / "exported/README.md").read_text()


def refused(name: str, revision: str | None = None) -> str:
    with pytest.raises(SettingError) as error:
        HubSnapshot.of(name, revision)
    return str(error.value)


class Answer:
    """As the hub gives one."""

    def __init__(self, status: int) -> None:
        self.status_code = status


class HubError(Exception):
    def __init__(self, status: int) -> None:
        super().__init__(f"status {status}")
        self.response = Answer(status)


class GatedRepoError(HubError): ...


class OfflineModeIsEnabled(ConnectionError): ...


@pytest.mark.parametrize(
    ("cause", "words"),
    [
        (HubError(404), "nor a hub model that you can access"),
        (HubError(401), "nor a hub model that you can access"),
        (GatedRepoError(401), "request access at https://huggingface.co/a/b"),
        (OfflineModeIsEnabled("off"), "HF_HUB_OFFLINE forbids"),
        (ConnectionError("Name or service not known"), "the hub cannot be reached (Name or service not known)"),
        (OSError(28, "No space left on device"), "cannot be stored (No space left on device)"),
    ],
)
def test_errors_distinguish_causes(cause: Exception, words: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def load(**wanted: object) -> str:
        raise cause

    monkeypatch.setattr("huggingface_hub.snapshot_download", load)
    assert words in refused("a/b")


def test_only_the_weights_that_transformers_loads_are_fetched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shards = ["model-1.safetensors", "model-2.safetensors"]
    files = dict.fromkeys([*shards, "consolidated.safetensors", "step-5/model.safetensors", "onnx/a.json"], "")
    files["model.safetensors.index.json"] = json.dumps({"weight_map": dict(zip("ab", shards, strict=True))})
    files |= {"config.json": "{}", "modules.json": '[{"path": ""}, {"path": "dense"}]', "dense/model.safetensors": ""}
    snapshot = tmp_path / "models--a--b/snapshots" / ("ab" * 20)

    def download(allow_patterns: list[str], ignore_patterns: Any = None, **others: object) -> str:
        for name in filter_repo_objects(files, allow_patterns=allow_patterns, ignore_patterns=ignore_patterns):
            (snapshot / name).parent.mkdir(parents=True, exist_ok=True)
            (snapshot / name).write_text(files[name])
        return str(snapshot)

    def offline(*given: object, **others: object) -> str:
        raise OfflineModeIsEnabled("README.md is missing")

    filter_repo_objects = pytest.importorskip("huggingface_hub.utils").filter_repo_objects
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(transformers.AutoTokenizer, "from_pretrained", offline)
    monkeypatch.setattr("huggingface_hub.snapshot_download", download)
    assert [*HubSnapshot.of("a/b").weights] == ["dense/model.safetensors", *shards]
    monkeypatch.setattr("huggingface_hub.snapshot_download", offline)
    assert HubSnapshot.of("a/b", snapshot.name).folder == snapshot
    (snapshot / shards[1]).unlink()
    assert "HF_HUB_OFFLINE forbids" in refused("a/b", snapshot.name)
    files["model.safetensors"] = ""
    monkeypatch.setattr("huggingface_hub.snapshot_download", download)
    assert shards[1] not in HubSnapshot.of("a/b").weights


def test_a_name_that_is_neither_a_folder_nor_a_hub_name_is_refused() -> None:
    assert "is neither a folder nor a hub name" in refused("./no/such/folder")


@pytest.mark.ci
def test_a_run_of_an_earlier_version_resumes_with_the_same_trained_layers(folder: Path, tmp_path: Path) -> None:
    """A layer that no file had stayed as it was below a head."""
    own = {"folder": str(folder / "distilbert"), "trained": "head", "train_new": False}
    dataset = {"name": "tokenised", "tokenizer": "transformers", "parameters": {"folder": own["folder"]}}
    begun = experiment(folder, "distilbert").replace(
        model={"name": "transformers", **own},
        data={"dataset": {**dataset, "train": "texts.csv", "test": "texts.csv", "label": "three", "length": 16}},
    )
    result = run(begun, tmp_path / "run")
    resolved = tmp_path / "run/resolved.toml"
    resolved.write_text(resolved.read_text().replace("train_new = false\n", ""))
    assert resume(result.folder, rounds=3).state == "completed"


TOKENIZERS = {
    "byte_pairs": "differs from the tokenizer that",
    "gpt": "differs from the tokenizer that",
    "distilbert": "",
}


@pytest.mark.ci
@pytest.mark.parametrize("tokenizer", TOKENIZERS)
def test_a_tokenizer_must_be_of_the_models_family(tokenizer: str, folder: Path) -> None:
    name = tokenizer if tokenizer == "byte_pairs" else str(folder / tokenizer)
    asked = experiment(folder, "bert")
    asked = asked.replace(data={"dataset": {**asked.data.dataset.model_dump(), "tokenizer": name}})
    if why := TOKENIZERS[tokenizer]:
        with pytest.raises(SettingError, match=why):
            Federation(asked)
    else:
        assert Federation(asked).experiment.data.dataset.params["tokenizer"] == name


@pytest.mark.ci
def test_inputs_that_a_model_cannot_read_are_named(folder: Path) -> None:
    with pytest.raises(SettingError, match="holds no tokenizer, and reads no texts"):
        Federation(experiment(folder, "vit"))
    with pytest.raises(SettingError, match="'hub' stands for the name of a model"):
        Federation(Experiment(model={"name": "hub"}))
    asked = experiment(folder, "distilbert")
    long = {**asked.data.dataset.model_dump(), "length": 600}
    with pytest.raises(SettingError, match=r"set data\.dataset\.length = 512, or less"):
        Federation(asked.replace(data={"dataset": long}))


SMALLEST = "sentence-transformers/all-MiniLM-L6-v2"


@pytest.mark.ci
def test_a_model_of_the_hub_is_loaded_once(monkeypatch: pytest.MonkeyPatch) -> None:
    try:
        newest = HubSnapshot.of(SMALLEST)
    except SettingError as error:
        if "cannot be reached" not in str(error):
            raise
        pytest.skip(f"it needs a connection: {error}")
    assert newest.record()["licence"] == "apache-2.0"
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    assert HubSnapshot.of(SMALLEST, newest.revision) == newest
    vectors = registry.build("text_encoder", SMALLEST, {"revision": newest.revision}).encode(["a cat", "no"])
    assert vectors.shape == (2, 384)
    torch.testing.assert_close(vectors.norm(dim=1), torch.ones(2))
