"""How much of their size correlations keep in synthetic rows of five participants.

python -m benchmarks.tables_relations [--tiny] [SEED ...]

Every seed has a table of its own, and other noise.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path

import numpy as np
from scipy.stats import rankdata

from benchmarks.harness import header, spread, table
from benchmarks.small_tables import Cells, Random, Sample, answers, sample_of
from benchmarks.tables_beside import Files, of_fedgen

TABLES = ("visits", "people", "stays", "adult")

DRAWN = 20_000
"""Rows, so that their correlations are those of the generator."""


def visits(random: Random, rows: int) -> Cells:
    """Six columns, of which four numbers have correlations of up to .5."""
    age = random.normal(55, 16, rows).clip(18, 95).round().astype(int)
    weight = (random.normal(76, 13, rows) + 0.15 * (age - 55)).round(1)
    pressure = (75 + 0.4 * age + 0.4 * weight + random.normal(0, 13, rows)).round().astype(int)
    sugar = np.exp(random.normal(0.9 + 0.004 * age + 0.007 * weight, 0.2)).round(1)
    numbers = {"age": age, "weight": weight, "pressure": pressure, "sugar": sugar}
    return {**numbers, "sex": random.choice(["f", "m"], rows), "ill": answers(random, 0.05 * (pressure - 130))}


def table_of(name: str, seed: int) -> Sample:
    if name != "visits":
        return sample_of(name, seed, Path())
    real = visits(np.random.default_rng(seed), 600)
    return Sample(real, real, "ill")


def kept(sample: Sample, seed: int, epsilon: float) -> float:
    """The slope of synthetic on real Spearman correlations, over all pairs of numbers."""
    real = sample.real
    with tempfile.TemporaryDirectory() as folder:
        drawn, _ = of_fedgen(Files.written(Path(folder), sample), seed, epsilon, 5, DRAWN)
    numbers = [column for column, cells in real.items() if cells.dtype.kind in "if"]
    pairs = np.triu_indices(len(numbers), 1)
    true, synthetic = (np.corrcoef([rankdata(each[column]) for column in numbers])[pairs] for each in (real, drawn))
    return float(true @ synthetic / (true @ true))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tiny", action="store_true", help="one table and one seed")
    parser.add_argument("seeds", type=int, nargs="*", metavar="SEED", help="default: 101 to 110")
    given = parser.parse_args()
    seeds = given.seeds or range(101, 102 if given.tiny else 111)
    lines = []
    for name in TABLES[: 1 if given.tiny else None]:
        samples = {seed: table_of(name, seed) for seed in seeds}
        slopes = [[kept(samples[seed], seed, epsilon) for seed in seeds] for epsilon in (3.0, 1.0)]
        lines.append([name, f"{samples[seeds[0]].rows:,}", *(spread(of_seeds, 2) for of_seeds in slopes)])
    print(header(f"python -m benchmarks.tables_relations {' '.join(sys.argv[1:])}"), end="\n\n")
    print(table(["table", "rows", "epsilon 3", "epsilon 1"], lines))


if __name__ == "__main__":
    main()
