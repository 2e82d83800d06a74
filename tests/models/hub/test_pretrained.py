"""Models and tokenizers of Hugging Face's transformers; the tests need that package."""

import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from plain_methods import watching_graphs
from safetensors.torch import load_file
from saved_models import TEXTS, save_models

from fedgen import Experiment, Result, run
from fedgen.contracts.targets import Targets
from fedgen.data.language.texts import pad_tokens
from fedgen.federation import Federation
from fedgen.models.hub.pretrained import Transformers
from fedgen.models.hub.pretrained_tokens import TransformersTokenizer as Tokens

transformers = pytest.importorskip("transformers", reason="pip install transformers runs this test")

pytestmark = pytest.mark.needs("hub")

MEASURES = {"loss": "token_cross_entropy", "metrics": ["perplexity"]}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save_models(tmp_path_factory.mktemp("pretrained"))


def experiment(folder: Path, name: str, dataset: dict[str, Any], model: dict[str, Any], method: str) -> Experiment:
    own = {"folder": str(folder / name)}
    files = {"train": "texts.csv", "test": "texts.csv", "length": 8, "tokenizer": "transformers", "parameters": own}
    return Experiment(
        data={"dataset": files | dataset, "clients": 2, "partition": "iid", "validation": 0},
        model={"name": "transformers", **own, **model},
        training={"method": method},
        federation={"rounds": 2, "cohort": 1.0},
        runtime={"backend": "serial", "data_dir": str(folder)},
        tracking={"report": False},
    )


LABELLED = {"name": "tokenised", "label": "three"}
KINDS = {
    "BERT as a classifier": ("bert", LABELLED, {}),
    "GPT-2 as a classifier": ("gpt", LABELLED, {}),
    "GPT-2 as a language model": ("gpt", {"name": "corpus"}, MEASURES),
}


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("method", ["sgd", "spsa"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_folder_is_trained_and_its_weights_go_back_into_it(
    kind: str, method: str, folder: Path, tmp_path: Path
) -> None:
    name, dataset, model = KINDS[kind]
    chosen = experiment(folder, name, dataset, model, method)
    result: Result = run(chosen, tmp_path / "run")
    assert result.state == "completed", result.message
    shutil.copytree(folder / name, tmp_path / "tuned")
    shutil.copy(result.folder / "model.safetensors", tmp_path / "tuned")
    loader = transformers.AutoModelForCausalLM if model else transformers.AutoModelForSequenceClassification
    settings = {} if model else {"num_labels": 3}
    tuned, loading_info = loader.from_pretrained(
        tmp_path / "tuned", dtype=torch.float32, output_loading_info=True, **settings
    )
    assert (set(loading_info["missing_keys"]), set(loading_info["mismatched_keys"])) == (set(), set())
    module = Federation(chosen).learner.model.module
    module.load_state_dict(load_file(result.folder / "model.safetensors"))
    ids = torch.tensor([[5, 6, 7, 5]])
    with torch.no_grad():
        torch.testing.assert_close(module.eval()(ids), tuned.eval()(ids).logits)


@pytest.mark.release
@pytest.mark.parametrize(("name", "trained"), [("bert", "all"), ("bert", "head"), ("gpt", "biases"), ("gpt", "lora")])
def test_spsa_records_no_graph_and_finds_the_same_layers(name: str, trained: str, folder: Path, tmp_path: Path) -> None:
    chosen = experiment(folder, name, LABELLED, {"trained": trained}, "spsa")
    with watching_graphs() as graphs:
        run(chosen, tmp_path / "run")
    assert set(graphs) == {False}
    found = Federation(chosen).learner.model
    expected = Federation(experiment(folder, name, LABELLED, {"trained": trained}, "sgd")).learner.model
    assert found.layout.shapes == expected.layout.shapes
    assert found.last_layer == expected.last_layer
    assert (found.frozen.calls, found.frozen.uncached) == (expected.frozen.calls, expected.frozen.uncached)


@pytest.mark.ci
def test_every_text_ends_with_an_end_token(folder: Path) -> None:
    """Texts that are joined would otherwise run into each other. A last token of the tokenizer's own is enough."""
    for name, last in {"gpt": "<|endoftext|>", "bert": "[SEP]"}.items():
        tokenizer = Tokens(folder=str(folder / name))
        number = tokenizer.names(folder).index(last)
        rows = [*tokenizer.encode([*TEXTS, ""], folder)]
        assert [row.count(number) for row in rows] == [1] * len(rows)
        assert {row[-1] for row in rows} == {number}


@pytest.mark.ci
@pytest.mark.parametrize("name", ["bert", "gpt"])
def test_padding_does_not_change_the_outputs(name: str, folder: Path) -> None:
    tokenizer = Tokens(folder=str(folder / name))
    rows = [*tokenizer.encode(["the cat!", "a"], folder)]
    module = Transformers(targets=Targets("classes", 3), folder=str(folder / name)).module((16,), 3).eval()
    with torch.no_grad():
        short, long = (module(pad_tokens(rows, length, tokenizer.padding)) for length in (12, 16))
        alone = module(torch.tensor(rows[:1]))
    torch.testing.assert_close(short, long)
    torch.testing.assert_close(short[:1], alone)


@pytest.mark.ci
def test_a_head_with_the_same_number_of_classes_is_kept(folder: Path) -> None:
    """As transformers does."""
    saved = load_file(folder / "bert/model.safetensors")["classifier.weight"]
    two, three = (
        Transformers(targets=Targets("classes", classes), folder=str(folder / "bert"))
        .module((8,), classes)
        .state_dict()
        for classes in (2, 3)
    )
    assert torch.equal(two["classifier.weight"], saved)
    assert three["classifier.weight"].shape == (3, 8)
