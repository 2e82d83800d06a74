"""Writes runs, exports and pickled modules with the scaling of version 0.10, for test_stored_scaling.py.

tests/stored/README.md has the command.
"""

import os
import pickle
import shutil
import sys
import tempfile
from pathlib import Path

import numpy as np
import torch
from stored_kinds import make_portable

import fedgen

SQUARES = {"loss": "mean_squared_error"}
CASES = {
    "classes": {"label": "dear"},
    "prices": {"model": SQUARES, "training": {"optimizer": {"lr": 0.03}}},
    "default_rate": {"model": {"name": "logistic", **SQUARES}},
    "huber": {"model": {"loss": "huber"}},
    "written": {"data": {"standardise": True, "standardise_targets": True}, "model": SQUARES},
    "continued": {
        "model": {**SQUARES, "weights": "prices", "trained": "head"},
        "training": {"optimizer": {"lr": 0.03}},
    },
    "unscaled": {
        "label": "dear",
        "data": {"standardise": False},
        "model": {"weights": "classes", "trained": "head"},
        "training": {"optimizer": {"lr": 1e-5}},
    },
    "secure": {"label": "dear", "privacy": {"sums": "secure"}},
}
STUDIES = {
    "default_rate": CASES["default_rate"],
    "own_loss": {"label": "dear", "training": {"compute_loss": "stored_loss:compute_loss"}},
    "unscaled": CASES["unscaled"],
    "continued": CASES["continued"],
    "continued_own_loss": {
        "label": "dear",
        "model": {"weights": "classes"},
        "training": {"compute_loss": "stored_loss:compute_loss", "optimizer": {"lr": 1e-5}},
    },
    "from_unscaled": {"label": "dear", "model": {"weights": "secure"}, "training": {"optimizer": {"lr": 1e-5}}},
}
OWN_LOSS = """import torch


def compute_loss(model, batch):
    return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])
"""


def experiment_of(folder: Path, case: str, rounds: int = 6) -> fedgen.Experiment:
    tables = dict((CASES | STUDIES)[case])
    label = tables.pop("label", "price")
    table = {"name": "table", "path": "houses.csv", "label": label, "ignore": ["price" if label == "dear" else "dear"]}
    model = {"name": "mlp", **tables.pop("model", {})}
    model |= {"hidden": [6]} if model["name"] == "mlp" else {}
    return fedgen.Experiment(
        data={"dataset": table, "clients": 3, "partition": "iid", **tables.pop("data", {})},
        model=model,
        federation={"rounds": rounds},
        runtime={"backend": "serial", "data_dir": str(folder / "data"), "keep_checkpoints": 1},
        tracking={"report": False},
        **tables,
    )


def write_houses(path: Path) -> torch.Tensor:
    """Write a table in ordinary units with correlated columns, and return the features of its first rows."""
    draw = np.random.default_rng(0)
    area, age = draw.normal(120, 30, 240).round(1), draw.integers(0, 90, 240)
    rooms = (area / 25 + draw.normal(0, 0.3, 240)).round(2)
    price = (2000 * area - 900 * age + 1e5 + draw.normal(0, 5000, 240)).round()
    rows = np.column_stack([area, age, rooms, price, price > np.median(price)])
    np.savetxt(path, rows, "%.10g", ",", header="area,age,rooms,price,dear", comments="")
    return torch.tensor(rows[:8, :3], dtype=torch.float32)


def write(folder: Path) -> None:
    """Write each run, and record its outputs for some rows, before and after the release has continued it."""
    (folder / "data").mkdir(parents=True)
    os.chdir(folder)
    x = write_houses(folder / "data" / "houses.csv")
    expected = {"x": x}
    for case in CASES:
        result = fedgen.run(experiment_of(folder, case), folder / case, progress=False)
        expected[case] = result.model()(x).detach()
        if case in ("classes", "prices"):
            fedgen.export(result.folder, folder / f"{case}_export")
            (folder / f"{case}.pickle").write_bytes(pickle.dumps(result.model()))
        with tempfile.TemporaryDirectory() as scratch:
            copy = shutil.copytree(result.folder, Path(scratch) / case)
            expected[f"{case} resumed"] = fedgen.resume(copy, rounds=8, progress=False).model()(x).detach()
    np.savez(folder / "outputs.npz", **{name: values.numpy() for name, values in expected.items()})
    (folder / "stored_loss.py").write_text(OWN_LOSS)
    sys.path.append(str(folder))
    for case in STUDIES:
        fedgen.sweep(experiment_of(folder, case), seeds=1, out=folder / f"{case}_study", runs_at_once=1)
    for pattern in ("*.tex", "*.csv", "*.md", "*.txt", "*.log", "figures/*"):
        for path in folder.glob(f"*_study/{pattern}"):
            path.unlink()
    for cache in [*folder.rglob("__pycache__")]:
        shutil.rmtree(cache)
    make_portable(folder)


if __name__ == "__main__":
    write(Path(sys.argv[1]).resolve())
