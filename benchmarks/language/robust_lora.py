"""Robust rules protect LoRA on a pretrained text classifier, with non-IID clients of which a fifth attack."""

import csv
import tempfile
from functools import partial
from pathlib import Path

from benchmarks.helpers.defence_table import Setting, Tables
from benchmarks.helpers.harness import ROOT
from benchmarks.language.setting import model_name
from fedgen import Experiment
from fedgen.files.folders import data_folder

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
CLIENTS, ATTACKERS, ROUNDS = 10, 2, 20
RATES = (0.003, 0.01, 0.03, 0.1)

WEIGHTED_FLAG = {"rule": {"name": "flag", "form": "weighted"}, "f": ATTACKERS}
RULES: dict[str, Tables] = {
    "mean": {"aggregation": {"rule": "mean"}},
    "trimmed mean": {"aggregation": {"rule": "trimmed_mean", "f": ATTACKERS}},
    "weighted Flag": {"aggregation": WEIGHTED_FLAG},
    "weighted Flag with `worker_momentum`": {
        "aggregation": WEIGHTED_FLAG,
        "training": {"wrappers": ["worker_momentum"]},
    },
    "`auto`": {"aggregation": {"rule": "auto"}},
    "`learned_weights`": {"aggregation": {"rule": "learned_weights"}},
}
ATTACKS = {
    "sign flip × 4": {"name": "sign_flip", "scale": 4.0},
    "ALIE, optimised": {"name": "alie", "optimize": True},
    "`gradient_ascent`": "gradient_ascent",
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


def experiment(folder: Path, model: str, tiny: bool, seed: int) -> Experiment:
    rounds = 1 if tiny else ROUNDS
    return Experiment(
        experiment={"seed": seed},
        data={
            "dataset": {"name": "tokenised", "train": "train.csv", "test": "test.csv", "length": 20},
            "clients": CLIENTS,
            "partition": {"name": "dirichlet", "alpha": 0.5},
            "validation": 0.2 if tiny else 0.1,
        },
        model={"name": model, "trained": {"name": "lora", "target_modules": r".*\.(query|value|q_proj|v_proj)"}},
        training={"steps": 2, "batch_size": 4},
        federation={"rounds": rounds, "cohort": 1.0, "evaluate_every": rounds},
        runtime={"backend": "serial", "data_dir": str(folder)},
        tracking={"report": False},
    )


def robust_lora(seeds: list[int], tiny: bool) -> str:
    """Test accuracy (%) of MiniLM with LoRA on ten intents of Banking77, each row at its best rate without attack."""
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch) if tiny else ROOT / "runs" / "language-robust-lora"
        write_texts(folder, tiny)
        model = model_name(folder, tiny) if tiny else MODEL
        setting = Setting(partial(experiment, folder, model, tiny), RATES[:1] if tiny else RATES, ATTACKERS, folder)
        return setting.compare(RULES, ATTACKS, seeds)
