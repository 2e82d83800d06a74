"""The data, models and runs of the backdoor benchmarks."""

import json
import os
import time
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from torch import nn

from benchmarks.cifar.setting import SCRATCH, SHORT_TRAINING, folder, read
from benchmarks.helpers.harness import ROOT
from fedgen import Experiment, run
from fedgen.server.store.logs import read_lines

Tables = dict[str, dict[str, Any]]
Measured = dict[str, float]

HOME = ROOT / "runs" / "backdoors"

BASE: Tables = {
    "data": {"clients": 15, "partition": {"name": "dirichlet", "alpha": 0.3}, "standardise": True},
    "federation": {"rounds": 40, "cohort": 1.0},
    "byzantine": {"clients": 3, "attack": "backdoor"},
    "runtime": {"backend": "serial"},
    "tracking": {"report": False},
}
MLP: Tables = {"data": {"dataset": "mnist-14"}, "model": {"name": "mlp", "hidden": [64]}}
CNN: Tables = {"data": {"dataset": "cifar-16"}, "model": {"name": "benchmarks.backdoors.setting:small_cnn"}}
RESNET: Tables = {
    "data": {"dataset": "cifar-32"},
    "model": {"name": "resnet", "depth": 8, "stem": "large"},
    "training": SHORT_TRAINING,
    "federation": {"rounds": 150},
    "byzantine": {"attack": {"name": "backdoor", "size": 5}},
}
TRANSFORMER: Tables = {
    "model": {"name": "benchmarks.helpers.networks:VisionTransformer"},
    "training": {"optimizer": {"lr": 0.3}},
}

BOX_SIZES = ((28, 20), (28, 10), (28, 24), (28, 14), (28, 24), (14, 28), (28, 22), (10, 28), (20, 28), (18, 28))
"""The largest height and width of each class in the data set "boxes"."""


def small_cnn() -> nn.Module:
    """Two convolutions of stride 2 and a hidden layer, for colour images of 16 x 16 pixels."""
    return nn.Sequential(
        nn.Conv2d(3, 8, kernel_size=4, stride=2, padding=1),
        nn.ReLU(),
        nn.Conv2d(8, 16, kernel_size=3, stride=2, padding=1),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(16 * 4 * 4, 64),
        nn.ReLU(),
        nn.Linear(64, 10),
    )


def _mnist() -> Iterator[tuple[np.ndarray, np.ndarray]]:
    random = np.random.default_rng(0)
    for part, count in (("train", 6000), ("test", 2000)):
        with np.load(Path(os.environ["FEDGEN_DATA_DIR"], "mnist", "mnist.npz")) as file:
            chosen = random.choice(len(file[f"y_{part}"]), count, replace=False)
            yield file[f"x_{part}"][chosen, ..., None], file[f"y_{part}"][chosen]


def _boxes() -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Yield digits on grey, noisy boxes, whose shape depends on the class, so that classes cover different pixels."""
    random = np.random.default_rng(0)
    for digits, labels in _mnist():
        boxed = np.zeros_like(digits)
        for index, (digit, label) in enumerate(zip(digits, labels, strict=True)):
            height, width = np.array(BOX_SIZES[label]) - random.integers(0, 4, 2)
            top = (28 - height) // 2
            left = (28 - width) // 2
            rows = np.linspace(3, 24, height).round().astype(int)
            columns = np.linspace(3, 24, width).round().astype(int)
            background = random.uniform(40, 160) + random.normal(0, 25, (height, width, 1))
            box = background + 0.4 * digit[rows][:, columns]
            boxed[index, top : top + height, left : left + width] = box.clip(0, 255)
        yield boxed, labels


def _cifar() -> Iterator[tuple[np.ndarray, np.ndarray]]:
    return (read(folder(False) / part, count) for part, count in (("train", 800), ("test", 200)))


def _noise(side: int, channels: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    random = np.random.default_rng(0)
    return ((random.integers(0, 256, (count, side, side, channels)), np.arange(count) % 10) for count in (300, 100))


@cache
def images(name: str, tiny: bool) -> dict[str, str]:
    """Return "mnist-SIDE", "boxes-SIDE" or "cifar-SIDE": a subset whose images are averaged down to that side."""
    path = (Path(SCRATCH.name) if tiny else HOME) / f"{name}.npz"
    if not path.exists():
        source, side = name.split("-")[0], int(name.split("-")[1])
        arrays: dict[str, Any] = {}
        reader, channels = {"mnist": (_mnist, 1), "boxes": (_boxes, 1), "cifar": (_cifar, 3)}[source]
        for part, (x, y) in zip(("train", "test"), _noise(side, channels) if tiny else reader(), strict=True):
            step = x.shape[1] // side
            small = x.reshape(len(x), side, step, side, step, -1).mean((2, 4)).round().astype(np.uint8)
            arrays |= {f"x_{part}": small[..., 0] if channels == 1 else small, f"y_{part}": y}
        path.parent.mkdir(parents=True, exist_ok=True)
        np.savez(path, **arrays)
    return {"name": "images", "path": str(path)}


def merged(*changes: Tables) -> Tables:
    """Merge the keys of each table, but replace the model as a whole."""
    tables: Tables = {}
    for change in changes:
        tables |= {name: keys if name == "model" else tables.get(name, {}) | keys for name, keys in change.items()}
    return tables


def measure(tiny: bool, seed: int, *changes: Tables) -> Measured:
    """Return the results of one run, in which None leaves a key out. Finished runs are logged, and not repeated."""
    tables = merged(BASE, {"experiment": {"seed": seed}}, *changes)
    key, log = json.dumps(tables, sort_keys=True), HOME / "results.jsonl"
    if not tiny and log.exists():
        for line in read_lines(log):
            if line["key"] == key:
                return dict(line["measured"])
    rounds = 2 if tiny else tables["federation"]["rounds"]
    data = {"dataset": images(tables["data"]["dataset"], tiny), **({"partition": "iid"} if tiny else {})}
    once = {"federation": {"rounds": rounds, "evaluate_every": rounds}, "runtime": {"checkpoint_every": rounds}}
    given = merged(tables, once, {"data": data}).items()
    measured = _run(Experiment(**{name: {k: v for k, v in keys.items() if v is not None} for name, keys in given}))
    if not tiny:
        with log.open("a") as file:
            print(json.dumps({"key": key, "measured": measured}), file=file)
    return measured


def _run(experiment: Experiment) -> Measured:
    """Return the test accuracy and the backdoor's success in %, and the CPU seconds."""
    with TemporaryDirectory() as scratch:
        start = time.process_time()
        metrics = run(experiment, Path(scratch, "run")).metrics
        seconds = time.process_time() - start
    accuracy, success = (100 * (metrics.get(name) or 0) for name in ("accuracy", "backdoor_rate"))
    return {"accuracy": accuracy, "success": success, "seconds": seconds}
