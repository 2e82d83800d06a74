"""RoBERTa classifies SST-2 through a prompt: one-byte SPSA against FedAvg on the same weights, with equal tuning.

As in examples/spsa-prompt.toml, only the scores of the two label words are trained. Their inputs never change, so they
are computed once, and every run trains a linear layer on them that equals fedgen's calibrated head.
"""

import gzip
import sys
import tempfile
from functools import partial
from importlib import import_module
from math import inf, isfinite
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from benchmarks.helpers.harness import ROOT, spread, table
from fedgen import Experiment, Result, run
from fedgen.contracts.targets import Targets
from fedgen.data.hub_models import HubSnapshot
from fedgen.files.folders import data_folder
from fedgen.models.hub.prompt import load_prompted_model

MODEL, PROMPT, WORDS = "FacebookAI/roberta-base", "{} It was<mask>.", ("terrible", "great")
SENTENCES = {"train": 1600, "dev": 480, "test": None}
CLIENTS = 8
TUNING_SEED = 100
FEATURE_FILE = ROOT / "runs" / "language-prompted.safetensors"

SPSA = {"method": {"name": "spsa", "eps": 0.002}, "batch_size": 10_000}
CASES: dict[str, tuple[dict[str, Any], int, float]] = {
    "SPSA, 750 rounds": (SPSA, 750, 5e-5),
    "FedAvg, 20 rounds": ({}, 20, 2.5e-4),
    "FedAvg, 1 round": ({}, 1, 2.5e-4),
}
"""Name -> the table [training], the number of rounds, and the lowest learning rate that is tried."""

LEARNING_RATES = 6
"""The number of learning rates for each case, each twice the one before."""

Features = dict[str, Tensor]
"""The inputs `SPLIT.x` and labels `SPLIT.y` of each split, and the `weight` and `bias` of the label words."""


def prompted(seeds: list[int], tiny: bool) -> str:
    """Test accuracy (%) on SST-2 over five seeds. Learning rates are chosen by the dev loss, with another seed."""
    features = _draw_features() if tiny else _calibrate(_load_features(FEATURE_FILE))
    rows = []
    for name, (_, _, lowest_lr) in CASES.items():
        train = partial(_train, features, name, tiny)
        rates = [lowest_lr * 2**power for power in range(1 if tiny else LEARNING_RATES)]
        dev_losses = {lr: _read_loss(train("dev", lr, TUNING_SEED)) for lr in rates}
        best_lr = min(rates, key=dev_losses.__getitem__)
        results = [train("test", best_lr, seed) for seed in range(1 if tiny else 5)]
        accuracy = spread([100 * (result.metrics["accuracy"] or 0) for result in results])
        loss = spread([_read_loss(result) for result in results], 3)
        sent_bytes = sum(record.bytes.up for record in results[0].records) // CLIENTS
        tried = ", ".join(f"{lr:g}: {dev_loss:.3f}" for lr, dev_loss in dev_losses.items())
        print(name, accuracy, loss, tried, file=sys.stderr, flush=True)
        rows.append((name, accuracy, loss, f"{sent_bytes:,}", f"{best_lr:g}", tried))
    scores = nn.functional.linear(features["test.x"], features["weight"], features["bias"])
    accuracy_before = 100 * (scores.argmax(1) == features["test.y"]).float().mean()
    loss_before = nn.functional.cross_entropy(scores, features["test.y"])
    before = ("before training", f"{accuracy_before:.1f}", f"{loss_before:.3f}", 0, "", "")
    return table(
        ("method", "accuracy", "loss", "bytes sent per client", "learning rate", "dev losses"), [before, *rows]
    )


def _read_loss(result: Result) -> float:
    loss = result.metrics["loss"]
    return loss if loss is not None and isfinite(loss) else inf


def _train(features: Features, case: str, tiny: bool, held_out: str, lr: float, seed: int) -> Result:
    training, rounds, _ = CASES[case]
    head = nn.Linear(features["weight"].shape[1], len(WORDS))
    head.load_state_dict({name: features[name] for name in ("weight", "bias")})
    train, test = (TensorDataset(features[f"{split}.x"], features[f"{split}.y"]) for split in ("train", held_out))
    partition = {"name": "dirichlet", "alpha": 1.0}
    experiment = Experiment(
        experiment={"seed": seed},
        data={"train": train, "test": test, "clients": CLIENTS, "partition": partition, "validation": 0},
        model={"name": head},
        training={**training, "optimizer": {"lr": lr}, "schedule": "cosine"},
        federation={"rounds": 1 if tiny else rounds, "cohort": 1.0, "evaluate_every": rounds},
        runtime={"backend": "serial", "checkpoint_every": rounds},
        tracking={"report": False},
    )
    with tempfile.TemporaryDirectory() as folder:
        return run(experiment, Path(folder) / "run")


def _draw_features() -> Features:
    """Return random features for the tiny preset."""
    torch.manual_seed(0)
    features = {"weight": torch.randn(2, 8), "bias": torch.zeros(2)}
    for split in SENTENCES:
        features |= {f"{split}.x": torch.randn(200, 8), f"{split}.y": torch.arange(200) % 2}
    return features


def _calibrate(states: Features) -> Features:
    """Standardise the states as fedgen's head does, and return them with the linear layer that equals that head."""
    targets = Targets("classes", len(WORDS), ("0", "1"))
    module = load_prompted_model(
        HubSnapshot.of(MODEL), "model.name", targets, "{text} It was {gap}.", WORDS, length=128
    )
    head = module.model.get_output_embeddings()
    features = {"weight": head.known * head.deviation, "bias": head.bias.detach()}
    for split in SENTENCES:
        features[f"{split}.x"] = (states[f"{split}.x"] - head.mean) / head.deviation
        features[f"{split}.y"] = states[f"{split}.y"]
    return features


def _load_features(path: Path) -> Features:
    """Read the features from a file, after computing them if it does not exist."""
    if not path.exists():
        path.parent.mkdir(exist_ok=True)
        save_file(_compute_features(), path)
    return load_file(path)


@torch.no_grad()
def _compute_features() -> Features:
    transformers: Any = import_module("transformers")
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    model = transformers.AutoModelForMaskedLM.from_pretrained(MODEL).eval()
    features = {}
    model.lm_head.decoder = nn.Identity()  # so that the model returns the inputs of the scores
    for split, count in SENTENCES.items():
        path = data_folder(None) / "sst2" / "sentence" / f"{split}.tsv.gz"
        lines = [line.split("\t") for line in gzip.decompress(path.read_bytes()).decode().splitlines()[:count]]
        texts = [PROMPT.format(sentence) for _, sentence in lines]
        x = torch.empty(len(texts), model.config.hidden_size)
        lengths = torch.tensor([len(ids) for ids in tokenizer(texts).input_ids])
        for batch in lengths.argsort().split(32):
            inputs = tokenizer([texts[index] for index in batch], padding=True, return_tensors="pt")
            x[batch] = model(**inputs).logits[inputs.input_ids == tokenizer.mask_token_id]
        features |= {f"{split}.x": x, f"{split}.y": torch.tensor([int(label) for label, _ in lines])}
    return features
