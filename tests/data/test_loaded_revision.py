"""A model object gets the tokenizer, image processor and base model of the revision that it was loaded at."""

import json

import pytest
import torch

import fedgen
from fedgen.data.loaded_revision import has_unknown_weights, loaded_commit
from fedgen.federation.defaults.hub_revisions import pin_revisions
from fedgen.federation.model.hugging_face_objects import _image_format

pytestmark = pytest.mark.transformers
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
