"""The four tasks of `language_models.py`. The radii of SPSA's defaults were chosen on other tasks."""

import csv
import gzip
import json
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Any

import torch
from torch.utils.data import TensorDataset

from fedgen import Experiment
from fedgen.files.folders import data_folder

Rows = Sequence[tuple[str, str]]
"""Labels with their texts."""


def build_experiment(data: dict[str, Any], model: dict[str, Any], batch_size: int, rounds: int = 80) -> Experiment:
    """Build a task in which the clients together measure four directions per round."""
    data = {"clients": 2, "partition": "iid", "validation": 0.2, **data}
    method = {"name": "spsa", "samples": 4 // data["clients"]}
    return Experiment(
        data=data,
        model={"save_trained_only": True, **model},
        training={"method": method, "batch_size": batch_size, "threads": 1},
        federation={"rounds": rounds, "cohort": 1.0, "evaluate_every": rounds},
        runtime={"backend": "serial", "checkpoint_every": rounds},
        tracking={"report": False},
    )


def prompted_intents(folder: Path) -> Experiment:
    """A prompted DistilBERT names four intents of Banking77, on four non-IID clients."""
    words = {
        "card_arrival": "delivery",
        "change_pin": "pin",
        "exchange_rate": "currency",
        "terminate_account": "closure",
    }
    train, test = ([row for row in _read_queries(split) if row[0] in words] for split in ("train", "test"))
    dataset = _write_labelled(folder, train, test)
    data = {"dataset": dataset, "clients": 4, "partition": {"name": "dirichlet", "alpha": 0.5}}
    model = {"name": "distilbert/distilbert-base-uncased", "prompt": "{text} About {gap}.", "words": [*words.values()]}
    return build_experiment(data, model, batch_size=2)


def word_problems(folder: Path) -> Experiment:
    """DistilGPT2 models the solutions of GSM8K, in sequences of 64 tokens."""
    train, test = _read_solutions("train", 36), _read_solutions("test", 10)
    dataset = {"name": "corpus", "length": 64, **_write_splits(folder, train, test)}
    return build_experiment({"dataset": dataset}, {"name": "distilbert/distilgpt2"}, batch_size=1, rounds=20)


def finetuned_sentiment(folder: Path) -> Experiment:
    """A DistilBERT that was fine-tuned on SST-2 trains on sentences that it has not seen."""
    dataset = _write_labelled(folder, _read_sentences("test", longest=50), _read_sentences("dev", longest=50))
    model = {"name": "distilbert/distilbert-base-uncased-finetuned-sst-2-english"}
    return build_experiment({"dataset": dataset}, model, batch_size=2, rounds=40)


def new_head(folder: Path) -> Experiment:
    """MiniLM gets a new head for SST-2."""
    train, test = Random(0).sample(_read_sentences("train"), 800), _read_sentences("dev")
    dataset = _write_labelled(folder, train, test)
    model = {"name": "sentence-transformers/all-MiniLM-L6-v2"}
    return build_experiment({"dataset": dataset}, model, batch_size=4)


def build_tiny_model() -> Any:
    """Return a random DistilBERT of two small blocks, for the tests."""
    import transformers

    torch.manual_seed(0)
    config = transformers.DistilBertConfig(vocab_size=8, dim=8, n_layers=2, n_heads=1, hidden_dim=8)
    return transformers.DistilBertForSequenceClassification(config)


def tiny(folder: Path) -> Experiment:
    model = build_tiny_model()
    tokens = torch.randint(1, 8, (40, 4))
    samples = TensorDataset(tokens, tokens[:, 0] % 2)
    data = {"dataset": {"train": samples, "test": samples}, "clients": 4}
    return build_experiment(data, {"name": model}, 2, rounds=2)


def _read_queries(split: str, longest: int = 60) -> Rows:
    with (data_folder(None) / f"banking77/{split}.csv").open(encoding="utf-8", newline="") as file:
        return [(row["category"], row["text"]) for row in csv.DictReader(file) if len(row["text"]) <= longest]


def _read_sentences(split: str, longest: int = 70) -> Rows:
    with gzip.open(data_folder(None) / f"sst2/sentence/{split}.tsv.gz", "rt", encoding="utf-8") as file:
        rows = (line.strip().partition("\t") for line in file)
        return [(label, text) for label, _, text in rows if len(text) <= longest]


def _read_solutions(split: str, count: int) -> Rows:
    with gzip.open(data_folder(None) / f"gsm8k/{split}.jsonl.gz", "rt", encoding="utf-8") as file:
        return [("", json.loads(line)["answer"]) for line in file.readlines()[:count]]


def _write_labelled(folder: Path, train: Rows, test: Rows) -> dict[str, Any]:
    return {"name": "tokenised", "label": "label", **_write_splits(folder, train, test)}


def _write_splits(folder: Path, train: Rows, test: Rows) -> dict[str, Path]:
    folder.mkdir(parents=True, exist_ok=True)
    paths = {"train": folder / "train.csv", "test": folder / "test.csv"}
    for path, rows in zip(paths.values(), (train, test), strict=True):
        with path.open("w", encoding="utf-8", newline="") as file:
            csv.writer(file).writerows([("label", "text"), *rows])
    return paths
