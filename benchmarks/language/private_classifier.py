"""What DP-SGD costs a pretrained classifier of texts, in accuracy and time."""

from __future__ import annotations

import gzip
import sys
import tempfile
from importlib import import_module
from pathlib import Path
from statistics import median
from time import process_time
from typing import Any

from benchmarks.helpers.harness import spread, table
from benchmarks.language.setting import model_name
from fedgen import Experiment, run
from fedgen.files.folders import data_folder

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
CLIENTS, ROUNDS, STEPS, BATCH = 2, 4, 6, 64
RATES = (0.003, 0.01, 0.03)
PRIVACY: dict[str, dict[str, Any]] = {
    "none": {},
    "epsilon 8": {"unit": "sample", "epsilon": 8.0, "delta": 1e-5, "clip": 1.0, "noise": "repeatable"},
}


def private_classifier(seeds: list[int], tiny: bool) -> str:
    """MiniLM with LoRA on SST-2. Each row has the rate with the best validation accuracy for the first seed."""
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        name = model_name(Path(folder), tiny) if tiny else MODEL
        tokenizer = import_module("transformers").AutoTokenizer.from_pretrained(name)
        train, validation, test = (_records(tokenizer, split, tiny) for split in ("train", "dev", "test"))
        for label, privacy in PRIVACY.items():
            by_rate = {
                lr: _train(name, train, validation, privacy, lr, seeds[0])[0] for lr in RATES[: 1 if tiny else None]
            }
            lr = max(by_rate, key=by_rate.__getitem__)
            accuracies, seconds = zip(*(_train(name, train, test, privacy, lr, seed) for seed in seeds), strict=True)
            rows.append([label, lr, spread(accuracies), f"{median(seconds):.0f}"])
            print(rows[-1], by_rate, file=sys.stderr, flush=True)
    return table(("privacy", "rate", "test accuracy (%)", "CPU seconds of the run"), rows)


def _records(tokenizer: Any, split: str, tiny: bool) -> list[dict[str, Any]]:
    if tiny:
        lines = [f"{number % 2}\t{' '.join(str(number))}" for number in range(8)]
    else:
        path = data_folder(None) / "sst2" / "sentence" / f"{split}.tsv.gz"
        lines = gzip.decompress(path.read_bytes()).decode().splitlines()
    return [{**tokenizer(text), "label": int(label)} for label, text in (line.split("\t") for line in lines)]


def _train(
    name: str, train: list[Any], held_out: list[Any], privacy: dict[str, Any], lr: float, seed: int
) -> tuple[float, float]:
    """Return the accuracy in per cent, and the CPU seconds."""
    experiment = Experiment(
        experiment={"seed": seed},
        data={"train": train, "test": held_out, "clients": CLIENTS, "partition": "iid", "validation": 0.0},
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
        return 100 * result.metrics["accuracy"], process_time() - start
