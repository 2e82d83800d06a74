"""A model object gets the tokenizer, image processor and base model of the revision that it was loaded at."""

import json
import shutil

import pytest
import torch
from safetensors.torch import load_file

import fedgen
from fedgen.data.hub_models import HubSnapshot
from fedgen.data.loaded_revision import has_unknown_weights, loaded_commit
from fedgen.federation.defaults.hub_revisions import list_hub_models, pin_revisions
from fedgen.federation.model.hugging_face_objects import _image_format
from fedgen.files.folders import MODEL_FILES
from fedgen.server.pools.project.snapshot import snapshot_for

pytestmark = pytest.mark.needs("hub")
transformers = pytest.importorskip("transformers")

NAME, OLD, NEW = "lab/reviews", "1" * 40, "2" * 40
WORDS = ["good", "bad", "film", "book"]
SIZES = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}


@pytest.fixture
def publish(tmp_path, monkeypatch):
    """Return a function that puts a revision into an empty, offline cache of the Hub."""
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    repository = tmp_path / "hub" / "models--lab--reviews"

    def save(branch, commit, words=WORDS, seed=0):
        folder = repository / "snapshots" / commit
        tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *words]
        transformers.BertTokenizer(vocab={token: i for i, token in enumerate(tokens)}).save_pretrained(folder)
        torch.manual_seed(seed)
        config = transformers.BertConfig(vocab_size=len(tokens), **SIZES)
        transformers.BertForSequenceClassification(config).save_pretrained(folder)
        (repository / "refs").mkdir(exist_ok=True)
        (repository / "refs" / branch).write_text(commit)
        return folder

    return save


def load(**arguments):
    return transformers.AutoModelForSequenceClassification.from_pretrained(NAME, **arguments)


def experiment_of(model, folder, **dataset):
    file = folder / "reviews.csv"
    file.write_text("text,category\n" + "".join(f"good film {i},1\nbad film {i},0\n" for i in range(10)))
    return fedgen.Experiment(
        data={"dataset": {"name": "tokenised", "train": str(file), "length": 8, **dataset}, "clients": 2},
        model={"name": model},
        federation={"rounds": 1},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "float16"])
@pytest.mark.parametrize(("branch", "commit"), [("v1", OLD), ("main", NEW)])
def test_the_tokenizer_is_that_of_the_loaded_revision(publish, tmp_path, branch, commit, dtype):
    publish("v1", OLD)
    publish("main", NEW, WORDS[::-1], seed=1)
    model = load(revision=branch, dtype=dtype).float()
    assert pin_revisions(experiment_of(model, tmp_path)).data.dataset.params["revision"] == commit
    assert not has_unknown_weights(model)


def test_equal_weights_warn_only_if_the_tokenizers_differ_and_none_is_chosen(publish, tmp_path):
    publish("main", NEW)
    publish("v1", OLD)
    model = load(revision="v1")
    assert pin_revisions(experiment_of(model, tmp_path)).data.dataset.params["revision"] == NEW
    publish("main", NEW, WORDS[::-1])
    with pytest.warns(UserWarning, match=f"{NEW}.*{OLD}.*data.dataset.revision"):
        pin_revisions(experiment_of(model, tmp_path))
    assert pin_revisions(experiment_of(model, tmp_path, revision="v1")).data.dataset.params["revision"] == OLD


def test_weights_that_the_cache_lacks_get_a_note(publish, tmp_path):
    publish("main", OLD)
    model = load()
    for weight in model.parameters():
        weight.data += 1
    result = fedgen.run(experiment_of(model, tmp_path), tmp_path / "run")
    assert "its revision is unknown" in (result.folder / "events.jsonl").read_text()


def test_the_image_processor_is_that_of_the_loaded_revision(publish):
    for seed, (branch, commit) in enumerate([("v1", OLD), ("main", NEW)]):
        processor = {"size": 8, "image_mean": [seed / 2] * 3, "image_std": [1.0] * 3}
        (publish(branch, commit, seed=seed) / "preprocessor_config.json").write_text(json.dumps(processor))
    assert [_image_format(load(revision=branch), (3, 8, 8)).mean[0] for branch in ("v1", "main")] == [0, 0.5]


@pytest.mark.release
def test_the_adapter_of_an_earlier_revision_is_exported(publish, tmp_path):
    peft = pytest.importorskip("peft")
    publish("v1", OLD)
    publish("main", NEW, seed=1)
    model = peft.get_peft_model(load(revision="v1"), peft.LoraConfig(task_type="SEQ_CLS", r=2))
    assert loaded_commit(model) == OLD
    result = fedgen.run(experiment_of(model, tmp_path), tmp_path / "run")
    folder = fedgen.export(result.folder, tmp_path / "adapter", adapter=True)
    assert json.loads((folder / "adapter_config.json").read_text())["revision"] == OLD
    assert OLD in (folder / "README.md").read_text()


def with_bin_weights(folder):
    torch.save(load_file(folder / "model.safetensors"), folder / "pytorch_model.bin")
    (folder / "model.safetensors").unlink()


def without_weights(folder):
    (folder / "model.safetensors").unlink()


@pytest.mark.release(unless=["with_bin_weights-{'revision': 'main'}"])
@pytest.mark.parametrize("dataset", [{}, {"revision": "main"}, {"tokenizer": NAME}], ids=str)
@pytest.mark.parametrize("change_cache", [with_bin_weights, without_weights])
def test_an_object_needs_only_the_small_files_of_the_cache(change_cache, dataset, publish, tmp_path):
    folder = publish("main", NEW)
    experiment = experiment_of(load(), tmp_path, **dataset)
    change_cache(folder)
    pinned = pin_revisions(experiment)
    assert (pinned.data.dataset.params["tokenizer"], pinned.data.dataset.params["revision"]) == (NAME, NEW)
    assert [snapshot.folder for snapshot in list_hub_models(pinned)] == [folder]
    sent = snapshot_for(pinned, (), is_remote=True).inputs[MODEL_FILES, NAME]
    assert "tokenizer.json" in [file.path.name for file in sent]


@pytest.mark.release
def test_a_run_resumes_where_the_weights_beside_its_tokenizer_are_missing(publish, tmp_path):
    folder = publish("main", NEW)
    experiment = experiment_of(load(), tmp_path)
    result = fedgen.run(experiment, tmp_path / "run")
    without_weights(folder)
    assert fedgen.resume(result.folder, rounds=2, experiment=experiment).state == "completed"


def test_the_image_processor_beside_bin_weights_is_found(publish):
    folder = publish("main", NEW)
    (folder / "preprocessor_config.json").write_text(json.dumps({"size": 8, "image_mean": [0.25] * 3}))
    with_bin_weights(folder)
    assert _image_format(load(), (3, 8, 8)).mean[0] == 0.25


@pytest.mark.parametrize("has_configuration", [False, True])
def test_an_object_from_another_cache_names_the_variable_to_set(has_configuration, publish, tmp_path, monkeypatch):
    publish("main", NEW)
    other_cache = shutil.copytree(tmp_path / "hub", tmp_path / "scratch")
    for file in (tmp_path / "hub").glob("*/snapshots/*/*"):
        if not (has_configuration and file.name == "config.json"):
            file.unlink()
    experiment = experiment_of(load(cache_dir=other_cache), tmp_path)
    with pytest.raises(fedgen.SettingError, match=r"cache_dir.*HF_HUB_CACHE"):
        pin_revisions(experiment)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(other_cache))
    assert pin_revisions(experiment).data.dataset.params["revision"] == NEW


def test_a_tokenizer_is_fetched_without_the_weights(publish, monkeypatch):
    folder = publish("main", NEW)
    patterns = []

    def download(allow_patterns, **others):
        patterns.extend(allow_patterns)
        return str(folder)

    monkeypatch.setattr("huggingface_hub.snapshot_download", download)
    assert HubSnapshot.of_small_files(NAME).revision == NEW
    assert patterns == ["*.json", "README.md"]
