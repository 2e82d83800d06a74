"""Synthetic rows of Adult from five participants: how alike they are, and what can be learned from them, by epsilon.

python -m benchmarks.tables [--tiny]

FEDGEN_DATA_DIR names the folder with adult/adult.csv.gz. Every line is three shuffles with noise of their own; test
rows are a fifth. Quality is that of SDMetrics, the AUC that of gradient boosting on real test rows.
"""

import csv
import gzip
import os
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import mean, stdev
from time import process_time

import numpy as np

from benchmarks.helpers.harness import header, table
from fedgen import Experiment, run
from fedgen.parameters import Array
from fedgen.plugins.tables.drafting.draft import draft_schema

PARTICIPANTS = 5
CASES = (("none", "sum"), (10.0, "sum"), (3.0, "sum"), (1.0, "sum"), (3.0, "each"))
"""epsilon, and what is private."""


def adult() -> tuple[list[str], Array]:
    """Names of the columns, and rows of texts [n, 15]."""
    path = Path(os.environ.get("FEDGEN_DATA_DIR", "")) / "adult" / "adult.csv.gz"
    with gzip.open(path, "rt", newline="") as file:
        names, *rows = csv.reader(file, skipinitialspace=True)
    return names, np.array([row for row in rows if row])


def owners(names: Sequence[str], rows: Array, split: str, random: np.random.Generator) -> Array:
    """The participant of every row: whole levels of education, or Dirichlet(.3) shares of both incomes."""
    if split == "dirichlet":
        found = np.empty(len(rows), np.int64)
        for income in ("<=50K", ">50K"):
            own = np.flatnonzero(rows[:, names.index("income")] == income)
            found[own] = random.choice(PARTICIPANTS, len(own), p=random.dirichlet([0.3] * PARTICIPANTS))
        return found
    levels, places, counts = np.unique(rows[:, names.index("education")], return_inverse=True, return_counts=True)
    held = np.zeros(PARTICIPANTS)
    home = np.empty(len(levels), np.int64)
    for level in np.argsort(-counts):
        home[level] = held.argmin()
        held[home[level]] += counts[level]
    return home[places]


def written(folder: Path, split: str, seed: int, most: int | None) -> tuple[Path, Path]:
    """The table of a shuffle with columns `part` and `client`, and its schema as it is drafted for a user."""
    names, rows = adult()
    random = np.random.default_rng(seed)
    rows = random.permutation(rows)[:most]
    parts = np.where(np.arange(len(rows)) < len(rows) // 5, "test", "train")
    path = folder / f"adult-{split}-{seed}.csv"
    with path.open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow([*names, "part", "client"])
        writer.writerows(
            [*row, part, owner]
            for row, part, owner in zip(rows, parts, owners(names, rows, split, random), strict=True)
        )
    schema = folder / f"{path.stem}.schema.toml"
    schema.write_text(str(draft_schema(path, "income", "client")))
    return path, schema


def experiment_of(path: Path, schema: Path, seed: int, method: Mapping[str, object]) -> Experiment:
    """Five participants who make rows of the table that `written` gives."""
    dataset = {"name": "table", "path": str(path), "schema": str(schema), "test": "part"}
    return Experiment(
        experiment={"seed": seed},
        data={"dataset": dataset, "clients": PARTICIPANTS, "partition": "natural", "validation": 0.0},
        training={"method": {"name": "marginals", **method}},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


def run_case(path: Path, schema: Path, seed: int, method: Mapping[str, object]) -> dict[str, float]:
    experiment = experiment_of(path, schema, seed, method)
    began = process_time()
    result = run(experiment, path.with_suffix(f".{method['epsilon']}-{method['noise']}"))
    spent = process_time() - began
    sent = sum(record.bytes.up for record in result.records) / PARTICIPANTS / 1000
    return {**result.metrics, "cpu": spent, "kilobytes": sent}


def main(seeds: range, most: int | None) -> None:
    lines = []
    with tempfile.TemporaryDirectory() as folder:
        for split in ("education", "dirichlet"):
            files = [(*written(Path(folder), split, seed, most), seed) for seed in seeds]
            for epsilon, noise in CASES:
                found = [run_case(*file, {"epsilon": epsilon, "noise": noise}) for file in files]
                each = [[one[name] for one in found] for name in ("quality", "tstr_auc")]
                spreads = [f"{mean(values):.4f} ± {stdev(values):.4f}" for values in each]
                cost = [f"{max(one[name] for one in found):.0f}" for name in ("cpu", "kilobytes")]
                lines.append([split, epsilon, noise, *spreads, *cost])
                print(*lines[-1], flush=True)
    print(header("python -m benchmarks.tables"))
    print(table(["split", "epsilon", "noise", "quality", "AUC", "most CPU s", "kB sent by each"], lines))


if __name__ == "__main__":
    tiny = "--tiny" in sys.argv[1:]
    main(range(1, 3) if tiny else range(1, 4), 1_000 if tiny else None)
