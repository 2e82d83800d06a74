"""Writes a study of `gaussian_residual` with the exact class statistics of version 0.9, for test_stored_statistics.py.

tests/stored/README.md has the command.
"""

import shutil
import sys
import tempfile
from pathlib import Path

import numpy as np
from stored_kinds import make_portable

import fedgen


def experiment_of(folder: Path, rounds: int = 1) -> fedgen.Experiment:
    return fedgen.Experiment(
        data={"dataset": {"name": "images", "path": "images.npz"}, "clients": 2, "partition": "iid"},
        model={"name": "gan", "networks": {"name": "gaussian_residual", "channels": 1}, "latent": 3},
        training={"method": {"name": "fedsyn", "classifiers": ["knn"], "judged": 40}, "steps": 1},
        federation={"rounds": rounds, "cohort": 1.0},
        runtime={"backend": "serial", "data_dir": str(folder / "data"), "keep_checkpoints": 1},
        tracking={"report": False},
    )


def write(folder: Path) -> None:
    """Write a study of one run, and record its samples and those with which the release continues the study."""
    (folder / "data").mkdir(parents=True)
    y = np.arange(100) % 2
    x = (np.random.default_rng(0).integers(0, 200, (100, 4, 4)) + 40 * y[:, None, None]).astype(np.uint8)
    np.savez(folder / "data" / "images.npz", x_train=x[:80], y_train=y[:80], x_test=x[80:], y_test=y[80:])
    runs = [*fedgen.sweep(experiment_of(folder), seeds=1, out=folder / "study", runs_at_once=1).runs]
    with tempfile.TemporaryDirectory() as scratch:
        copy = shutil.copytree(folder / "study", Path(scratch) / "study")
        runs += fedgen.sweep(experiment_of(folder, rounds=2), seeds=2, out=copy, runs_at_once=1).runs
        np.save(folder / "samples.npy", [fedgen.sample(run.folder, 4, "balanced").x for run in runs])
    for pattern in ("*.tex", "*.csv", "*.md", "*.txt", "*.log", "figures/*"):
        for path in (folder / "study").glob(pattern):
            path.unlink()
    make_portable(folder)


if __name__ == "__main__":
    write(Path(sys.argv[1]).resolve())
