"""SPSA's default learning rate beside others, on models that are trained already."""

from __future__ import annotations

import gzip
import tempfile
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset

from benchmarks.helpers.harness import table
from fedgen import Experiment, RunFailed, run
from fedgen.federation import Federation
from fedgen.files.folders import data_folder

COMMON: dict[str, Any] = {"runtime": {"backend": "serial", "checkpoint_every": 1000}, "tracking": {"report": False}}
STANDSTILL = 1e-12
"""A rate that leaves the model as it is."""


def mlp() -> nn.Module:
    hidden = nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 64), nn.ReLU()
    return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(64, 10))


def cnn() -> nn.Module:
    convolutions = nn.Conv2d(1, 8, 3), nn.ReLU(), nn.Conv2d(8, 16, 3), nn.ReLU()
    return nn.Sequential(*convolutions, nn.Flatten(), nn.Linear(256, 10))


def on_digits(make: Callable[[], nn.Module], seed: int, clients: int, trained: str = "all") -> Experiment:
    """Pretrain a model on 300 digits. The clients have 1,200 others, of which a quarter is the validation set."""
    x, y = map(torch.tensor, load_digits(return_X_y=True))
    x = x.float().view(-1, 1, 8, 8) / 16
    torch.manual_seed(seed)
    model = make()
    optimizer = torch.optim.Adam(model.parameters(), 0.005)
    for _ in range(60):
        optimizer.zero_grad()
        torch.autograd.backward(nn.functional.cross_entropy(model(x[:300]), y[:300]))
        optimizer.step()
    splits = {"train": TensorDataset(x[300:1500], y[300:1500]), "test": TensorDataset(x[1500:], y[1500:])}
    return Experiment(
        experiment={"seed": seed},
        data={"dataset": splits, "clients": clients, "partition": "iid", "validation": 0.25},
        model={"name": model, "trained": trained},
        training={"method": "spsa"},
        federation={"rounds": 200, "cohort": 1.0, "evaluate_every": 200},
        **COMMON,
    )


def on_sentences(seed: int, folder: Path) -> Experiment:
    """LoRA on a prompted DistilBERT, with 200 short sentences of SST-2, of which half are the validation set."""
    with gzip.open(data_folder(None) / "sst2/sentence/train.tsv.gz", "rt", encoding="utf-8") as file:
        short_lines = [line for line in file if len(line) < 42]
    lines = Random(seed).sample(short_lines, 220)
    dataset: dict[str, object] = {"name": "tokenised", "text": "text", "label": "label"}
    for split, part in {"train": lines[:200], "test": lines[200:]}.items():
        path = folder / f"{split}.tsv"
        path.write_text("".join(["label\ttext\n", *part]), "utf-8")
        dataset[split] = path
    prompt = {"prompt": "{text} It was {gap}.", "words": ["terrible", "great"]}
    return Experiment(
        experiment={"seed": seed},
        data={"dataset": dataset, "clients": 2, "partition": "iid", "validation": 0.5},
        model={"name": "distilbert/distilbert-base-uncased", "trained": "lora", **prompt},
        training={"method": "spsa", "batch_size": 8},
        federation={"rounds": 15, "evaluate_every": 15},
        **COMMON,
    )


def score(experiment: Experiment, lr: float, rounds: int) -> str:
    """Return the validation accuracy and loss after a run."""
    changed = experiment.replace(training={"optimizer": {"lr": lr}}, federation={"rounds": rounds})
    with tempfile.TemporaryDirectory() as folder:
        try:
            metrics: dict[str, Any] = dict(run(changed, Path(folder) / "run", progress=False).metrics)
        except RunFailed:
            return "diverged"
    return f"{100 * metrics['validation_accuracy']:.1f} ({metrics['validation_loss']:.3g})"


def compare_rates(cases: dict[str, Experiment], tiny: bool) -> str:
    rows = []
    for name, experiment in cases.items():
        default = Federation(experiment).experiment.training.optimizer.params["lr"]
        rounds = 2 if tiny else experiment.federation.rounds
        cells = [score(experiment, lr, rounds) for lr in (default, 4 * default, 0.1)]
        rows.append([name, f"{default:g}", score(experiment, STANDSTILL, 1), *cells])
    return table(("model", "default rate", "before", "default", "four times", "rate 0.1"), rows)


def rates(seeds: list[int], tiny: bool) -> str:
    """Validation accuracy (%) and loss on digits after 200 rounds, with the first seed."""
    cases = {"MLP, 6 clients": on_digits(mlp, seeds[0], 6)}
    if not tiny:
        cases["CNN, 6 clients"] = on_digits(cnn, seeds[0], 6)
        cases["CNN, 1 client"] = on_digits(cnn, seeds[0], 1)
        cases["LoRA on the MLP, 6 clients"] = on_digits(mlp, seeds[0], 6, "lora")
    return compare_rates(cases, tiny)


def adapter_rates(seeds: list[int], tiny: bool) -> str:
    """Validation accuracy (%) and loss on SST-2 after 15 rounds, with the first seed."""
    if tiny:  # which downloads nothing
        return compare_rates({"LoRA on the MLP, 6 clients": on_digits(mlp, seeds[0], 6, "lora")}, tiny)
    with tempfile.TemporaryDirectory() as folder:
        return compare_rates({"LoRA on DistilBERT, 2 clients": on_sentences(seeds[0], Path(folder))}, tiny)
