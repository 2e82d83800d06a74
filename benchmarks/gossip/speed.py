"""The CPU time of a round under robust rules. It uses only the public API, so it also measures earlier versions."""

import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.helpers.harness import table
from fedgen import Experiment, Observer, RoundRecord, run

OPTIMISED_ALIE = {"clients": 6, "per_neighbour": True, "attack": {"name": "alie", "optimize": True}}
CASES: dict[str, dict[str, Any]] = {
    "mean": {},
    "`auto`": {"aggregation": {"rule": "auto", "f": 2}},
    "weighted Flag": {"aggregation": {"rule": {"name": "flag", "form": "weighted"}, "f": 2}},
    "`auto` under optimised ALIE": {"aggregation": {"rule": "auto", "f": 2}, "byzantine": OPTIMISED_ALIE},
}


class CpuClock(Observer):
    """Reads the process's CPU time after every round."""

    def __init__(self) -> None:
        self.seconds: list[float] = []

    def round(self, record: RoundRecord) -> None:
        self.seconds.append(time.process_time())


def speed(seeds: list[int], tiny: bool) -> str:
    """Median CPU milliseconds per round of 64 peers with 8 neighbours each, and an MLP with 4,810 weights."""
    cells = []
    for case in CASES.values():
        experiment = Experiment(
            data={"clients": 12 if tiny else 64, "partition": {"name": "dirichlet", "alpha": 0.3}},
            model={"name": "mlp", "hidden": [64]},
            federation={"mode": "gossip", "rounds": 2 if tiny else 8, "evaluate_every": 100},
            gossip={"topology": {"name": "k_regular", "degree": 8}, "seed_agreement": True},
            runtime={"backend": "serial", "checkpoint_every": 100},
            tracking={"report": False},
            **case,
        )
        clock = CpuClock()
        with tempfile.TemporaryDirectory() as folder:
            run(experiment, Path(folder) / "run", observers=[clock])
        cells.append(f"{1e3 * np.median(np.diff(clock.seconds)):.0f}")
    return table(list(CASES), [cells])
