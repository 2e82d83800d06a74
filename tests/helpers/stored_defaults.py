"""Writes runs and studies with the defaults and switches of version 0.9, for test_stored_defaults.py.

tests/stored/README.md has the command. The tests call the same programs again with today's code.
"""

import json
import random
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

from stored_kinds import make_portable

import fedgen

TABLE = {"name": "table", "path": "visits.csv", "label": "ill", "ignore": ["cost", "site"]}
OWNED = {"name": "table", "path": "visits.csv", "label": "ill", "ignore": ["cost"], "client": "site"}
COSTS = {"name": "table", "path": "visits.csv", "label": "cost", "ignore": ["ill", "site"]}
SMALL = {"clients": 6, "partition": "iid"}
DECAYING = {"name": "torch.optim:AdamW", "lr": 0.01}

DEFAULTS: dict[str, dict[str, Any]] = {
    "gossip": {"data": {"dataset": TABLE, **SMALL, "standardise": True}, "federation": {"mode": "gossip"}},
    "table": {"data": {"dataset": TABLE, **SMALL}},
    "targets": {"data": {"dataset": COSTS, **SMALL, "standardise": True}, "model": {"loss": "mean_squared_error"}},
    "owners": {"data": {"dataset": OWNED, "clients": 6, "standardise": True}},
    "ggeur": {
        "data": {"dataset": {"name": "features", "path": "features.npz"}, **SMALL},
        "training": {"wrappers": ["ggeur"]},
    },
    "by_size": {
        "data": {"dataset": TABLE, "clients": 6, "standardise": True},
        "federation": {"cohort": 3, "selection": "by_size"},
    },
}
"""Programs that rely on a default which version 0.10 has changed."""

SWITCHES: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "auto": ({"aggregation": {"rule": "auto"}}, {"aggregation": {"rule": {"name": "auto", "version": 1}}}),
    "history": (
        {"aggregation": {"rule": "median", "f": 1, "wrappers": ["history"]}},
        {"aggregation": {"rule": "median", "f": 1, "wrappers": [{"name": "history", "earlier_form": True}]}},
    ),
    "optimizer": (
        {"training": {"optimizer": DECAYING, "keep_optimizer": True}},
        {"training": {"optimizer": DECAYING, "keep_optimizer": True, "skip_unused": False}},
    ),
    "interval": (
        {"data": {"client_test": 0.5}, "federation": {"evaluate_every": "auto"}},
        {"data": {"client_test": 0.5}, "federation": {"evaluate_every": "auto", "legacy_interval": True}},
    ),
}
"""A program without a switch that version 0.10 has retired, and the same with it."""


def experiment_of(folder: Path, tables: dict[str, Any], rounds: int = 2) -> fedgen.Experiment:
    data = tables.get("data", {})
    return fedgen.Experiment(
        **{
            **tables,
            "data": data if "dataset" in data else {"dataset": TABLE, **SMALL, "standardise": True, **data},
            "model": {"name": "logistic", **tables.get("model", {})},
            "federation": {"rounds": rounds, **tables.get("federation", {})},
            "runtime": {"backend": "serial", "data_dir": str(folder / "data"), "keep_checkpoints": 1},
            "tracking": {"report": False},
        }
    )


def write_data(folder: Path) -> None:
    import numpy as np

    folder.mkdir(parents=True)
    draw = random.Random(0)
    rows = ["pulse,salt,site,cost,ill"]
    for number in range(150):
        risk = draw.gauss(0, 1)
        cells = f"{70 + 20 * risk:.1f},{draw.gauss(0, 0.1):.3f},{'abc'[number % 3]},{45 + 10 * risk:.2f}"
        rows.append(f"{cells},{'yes' if risk > 0 else 'no'}")
    (folder / "visits.csv").write_text("\n".join(rows) + "\n")
    y = np.arange(150) % 2
    x = (np.random.default_rng(0).normal(5, 1, (150, 3)) + y[:, None]).astype(np.float32)
    np.savez(folder / "features.npz", x_train=x[:120], y_train=y[:120], x_test=x[120:], y_test=y[120:])


def write(folder: Path) -> None:
    """Write a study of one run for each program, and record its predictions and how the release continues it."""
    write_data(folder / "data")
    programs = dict(DEFAULTS)
    for name, (without, with_switch) in SWITCHES.items():
        programs |= {name: without, f"{name}-switched": with_switch}
    expected = {}
    for name, tables in programs.items():
        (run,) = fedgen.sweep(experiment_of(folder, tables), seeds=1, out=folder / name, runs_at_once=1).runs
        with tempfile.TemporaryDirectory() as scratch:
            copy = shutil.copytree(folder / name, Path(scratch) / name)
            study = fedgen.sweep(experiment_of(folder, tables, rounds=4), seeds=2, out=copy, runs_at_once=1)
            expected[name] = {"metrics": [dict(each.metrics) for each in study.runs]}
        if name != "ggeur":
            predictions = fedgen.predict(run.folder, folder / "data" / "visits.csv")
            numbers = predictions.values if name == "targets" else predictions.probabilities
            expected[name]["predictions"] = numbers[:3].tolist()
    (folder / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")
    for pattern in ("*/*.tex", "*/*.csv", "*/*.md", "*/*.txt", "*/*.svg", "*/*.pdf"):
        for path in folder.glob(pattern):
            if path.parent.name != "data":
                path.unlink()
    make_portable(folder)


if __name__ == "__main__":
    write(Path(sys.argv[1]).resolve())
