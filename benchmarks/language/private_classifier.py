"""What DP-SGD costs a pretrained classifier of texts, in accuracy and time."""

import csv
import sys
import tempfile
from collections import Counter
from importlib import import_module
from pathlib import Path
from statistics import median
from time import process_time
from typing import Any, NamedTuple

from benchmarks.helpers.harness import spread, table
from benchmarks.language.setting import model_name
from fedgen import Experiment, run
from fedgen.files.folders import data_folder

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
CLIENTS, ROUNDS, STEPS, BATCH = 2, 4, 3, 128
INTENTS = 10
RATES = (0.01, 0.03)
PRIVACY: dict[str, dict[str, Any]] = {
    "none": {},
    "epsilon 8": {"unit": "sample", "epsilon": 8.0, "delta": 1e-5, "clip": 1.0, "noise": "repeatable"},
}


class Outcome(NamedTuple):
    validation_accuracy: float
    test_percent: float
    cpu_seconds: float


def private_classifier(seeds: list[int], tiny: bool) -> str:
    """MiniLM with LoRA on Banking77. Each row has the rate with the best validation accuracy for the first seed."""
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        name = model_name(Path(folder), tiny) if tiny else MODEL
        splits = _records(import_module("transformers").AutoTokenizer.from_pretrained(name), tiny)
        for label, privacy in PRIVACY.items():
            by_rate = {lr: _train(name, splits, privacy, lr, seeds[0]) for lr in RATES[: 1 if tiny else None]}
            lr = max(by_rate, key=lambda rate: by_rate[rate].validation_accuracy)
            outcomes = [by_rate[lr], *(_train(name, splits, privacy, lr, seed) for seed in seeds[1:])]
            seconds = median(each.cpu_seconds for each in outcomes)
            rows.append([label, lr, spread([each.test_percent for each in outcomes]), f"{seconds:.0f}"])
            print(rows[-1], by_rate, file=sys.stderr, flush=True)
    return table(("privacy", "rate", "test accuracy (%)", "CPU seconds of the run"), rows)


def _records(tokenizer: Any, tiny: bool) -> dict[str, list[Any]]:
    """Return the training and test records of the most frequent intents."""
    rows = {split: _rows(split, tiny) for split in ("train", "test")}
    intents = [intent for intent, _ in Counter(row["category"] for row in rows["train"]).most_common(INTENTS)]
    return {
        split: [
            {**tokenizer(row["text"]), "label": intents.index(row["category"])}
            for row in of_split
            if row["category"] in intents
        ]
        for split, of_split in rows.items()
    }


def _rows(split: str, tiny: bool) -> list[dict[str, str]]:
    if tiny:
        return [{"text": " ".join(str(number)), "category": str(number % 2)} for number in range(20)]
    with (data_folder(None) / "banking77" / f"{split}.csv").open(encoding="utf-8", newline="") as file:
        return [*csv.DictReader(file)]


def _train(name: str, splits: dict[str, list[Any]], privacy: dict[str, Any], lr: float, seed: int) -> Outcome:
    experiment = Experiment(
        experiment={"seed": seed},
        data={**splits, "clients": CLIENTS, "partition": "iid", "validation": 0.1},
        model={"name": name, "trained": {"name": "lora", "target_modules": r".*\.(query|value|q_proj|v_proj)"}},
        training={"steps": STEPS, "batch_size": BATCH, "optimizer": {"name": "adam", "lr": lr}},
        federation={"rounds": ROUNDS, "cohort": 1.0, "evaluate_every": ROUNDS},
        privacy=privacy,
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    with tempfile.TemporaryDirectory() as folder:
        start = process_time()
        result = run(experiment, Path(folder) / "run", progress=False)
        return Outcome(result.metrics["validation_accuracy"], 100 * result.metrics["accuracy"], process_time() - start)
