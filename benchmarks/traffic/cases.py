"""The experiments whose rounds are measured."""

from typing import Any

import torch
from torch import Tensor, nn

from fedgen import Experiment

TRANSPORTS = "object_store", "collective"

GOSSIP = {
    "federation": {"mode": "gossip"},
    "gossip": {"seed_agreement": False},
    "aggregation": {"wrappers": ["variance_correction"]},
}

CASES: dict[str, dict[str, dict[str, Any]]] = {
    "mean": {},
    "mean-48": {"data": {"clients": 48}},
    **{rule: {"aggregation": {"rule": rule, "f": 1}} for rule in ("flag", "krum", "median")},
    "auto": {"aggregation": {"rule": "auto"}},
    "scaffold": {"training": {"method": "scaffold"}},
    "gossip": GOSSIP,
    "gossip-48": {**GOSSIP, "data": {"clients": 48}},
    "spsa": {"training": {"method": "spsa", "steps": None}},
}
"""Changes to an experiment in which 12 clients take one step each round, every client in a block of its own."""


class Ballast(nn.Module):
    """A linear classifier of the digits, filled up to `size` parameters that take almost no time to train."""

    def __init__(self, size: int) -> None:
        super().__init__()
        self.linear = nn.Linear(64, 10)
        self.ballast = nn.Parameter(0.01 * torch.randn(size - 650))

    def forward(self, x: Tensor) -> Tensor:
        return self.linear(x.flatten(1)) + self.ballast[:10]


def experiment_of(case: str, weights: int, rounds: int, **runtime: object) -> Experiment:
    """Only its last round is evaluated and has a checkpoint, unless `runtime` asks for more."""
    tables: dict[str, dict[str, Any]] = {
        "data": {"clients": 12, "partition": "iid"},
        "model": {"name": f"{__name__}:Ballast", "size": weights},
        "training": {"steps": 1, "batch_size": 4, "block": 1, "engine": "sequential"},
        "federation": {"rounds": rounds, "evaluate_every": rounds},
        "runtime": {"checkpoint_every": rounds, **runtime},
        "tracking": {"report": False},
    }
    for name, changes in CASES[case].items():
        tables[name] = tables.get(name, {}) | changes
    if "mode" not in tables["federation"]:
        tables["federation"]["cohort"] = tables["data"]["clients"]
    return Experiment(**tables)


def sized(case: str, weights: int, rounds: int, clients: int, **runtime: object) -> Experiment:
    """The same with another number of clients, all of which train in every round."""
    cohort = {} if case == "gossip" else {"cohort": clients}
    return experiment_of(case, weights, rounds, **runtime).replace(data={"clients": clients}, federation=cohort)
