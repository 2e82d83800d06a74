"""The common settings of all parts, and data sets cut for them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any

import numpy as np
from pydantic import Field

from benchmarks.helpers import harness
from fedgen.contracts.dataset import Dataset
from fedgen.registry import build

Tables = Mapping[str, Mapping[str, Any]]

BASE: dict[str, dict[str, Any]] = {
    "data": {"clients": 5, "validation": 0.0},
    "model": {"name": "gan"},
    "training": {
        "steps": 5,
        "batch_size": 64,
        "optimizer": {"name": "adam", "lr": 1e-3, "beta1": 0.5, "beta2": 0.9},
        "keep_optimizer": True,
    },
    "federation": {"cohort": 1.0},
    "runtime": {"backend": "serial", "checkpoint_every": 10_000},
    "tracking": {"report": False},
}


@dataclass(frozen=True, kw_only=True)
class Mnist3000:
    """3,000 training images of MNIST, drawn from a seed, and all test images."""

    seed: Annotated[int, Field(ge=0, description="of the draw")] = 0
    samples: Annotated[int, Field(ge=1, description="training images")] = 3000

    def load(self, folder: Path) -> Dataset:
        whole: Dataset = build("dataset", "mnist", {}).load(folder)
        drawn = np.random.default_rng(self.seed).permutation(len(whole.y))[: self.samples]
        return replace(whole, x=whole.x[drawn], y=whole.y[drawn])


def merged(*changes: Tables, base: Tables = BASE) -> dict[str, dict[str, Any]]:
    """The common settings with changes, later ones first."""
    tables = {name: dict(table) for name, table in base.items()}
    for change in changes:
        for name, table in change.items():
            tables[name] = {**tables.get(name, {}), **table}
    if tables["federation"].get("mode") == "gossip":
        tables["federation"].pop("cohort", None)
    return tables


def trained(method: str | dict[str, Any], rounds: int, **training: object) -> Tables:
    """A method over so many rounds, its learning rate falling to the end; evaluated at the end."""
    schedule = {"name": "cosine", "rounds": rounds}
    return {
        "training": {"method": method, "schedule": schedule, **training},
        "federation": {"rounds": rounds, "evaluate_every": rounds},
    }


def spread(values: Sequence[float], digits: int = 3) -> str:
    """Mean and standard deviation: ".945 ± .004"."""
    return harness.spread(values, digits)
