"""Robust rules protect LoRA on a pretrained text classifier, with non-IID clients of which a fifth attack."""

from __future__ import annotations

import csv
import tempfile
from pathlib import Path
from statistics import mean
from typing import Any

from benchmarks.helpers.harness import ROOT, spread, table
from benchmarks.helpers.kept_runs import kept_run
from benchmarks.language.setting import model_name
from fedgen import Experiment, Result
from fedgen.files.folders import data_folder
from fedgen.server.store import checkpoint

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
CLIENTS, ATTACKERS, ROUNDS = 10, 2, 20
LR = 0.03
"""The best of 0.003, 0.01 and 0.03 for the mean without an attack, on validation data with the seed 100."""

RULES: dict[str, dict[str, Any]] = {
    "mean": {"rule": "mean"},
    "trimmed mean": {"rule": "trimmed_mean", "f": ATTACKERS},
    "weighted Flag": {"rule": {"name": "flag", "form": "weighted"}, "f": ATTACKERS},
    "`auto`": {"rule": "auto"},
}
ALIE = "ALIE, optimised"
ATTACKS: dict[str, dict[str, Any]] = {
    "no attack": {},
    "sign flip × 4": {"clients": ATTACKERS, "attack": {"name": "sign_flip", "scale": 4.0}},
    ALIE: {"clients": ATTACKERS, "attack": {"name": "alie", "optimize": True}},
}


def write_texts(folder: Path, tiny: bool) -> None:
    """Write the training and test texts of every eighth intent of Banking77, in alphabetical order."""
    folder.mkdir(parents=True, exist_ok=True)
    for split in ("train", "test"):
        if tiny:
            rows = [[" ".join(str(number)), f"intent {number % 2}"] for number in range(200)]
        else:
            with (data_folder(None) / "banking77" / f"{split}.csv").open(encoding="utf-8", newline="") as file:
                _header, *rows = csv.reader(file)
            intents = sorted({intent for _, intent in rows})[::8]
            rows = [row for row in rows if row[1] in intents]
        with (folder / f"{split}.csv").open("w", encoding="utf-8", newline="") as file:
            csv.writer(file).writerows([("text", "category"), *rows])


def experiment(folder: Path, model: str, rule: str, attack: str, seed: int, rounds: int) -> Experiment:
    return Experiment(
        experiment={"seed": seed},
        data={
            "dataset": {"name": "tokenised", "train": "train.csv", "test": "test.csv", "length": 20},
            "clients": CLIENTS,
            "partition": {"name": "dirichlet", "alpha": 0.5},
            "validation": 0.0,
        },
        model={"name": model, "trained": {"name": "lora", "target_modules": r".*\.(query|value|q_proj|v_proj)"}},
        training={"steps": 2, "batch_size": 4, "optimizer": {"name": "adam", "lr": LR}},
        federation={"rounds": rounds, "cohort": 1.0, "evaluate_every": rounds},
        aggregation=RULES[rule],
        byzantine=ATTACKS[attack],
        runtime={"backend": "serial", "data_dir": str(folder)},
        tracking={"report": False},
    )


def _mean_weight(result: Result) -> float:
    """Return the mean of the trained weights, which shows a shift that all of them share."""
    loaded = checkpoint.load_newest(result.folder)
    assert loaded is not None
    return float(loaded[0].state["model"].mean())


def robust_lora(seeds: list[int], tiny: bool) -> str:
    """Test accuracy (%) of MiniLM with LoRA on ten intents of Banking77; two of ten clients attack."""
    results: dict[tuple[str, str], list[Result]] = {(rule, attack): [] for rule in RULES for attack in ATTACKS}
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch) if tiny else ROOT / "runs" / "language-robust-lora"
        write_texts(folder, tiny)
        model = model_name(folder, tiny) if tiny else MODEL
        for seed in seeds:
            for (rule, attack), runs in results.items():
                runs.append(kept_run(experiment(folder, model, rule, attack, seed, 1 if tiny else ROUNDS), folder))
        rows = []
        for rule in RULES:
            accuracies = (
                spread([100 * (run.metrics["accuracy"] or 0) for run in results[rule, each]]) for each in ATTACKS
            )
            rows.append((rule, *accuracies, f"{mean(map(_mean_weight, results[rule, ALIE])):.2f}"))
    return table(("rule", *ATTACKS, "mean weight after ALIE"), rows)
