"""Classes as words in the gap of a prompt; small models with random weights stand for real ones."""

from pathlib import Path
from typing import Any

import pytest
import torch
from saved_models import PIECES, TEXTS, save_models

from fedgen import Experiment, Result, run
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.models.hub.prompt import CERTAINTY, Prompted
from fedgen.models.hub.prompt_trial import PROMPT_FINDINGS, PromptFindings, find_once, make_for_device
from fedgen.server.exports.export_model import export_model

transformers = pytest.importorskip("transformers", reason='pip install ".[hub]" runs this test')

pytestmark = pytest.mark.needs("hub")

PROMPT = "the {text} a {gap} ."


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = save_models(tmp_path_factory.mktemp("prompted"))
    sizes = {"vocab_size": len(PIECES), "hidden_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2}
    saved = {
        "bert": transformers.BertForMaskedLM(transformers.BertConfig(**sizes, intermediate_size=8)),
        "distilbert": transformers.DistilBertForMaskedLM(
            transformers.DistilBertConfig(vocab_size=len(PIECES), dim=8, n_layers=2, n_heads=2, hidden_dim=8)
        ),
    }
    for name, model in saved.items():
        model.save_pretrained(folder / name)
    transformers.BertModel(saved["bert"].config).save_pretrained(folder / "encoder")
    transformers.BertTokenizer.from_pretrained(folder / "bert").save_pretrained(folder / "encoder")
    return folder


def experiment(folder: Path, name: str, method: str = "sgd", **tables: Any) -> Experiment:
    return Experiment(
        data={
            "dataset": {"name": "tokenised", "train": "texts.csv", "test": "texts.csv", "label": "two", "length": 10},
            "clients": 2, "partition": "iid", "validation": 0,
        },
        model={"name": str(folder / name), "prompt": PROMPT, "words": ["cat", "the"]},
        training={"method": method},
        federation={"rounds": 2, "cohort": 1.0},
        runtime={"backend": "serial", "data_dir": str(folder)},
        tracking={"report": False},
    ).replace(**tables)  # fmt: skip


@pytest.mark.ci
@pytest.mark.parametrize("name", ["bert", "distilbert", "gpt"])
def test_scores_are_those_of_the_whole_model_for_the_whole_sentence(name: str, folder: Path) -> None:
    federation = Federation(experiment(folder, name))
    module = federation.learner.model.module.eval()
    assert isinstance(module, Prompted)
    assert module.last.rpartition(".")[2] == {"bert": "attention", "distilbert": "sa_layer_norm"}.get(name, module.last)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder / name)
    masked = name != "gpt"
    whole = getattr(transformers, f"AutoModelFor{'Masked' if masked else 'Causal'}LM")
    saved = whole.from_pretrained(folder / name).float().eval()
    words = [tokenizer(f" {word}", add_special_tokens=False)["input_ids"][0] for word in ("cat", "the")]
    found, wanted = [], []
    for place, text in enumerate(TEXTS):
        with torch.no_grad():
            scores = module(federation.dataset.x[place : place + 1])
            if masked:
                tokens = tokenizer(f"the {text} a [MASK] .", return_tensors="pt")["input_ids"]
                gap = int((tokens == tokenizer.mask_token_id).nonzero()[0, 1])
            else:
                parts = [tokenizer(part)["input_ids"] for part in ("the ", text, " a")]
                tokens = torch.tensor([[token for part in parts for token in part]])
                gap = -1
            expected = saved(input_ids=tokens).logits[:, gap, words]
        found.append(scores)
        wanted.append(CERTAINTY * expected)
    offset = found[0] - wanted[0]  # by which common words score 0
    torch.testing.assert_close(torch.cat(found), torch.cat(wanted) + offset, rtol=1e-3, atol=2e-4)
    with torch.no_grad():  # of any length, in one batch
        each = torch.cat([module(row[None]) for row in federation.dataset.x])
        torch.testing.assert_close(module(federation.dataset.x), each, rtol=1e-4, atol=1e-5)


@pytest.mark.release
@pytest.mark.parametrize("method", ["sgd", "scaffold", "spsa"])
def test_every_method_trains_a_prompt_model(method: str, folder: Path, tmp_path: Path) -> None:
    result: Result = run(experiment(folder, "bert", method), tmp_path / "run")
    assert result.state == "completed", result.message
    predictions = result.predict(TEXTS)
    assert len(predictions.labels) == len(TEXTS)
    exported = export_model(result.folder, tmp_path / "exported")
    assert not (exported / "config.json").exists(), "transformers knows no model with so few words"


@pytest.mark.ci
@pytest.mark.parametrize("trained", ["head", "lora", "biases"])
def test_the_last_layer_has_the_label_words_alone(trained: str, folder: Path) -> None:
    shapes = Federation(experiment(folder, "bert", model={"trained": trained})).learner.model.parameters.shapes
    assert (2, 8) in shapes.values()
    assert not any("word_embeddings.weight" in name and "parametriz" not in name for name in shapes)


@pytest.mark.ci
def test_a_model_without_a_language_head_is_refused(folder: Path) -> None:
    with pytest.raises(SettingError, match="has no pretrained language-model head"):
        Federation(experiment(folder, "encoder"))


@pytest.mark.ci
@pytest.mark.parametrize(
    ("model", "message"),
    [
        ({"prompt": "It was {gap}."}, r"expected \{text\} and then \{gap\}"),
        ({"words": ["cat"]}, "1 words for the classes x, y"),
        ({"words": ["cat", "a cat"]}, "'a cat' is 2 tokens"),
    ],
)
def test_errors_are_explained(model: dict[str, Any], message: str, folder: Path) -> None:
    with pytest.raises(SettingError, match=message):
        Federation(experiment(folder, "bert", model=model))


@pytest.mark.ci
def test_each_precision_has_its_own_findings(folder: Path, gpu: torch.device) -> None:
    """A run after one with tf32 must not get that run's bits."""
    trials = []

    def run_trial(device: torch.device) -> PromptFindings:
        trials.append(device)
        return PromptFindings("", (float(len(trials)),), ())

    def find(precision: str) -> Any:
        return make_for_device(lambda: find_once(str(folder), PROMPT, torch.nn.Module(), run_trial), "cuda", precision)

    assert [find(precision).mean for precision in ("tf32", "float32", "tf32")] == [(1.0,), (2.0,), (1.0,)]
    Federation(experiment(folder, "bert", training={"device": "cuda", "precision": "tf32"}))
    assert any(key.precision == "tf32" and key.revision != str(folder) for key in PROMPT_FINDINGS)
