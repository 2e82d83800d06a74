"""Cross-silo runs with in-memory sites."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from sites import MemoryTransport

from fedgen import Experiment, Result, run
from fedgen.plugins.sites.server import participation

Joining = Callable[[MemoryTransport], MemoryTransport]


def experiment(**tables: dict[str, Any]) -> Experiment:
    base: dict[str, dict[str, Any]] = {
        "data": {"clients": 3, "partition": {"name": "dirichlet", "alpha": 0.5}, "validation": 0.0},
        "model": {"name": "mlp", "hidden": [8]},
        "training": {"block": 1, "steps": 3},
        "federation": {"rounds": 3, "cohort": 1.0},
        "runtime": {"backend": "serial", "checkpoint_every": 10},
        "tracking": {"report": False},
    }
    if "name" in tables.get("model", {}):
        del base["model"]
    return Experiment(**{table: {**base.get(table, {}), **tables.get(table, {})} for table in base.keys() | tables})


@pytest.fixture
def joined(monkeypatch: pytest.MonkeyPatch) -> Joining:
    def join(transport: MemoryTransport) -> MemoryTransport:
        monkeypatch.setattr(participation, "open_transport", lambda file: transport)
        return transport

    return join


def played(asked: Experiment, folder: Path, file: Path) -> Result:
    """By real participants."""
    return run(asked.replace(runtime={"sites": str(file)}), folder / "sites")


def events(folder: Path, name: str) -> list[dict[str, Any]]:
    lines = map(json.loads, (folder / "events.jsonl").read_text().splitlines())
    return [line for line in lines if line["event"] == name]


GAN = {"name": "gan", "networks": {"name": "mlp", "hidden": [8]}, "latent": 4}

CASES: dict[str, dict[str, dict[str, Any]]] = {
    "sgd": {},
    "median": {"aggregation": {"rule": "median", "f": 1}},
    "scaffold": {"training": {"method": "scaffold"}},
    "ggeur": {"training": {"wrappers": ["ggeur"]}, "model": {"name": "logistic"}},
    "spsa": {"training": {"method": {"name": "spsa", "measure_lr": False}, "steps": None}},  # as sites do not measure
    "ditto": {"training": {"method": "ditto"}},
    "fedsyn": {"training": {"method": "fedsyn"}, "model": GAN},
    "servergen": {"training": {"method": "servergen"}, "model": GAN},
}
