"""The images and the runs of the CIFAR-10 benchmarks."""

import os
import time
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any

import numpy as np
from PIL import Image

from benchmarks.helpers.harness import ROOT
from fedgen import Experiment, Result, run

SCRATCH = TemporaryDirectory()
TUNING_SEED = 100

SHORT_TRAINING: dict[str, Any] = {
    "steps": 1,
    "batch_size": 16,
    "optimizer": {"lr": 0.6},
    "schedule": "cosine",
    "wrappers": ["worker_momentum"],
}
"""The table [training] of the short runs, in which ResNet-8 is attacked."""


@cache
def folder(tiny: bool) -> Path:
    """Return the folder with train/ and test/. The tiny preset has random images of three classes."""
    if not tiny:
        return Path(os.environ["FEDGEN_DATA_DIR"], "cifar10_jpeg")
    random, root = np.random.default_rng(0), Path(SCRATCH.name, "tiny")
    for part, count in (("train", 150), ("test", 30)):
        for number in range(count):
            path = root / part / str(number % 3) / f"{number:04}.jpg"
            path.parent.mkdir(parents=True, exist_ok=True)
            Image.fromarray(random.integers(0, 256, (32, 32, 3), np.uint8)).save(path)
    return root


def read(root: Path, per_class: int | None = None, skipped: int = 0) -> tuple[np.ndarray, np.ndarray]:
    """Return uint8[s, 32, 32, 3] and the labels of the first images of each class, after the `skipped` ones."""
    files = [sorted(path.glob("*.jpg"))[skipped:][:per_class] for path in sorted(root.iterdir())]
    x = np.stack([np.asarray(Image.open(file)) for of_class in files for file in of_class])
    return x, np.repeat(np.arange(len(files)), [len(of_class) for of_class in files])


def home(tiny: bool) -> Path:
    """Return the folder of the images and runs that are kept, so that an interrupted benchmark can continue."""
    return Path(SCRATCH.name) if tiny else ROOT / "runs" / "cifar"


def subset(tiny: bool, train: int, test: int, skipped: int = 0) -> dict[str, str]:
    """Return the data set of the first `train` and `test` images of each class, after `skipped` training images."""
    path = home(tiny) / f"cifar-{train}-{test}{f'-after-{skipped}' if skipped else ''}.npz"
    if not path.exists():
        (x, y), (test_x, test_y) = read(folder(tiny) / "train", train, skipped), read(folder(tiny) / "test", test)
        path.parent.mkdir(parents=True, exist_ok=True)
        np.savez(path, x_train=x, y_train=y, x_test=test_x, y_test=test_y)
    return {"name": "images", "path": str(path)}


def timed_run(seed: int, **tables: dict[str, Any]) -> tuple[Result, float]:
    """Run on one core. Return the result and the CPU seconds."""
    experiment = Experiment(
        experiment={"seed": seed},
        runtime={"backend": "serial", "data_dir": SCRATCH.name},
        tracking={"report": False},
        **tables,
    )
    start = time.process_time()
    result = run(experiment, Path(mkdtemp(dir=SCRATCH.name), "run"))
    return result, time.process_time() - start


def tuned[Candidate](
    candidates: Sequence[Candidate], train: Callable[[Candidate], Result], by: str = "validation_accuracy"
) -> Candidate:
    """Return the candidate with the highest final value of a validation metric."""
    return max(candidates, key=lambda candidate: train(candidate).metrics[by] or 0)
