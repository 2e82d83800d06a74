"""Texts as tokens, and the language models that learn from them."""

import csv
import gzip
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from messages import missing

from fedgen import Experiment, run
from fedgen.contracts.targets import IGNORED
from fedgen.data.language.byte_pairs import BytePairs
from fedgen.data.language.tokenised import Corpus, Tokenised
from fedgen.errors import SettingError
from fedgen.files.table import read_columns
from fedgen.models.builtin.gpt import Gpt

LINES = ["the cat sat,a,x", 'the dog said "no",b,y', "a cat né,a,x", "the end,b,x"]


def written(tokens) -> str:
    """Return the text that the names of byte tokens spell."""
    return "".join(tokens).encode("latin-1").decode()


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The same texts with commas and a header, and with tabs, compressed, without a header."""
    with (tmp_path / "texts.csv").open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows(line.split(",") for line in ["text,label,who", *LINES])
    (tmp_path / "texts.tsv.gz").write_bytes(gzip.compress("\n".join(LINES).replace(",", "\t").encode()))
    return tmp_path


def test_columns_are_read_from_every_form_of_file(folder: Path) -> None:
    columns = [list(column) for column in zip(*(line.split(",") for line in LINES), strict=True)]
    assert read_columns(folder / "texts.csv", ["text", "who"]) == [columns[0], columns[2]]
    assert read_columns(folder / "texts.tsv.gz", ["1", "0"]) == [columns[1], columns[0]]


@pytest.mark.parametrize("columns", [["3"], ["text"]], ids=["number", "name"])
def test_missing_columns_are_named(columns: list[str], folder: Path) -> None:
    with pytest.raises(SettingError, match=rf"texts\.tsv\.gz has no column '{columns[0]}'"):
        read_columns(folder / "texts.tsv.gz", columns)


def test_byte_pair_encoding_round_trips_and_is_shared_by_corpora(folder: Path) -> None:
    tokenizer = BytePairs(files=("texts.csv:text",), pairs=6)
    names = tokenizer.names(folder)
    texts = ["The cat né, 中文!", ""]
    rows = [*tokenizer.encode(texts, folder)]
    assert [written(names[token] for token in row) for row in rows] == ["the cat né, 中文!\n", "\n"]
    assert " cat" in names
    assert names[rows[0][1]] == " cat"
    assert [*BytePairs(files=("texts.tsv.gz:0",), pairs=6).encode(texts, folder)] == rows
    with pytest.raises(SettingError, match=r"named FILE:COLUMN, got 'texts\.csv'"):
        BytePairs(files=("texts.csv",)).names(folder)


@pytest.mark.parametrize(
    ("files", "is_tested_on_banking77"),
    [
        ({"train": "texts.csv"}, False),
        ({"train": "texts.csv", "test": "texts.csv"}, False),
        ({"train": "banking77/part.csv"}, True),
        ({}, True),
    ],
    ids=["only train", "both", "part of banking77", "defaults"],
)
def test_only_banking77_is_tested_on_its_test_file(files, is_tested_on_banking77, folder):
    (folder / "banking77").mkdir()
    for name in ("train", "part", "test"):
        (folder / f"banking77/{name}.csv").write_text("text\nmy card is lost\n")
    corpus = Corpus(**files, parameters={"files": ["texts.csv:text"], "pairs": 0}, length=4).load(folder)
    assert ("my card" in written(map(chr, corpus.test_x.flatten()))) == is_tested_on_banking77


def test_a_corpus_is_split_into_sequences_per_client(folder: Path) -> None:
    tokens = {"tokenizer": "byte_pairs", "parameters": {"files": ["texts.csv:text"], "pairs": 0}}
    files = {"train": "texts.csv", "test": "texts.csv"}
    corpus = Corpus(**files, **tokens, client="who", length=8).load(folder)  # type: ignore[arg-type]
    assert corpus.clients == ("x", "y")
    joined = {name: written(map(chr, corpus.x[corpus.client == each].flatten())) for each, name in enumerate("xy")}
    assert joined["y"].rstrip("\0") == 'the dog said "no"\n'
    assert joined["x"].startswith("the cat sat\na cat né\nthe end")
    assert torch.equal(corpus.y[0, :-1], corpus.x[0, 1:])
    assert corpus.y[corpus.client == 0][-1, -1] == IGNORED
    labelled = Tokenised(**files, **tokens, label="label", client="who", length=9).load(folder)  # type: ignore[arg-type]
    assert written(map(chr, labelled.x[0])) == "the cat \n", "the last token is kept"
    assert labelled.y.tolist() == [0, 1, 0, 1]
    assert labelled.client is not None
    assert labelled.client.tolist() == [0, 1, 0, 0]


def test_a_causal_transformer_sees_no_later_token() -> None:
    model = Gpt(width=8, layers=2, heads=2).module((6,), 11)
    ids = torch.tensor([[1, 2, 3, 4, 5, 6], [1, 2, 3, 9, 9, 9]])
    with torch.no_grad():
        found = model(ids)
    assert found.shape == (2, 6, 11)
    torch.testing.assert_close(found[0, :3], found[1, :3])
    assert not torch.allclose(found[0, 3], found[1, 3])


def test_truncated_texts_are_counted(folder: Path) -> None:
    tokens = {"tokenizer": "byte_pairs", "parameters": {"files": ["texts.csv:text"], "pairs": 0}}
    files = {"train": "texts.csv", "test": "texts.csv", "label": "label", "client": "who"}
    remarks = Tokenised(**files, **tokens, length=12).load(folder).remarks  # type: ignore[arg-type]
    assert len(remarks) == 2
    assert not missing(remarks[0], "texts.csv", "1 of 4", "12 tokens", "has 18")
    assert Tokenised(**files, **tokens, length=18).load(folder).remarks == ()  # type: ignore[arg-type]


FILES = {"train": "texts.csv", "test": "texts.csv", "length": 8}
MEASURES = {"loss": "token_cross_entropy", "metrics": ["perplexity"]}
GPT = {"name": "gpt", "width": 8, "layers": 1, "heads": 2, **MEASURES}


def language(folder: Path, dataset: dict[str, Any], model: dict[str, Any], training: dict[str, Any]) -> Experiment:
    """Two rounds of two clients."""
    return Experiment(
        data={"dataset": FILES | dataset, "clients": 2, "partition": "iid", "validation": 0},
        model=model,
        training=training,
        federation={"rounds": 2, "cohort": 1.0},
        runtime={"backend": "serial", "data_dir": str(folder)},
        tracking={"report": False},
    )


@pytest.mark.release
def test_a_language_model_is_trained_then_finetuned_without_gradients(folder: Path) -> None:
    """The metric is exp of the mean loss, and the finetuning begins with the trained weights."""
    corpus = {"name": "corpus", "parameters": {"files": ["texts.csv:text"], "pairs": 4}}
    trained = run(language(folder, corpus, GPT, {"optimizer": {"name": "adam", "lr": 0.01}}), folder / "trained")
    assert trained.metrics["perplexity"] == pytest.approx(math.exp(trained.metrics["loss"]))
    assert trained.history["perplexity"][1] < trained.history["perplexity"][0]
    model = {**GPT, "weights": str(trained.folder / "model.safetensors"), "trained": "head"}
    barely = {"method": "spsa", "optimizer": {"lr": 1e-6}}
    tuned = run(language(folder, corpus, model, barely), folder / "tuned")
    assert tuned.metrics["perplexity"] == pytest.approx(trained.metrics["perplexity"], rel=1e-3)


@pytest.mark.parametrize("head", ["text", '"Text" ', None], ids=["named", "in quotation marks", "no header"])
def test_a_corpus_of_one_column_is_never_split_at_a_delimiter(head: str | None, tmp_path: Path) -> None:
    texts = ["the cat sat", "a dog ran", "so it is", "we like tea", "birds can fly"]
    if head is not None:
        texts = [f"{text}, they say" for text in texts]
    (tmp_path / "texts.csv").write_text("\n".join([*([head] if head else []), *texts]) + "\n")
    assert read_columns(tmp_path / "texts.csv", ["text" if head else "0"]) == [texts]
