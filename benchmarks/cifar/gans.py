"""FedSyn with the networks gaussian_residual on CIFAR-10, beside one Gaussian per class and the real images."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from benchmarks.cifar.setting import SCRATCH, subset, timed_run
from benchmarks.harness import ROOT, spread, table
from fedgen import Result, sample

PARTITIONS = {
    "Dirichlet 0.3": {"name": "dirichlet", "alpha": 0.3},
    "two classes each": {"name": "classes", "per_client": 2},
}
SHORT = {"rounds": 280, "ema": 0.96, "networks": {"name": "gaussian_residual"}}
LONG = {
    "rounds": 1300,
    "ema": 0.98,
    "networks": {"name": "gaussian_residual", "channels": 40, "deep": True, "anchor": 3.0},
}


def fedsyn(seeds: list[int], tiny: bool) -> str:
    """5 clients share 10,000 images. TSTR: accuracy in % of a CNN trained on 5,000 samples, on 2,000 test images."""
    rows = []
    for partition in PARTITIONS:
        runs = [train(subset(tiny, 1000, 200), partition, seed, tiny, **SHORT) for seed in seeds]
        rows.append((partition, *(spread(cells) for cells in zip(*(figures(*run) for run in runs), strict=True))))
    return table(("partition", *COLUMNS), rows)


def fedsyn_hour(seeds: list[int], tiny: bool) -> str:
    """5 clients share all 50,000 images (Dirichlet 0.3), with the first seed. A ResNet-8 is trained on 50,000 samples,
    or on the real images. Accuracy in % on 10,000 test images."""
    dataset = subset(tiny, 5000, 1000)
    result, seconds = train(dataset, "Dirichlet 0.3", seeds[0], tiny, **LONG)
    if not tiny:
        save_grid(result, ROOT / "docs/images/fedsyn-cifar.png")
    x, y = sample(result, 60 if tiny else 50_000, "balanced")
    path, real = Path(SCRATCH.name, "synthetic.npz"), np.load(dataset["path"])
    np.savez(path, x_train=to_pixels(x), y_train=y, x_test=real["x_test"], y_test=real["y_test"])
    accuracies = [resnet_accuracy(each, tiny) for each in ({"name": "images", "path": str(path)}, dataset)]
    cells = [f"{value:.1f}" for value in (*accuracies, *figures(result, seconds))]
    return table(("ResNet-8 on samples", "ResNet-8 on real images", *COLUMNS), [cells])


def train(
    dataset: dict[str, str], partition: str, seed: int, tiny: bool, rounds: Any, ema: Any, networks: Any
) -> tuple[Result, float]:
    evaluation: dict[str, Any] = {"classifiers": ["cnn"], "judged": 60 if tiny else 5000}
    result, seconds = timed_run(
        seed,
        data={"dataset": dataset, "clients": 5, "partition": PARTITIONS[partition], "validation": 0.0},
        model={"name": "gan", "networks": networks},
        training={
            "method": {"name": "fedsyn", "ema": ema, **evaluation},
            "optimizer": {"name": "adam", "lr": 1e-3, "beta1": 0.5, "beta2": 0.99},
            "schedule": "cosine",
            "steps": 5,
            "batch_size": 16,
        },
        federation={"rounds": 1 if tiny else rounds, "cohort": 1.0, "evaluate_every": rounds},
    )
    print(partition, seed, dict(zip(COLUMNS, figures(result, seconds), strict=True)), file=sys.stderr, flush=True)
    return result, seconds


COLUMNS = ("TSTR", "before training", "Gaussian baseline", "real images", "recall, %", "CPU s", "MB per client")


def figures(result: Result, seconds: float) -> list[float]:
    last, start = result.metrics, result.records[0].metrics
    shares = [last["tstr_cnn_accuracy"], start["tstr_cnn_accuracy"]]
    shares += [last["baseline_gaussian_cnn_accuracy"], last["baseline_real_cnn_accuracy"], last["recall"]]
    traffic = sum(record.bytes.up + record.bytes.down for record in result.records if record.bytes is not None)
    return [*(100 * (share or 0) for share in shares), seconds, traffic / result.records[0].clients.admitted / 1e6]


def resnet_accuracy(dataset: dict[str, str], tiny: bool) -> float:
    """Train ResNet-8 for 4,000 steps of 32 images with crop and flip, and return its test accuracy in %."""
    rounds = 1 if tiny else 40
    data = {"dataset": dataset, "clients": 1, "partition": "iid", "validation": 0.0}
    result, _ = timed_run(
        0,
        data={**data, "standardise": True, "augment": ["crop", "flip"]},
        model={"name": "resnet", "depth": 8, "norm": "batch"},
        training={
            "optimizer": {"name": "adam", "lr": 5e-3},
            "keep_optimizer": True,
            "schedule": "cosine",
            "steps": 1 if tiny else 100,
            "batch_size": 32,
        },
        federation={"rounds": rounds, "cohort": 1.0, "evaluate_every": rounds},
    )
    print(result.metrics, file=sys.stderr, flush=True)
    return 100 * (result.metrics["accuracy"] or 0)


def to_pixels(x: np.ndarray) -> np.ndarray:
    """x[s, 3, 32, 32] from 0 to 1 -> uint8[s, 32, 32, 3]."""
    return (255 * x).round().astype(np.uint8).transpose(0, 2, 3, 1)


def save_grid(result: Result, path: Path, columns: int = 16) -> None:
    """Write a row of unselected samples for each class."""
    labels = np.arange(10).repeat(columns)
    pixels = to_pixels(sample(result, len(labels), labels).x).reshape(10, columns, 32, 32, 3)
    Image.fromarray(pixels.swapaxes(1, 2).reshape(320, -1, 3)).save(path)
