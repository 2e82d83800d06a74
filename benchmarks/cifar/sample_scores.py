"""Scores synthetic CIFAR-10 images by the test accuracy of a small CNN and of a ResNet-8 that are trained on them."""

import json
import sys
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from benchmarks.cifar.setting import SCRATCH, home, timed_run
from fedgen.judging.classifiers import NetworkClassifier
from fedgen.judging.judge import CLASSIFIERS

Figures = dict[str, float]


def kept_figures(tiny: bool, key: object, measure: Callable[[], Figures]) -> Figures:
    """Measure, or read what was measured under this key, so that an interrupted benchmark continues."""
    path = home(tiny) / f"figures-{sha256(repr(key).encode()).hexdigest()[:16]}.json"
    if not path.exists():
        path.write_text(json.dumps(measure()))
    figures: Figures = json.loads(path.read_text())
    print(key, figures, file=sys.stderr, flush=True)
    return figures


def images_of(dataset: dict[str, str], split: str) -> tuple[Tensor, Tensor]:
    """Return x[s, 3, 32, 32] from 0 to 1 and y[s], of the split "train" or "test"."""
    arrays = np.load(dataset["path"])
    x = torch.from_numpy(arrays[f"x_{split}"]).permute(0, 3, 1, 2).contiguous() / 255
    return x, torch.from_numpy(arrays[f"y_{split}"])


def to_pixels(x: np.ndarray) -> np.ndarray:
    """x[s, 3, 32, 32] from 0 to 1 -> uint8[s, 32, 32, 3]."""
    return (255 * x).round().astype(np.uint8).transpose(0, 2, 3, 1)


def cnn_accuracy(x: Tensor, y: Tensor, dataset: dict[str, str], seed: int, tiny: bool) -> float:
    """Train the CNN of the metric `tstr_cnn_accuracy` on x and y, and return its test accuracy in %."""
    cnn = NetworkClassifier(steps=1) if tiny else CLASSIFIERS["cnn"]
    return 100 * cnn.accuracy(x, y, *images_of(dataset, "test"), int(y.max()) + 1, seed).accuracy


def resnet_accuracy(x: Tensor, y: Tensor, dataset: dict[str, str], seed: int, steps: int) -> float:
    """Train ResNet-8 on x and y in steps of 32 images with crop and flip, and return its test accuracy in %."""
    path, real = Path(SCRATCH.name, "samples.npz"), np.load(dataset["path"])
    np.savez(path, x_train=to_pixels(x.numpy()), y_train=y, x_test=real["x_test"], y_test=real["y_test"])
    data = {"dataset": {"name": "images", "path": str(path)}, "clients": 1, "partition": "iid", "validation": 0.0}
    rounds = max(1, steps // 100)
    result, _ = timed_run(
        seed,
        data={**data, "standardise": True, "augment": ["crop", "flip"]},
        model={"name": "resnet", "depth": 8, "norm": "batch"},
        training={
            "optimizer": {"name": "adam", "lr": 5e-3},
            "keep_optimizer": True,
            "schedule": "cosine",
            "steps": steps // rounds,
            "batch_size": 32,
        },
        federation={"rounds": rounds, "cohort": 1.0, "evaluate_every": rounds},
    )
    return 100 * (result.metrics["accuracy"] or 0)
