"""The six tasks of `rates.py`. None of them was used to choose the constants of SPSA's learning rate."""

from __future__ import annotations

import csv
import gzip
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

from fedgen import Experiment
from fedgen.files.folders import data_folder

ROUNDS = 200

Task = Callable[[int, Path], Experiment]
"""Builds the experiment of a seed, and may write its data to a folder."""


def build_experiment(seed: int, data: dict[str, Any], model: dict[str, Any], batch_size: int = 32) -> Experiment:
    return Experiment(
        experiment={"seed": seed},
        data={"clients": 8, "partition": "iid", "validation": 0.2, **data},
        model=model,
        training={"method": "spsa", "batch_size": batch_size, "threads": 1},
        federation={"rounds": ROUNDS, "cohort": 1.0, "evaluate_every": ROUNDS},
        runtime={"backend": "serial", "checkpoint_every": ROUNDS},
        tracking={"report": False},
    )


def tiny(seed: int, folder: Path) -> Experiment:
    return build_experiment(seed, {"dataset": "digits"}, {"name": "logistic"})


def new_cnn(seed: int, folder: Path) -> Experiment:
    return build_experiment(seed, {"dataset": "usps"}, {"name": "cnn", "channels": [4, 8], "hidden": 16})


def converged_mlp(seed: int, folder: Path) -> Experiment:
    """An MLP that has converged on 1,000 images of USPS. The clients have 4,000 others."""
    rows = torch.from_numpy(np.loadtxt(data_folder(None) / "usps/zip.train.gz", dtype=np.float32))
    torch.manual_seed(seed)
    rows = rows[torch.randperm(len(rows))]
    x, y = rows[:, 1:], rows[:, 0].long()
    model = nn.Sequential(nn.Linear(256, 16), nn.ReLU(), nn.Linear(16, 10))
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    for _ in range(300):
        optimizer.zero_grad()
        torch.autograd.backward(nn.functional.cross_entropy(model(x[:1000]), y[:1000]))
        optimizer.step()
    splits = {"train": TensorDataset(x[1000:6000], y[1000:6000]), "test": TensorDataset(x[6000:], y[6000:])}
    return build_experiment(seed, {"dataset": splits}, {"name": model})


def census_mlp(seed: int, folder: Path) -> Experiment:
    dataset = {"name": "table", "path": "adult/adult.csv.gz", "label": "income", "missing": "mean"}
    return build_experiment(seed, {"dataset": dataset, "standardise": True}, {"name": "mlp", "hidden": [16]})


def non_iid_head(seed: int, folder: Path) -> Experiment:
    data = {"dataset": "office_caltech10", "partition": {"name": "dirichlet", "alpha": 0.5}}
    return build_experiment(seed, data, {"name": "logistic"})


def minilm_lora(seed: int, folder: Path) -> Experiment:
    """LoRA and a new head on MiniLM, for short queries of four intents of Banking77."""
    queries = _read_queries(longest=60)
    intents = Random(0).sample(sorted({intent for intent, _ in queries}), 4)
    files = _write_splits([query for query in queries if query[0] in intents], seed, folder)
    dataset = {"name": "tokenised", "text": "text", "label": "label", **files}
    model = {"name": "sentence-transformers/all-MiniLM-L6-v2", "trained": "lora"}
    return build_experiment(seed, {"dataset": dataset, "clients": 2, "validation": 0.3}, model, batch_size=4)


def distilgpt2_lora(seed: int, folder: Path) -> Experiment:
    """LoRA on DistilGPT2, as a language model of short sentences of SST-2."""
    with gzip.open(data_folder(None) / "sst2/sentence/train.tsv.gz", "rt", encoding="utf-8") as file:
        sentences = [tuple(line.strip().split("\t")) for line in file if len(line) < 42]
    files = _write_splits(Random(seed).sample(sentences, 400), seed, folder)
    dataset = {"name": "corpus", "text": "text", "length": 16, **files}
    model = {"name": "distilbert/distilgpt2", "trained": "lora"}
    return build_experiment(seed, {"dataset": dataset, "clients": 2}, model, batch_size=1)


def _read_queries(longest: int) -> list[tuple[str, ...]]:
    """Return the intent and the text of each query of Banking77 that has at most so many characters."""
    with (data_folder(None) / "banking77/train.csv").open(encoding="utf-8", newline="") as file:
        return [(row["category"], row["text"]) for row in csv.DictReader(file) if len(row["text"]) <= longest]


def _write_splits(labelled_texts: list[tuple[str, ...]], seed: int, folder: Path) -> dict[str, Path]:
    """Write a quarter of the texts to a test file and the others to a training file, and return both paths."""
    shuffled = Random(seed).sample(labelled_texts, len(labelled_texts))
    test_size = len(shuffled) // 4
    paths = {"train": folder / "train.csv", "test": folder / "test.csv"}
    for path, rows in zip(paths.values(), (shuffled[test_size:], shuffled[:test_size]), strict=True):
        with path.open("w", encoding="utf-8", newline="") as file:
            csv.writer(file).writerows([("label", "text"), *rows])
    return paths
