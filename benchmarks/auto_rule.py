"""What the rule `auto` costs without attackers, with an MLP and the default settings.

python -m benchmarks.auto_rule [--tiny] [SEED ...]

FEDGEN_DATA_DIR must hold usps/. Finished runs stay in runs/auto-rule and are reused.
"""

from collections import Counter
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.helpers.harness import ROOT, Part, run_benchmark, spread, table
from benchmarks.helpers.kept_runs import kept_run
from fedgen import Experiment, Result
from fedgen.server.store.file_names import EVENTS
from fedgen.server.store.logs import read_lines

Tables = dict[str, dict[str, Any]]

SCRATCH = TemporaryDirectory()
DIRICHLET = {"name": "dirichlet", "alpha": 0.3}

SETTINGS: dict[str, Tables] = {
    "unequal sites": {"data": {"clients": 8, "partition": "quantity"}},
    "local epochs": {"data": {"clients": 15, "partition": DIRICHLET}, "training": {"epochs": 3}},
    "two classes per client": {"data": {"clients": 15, "partition": "classes"}},
    "client sampling": {"data": {"clients": 30, "partition": DIRICHLET}, "federation": {"cohort": 10}},
    "sampling of unequal sites": {"data": {"clients": 30, "partition": "quantity"}, "federation": {"cohort": 10}},
}


def result_of(tiny: bool, dataset: str, seed: int, *changes: Tables) -> Result:
    """Run 40 rounds in which, unless the changes say otherwise, every client trains for one epoch."""
    rounds = 2 if tiny else 40
    tables: Tables = {
        "experiment": {"seed": seed},
        "data": {"dataset": dataset},
        "federation": {"rounds": rounds, "cohort": 1.0, "evaluate_every": rounds},
        "runtime": {"backend": "serial", "checkpoint_every": rounds},
        "tracking": {"report": False},
    }
    for change in changes:
        tables |= {name: tables.get(name, {}) | keys for name, keys in change.items()}
    return kept_run(Experiment(**tables), Path(SCRATCH.name) if tiny else ROOT / "runs" / "auto-rule")


def percentages(results: list[Result], metric: str) -> list[float]:
    return [100 * (result.metrics[metric] or 0) for result in results]


def most_exclusions(results: list[Result]) -> int:
    """Return the largest number of rounds in which one client of a run had the coefficient 0."""
    rounds = Counter(
        (result.folder, client)
        for result in results
        for event in read_lines(result.folder / EVENTS)
        if event["event"] == "aggregated"
        for client, coefficient in zip(event["clients"], event["coefficients"], strict=True)
        if coefficient == 0
    )
    return max(rounds.values(), default=0)


def cost(seeds: list[int], tiny: bool) -> str:
    """Test accuracy in % without attackers, and in brackets the most rounds in which one client was excluded."""
    rows = []
    for dataset in ["digits"] if tiny else ["digits", "usps"]:
        for name, setting in SETTINGS.items():
            plain, defended = (
                [result_of(tiny, dataset, seed, setting, {"aggregation": {"rule": rule}}) for seed in seeds]
                for rule in ("mean", "auto")
            )
            baseline = percentages(plain, "accuracy")
            accuracies = percentages(defended, "accuracy")
            cell = f"{spread(accuracies)} ({most_exclusions(defended)})"
            rows.append((dataset, name, spread(baseline), cell, f"{mean(accuracies) - mean(baseline):+.1f}"))
    return table(("data set", "setting", "mean", "`auto`", "difference"), rows)


PARTS: dict[str, Part] = {"cost": cost}

if __name__ == "__main__":
    run_benchmark("auto_rule", ("torch", "numpy"), PARTS, PARTS, seeds=3)
