"""FedSyn with the networks gaussian_residual on CIFAR-10, beside the Gaussian baseline and the real images."""

import time
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from benchmarks.cifar.sample_scores import Figures, cnn_accuracy, images_of, kept_figures, resnet_accuracy, to_pixels
from benchmarks.cifar.setting import home, subset
from benchmarks.helpers.harness import ROOT, spread, table
from benchmarks.helpers.kept_runs import kept_run
from fedgen import Result, load_experiment, sample
from fedgen.judging.baselines import sample_gaussians

Changes = Mapping[str, object]

EXACT: Changes = {
    "model.networks": {"name": "gaussian_residual", "blur": 0.0},
    "model.objective.weight": 1.0,
    "model.objective.guidance": 0.3,
    "model.vary": [],
}
"""Exact class statistics, with the settings that were chosen for them."""

TWO_CLASSES: Changes = {**EXACT, "data.partition": {"name": "classes", "per_client": 2}}
FREQUENT: Changes = {
    **EXACT,
    "training.steps": 5,
    "training.compression": "none",
    "training.method.ema": 0.96,
    "federation.rounds": 280,
}
LONG: Changes = {
    **FREQUENT,
    "model.networks": {"name": "gaussian_residual", "channels": 40, "deep": True, "anchor": 3.0, "blur": 0.0},
    "training.method.ema": 0.98,
    "federation.rounds": 1300,
}
GENERATORS: dict[str, Changes] = {
    "FedSyn": {},
    "FedSyn, exact": EXACT,
    "FedSyn, exact, two classes each": TWO_CLASSES,
    "FedSyn, exact, 280 rounds of 5 steps": FREQUENT,
    "FedSyn, exact, 280 rounds of 5 steps, two classes each": {**FREQUENT, **TWO_CLASSES},
    "FedSyn, exact, 32 axes": {**EXACT, "model.latent": 32},
}
REAL, BLURRED = "real images", "Gaussian baseline"
EXACT_BASELINES = (REAL, "Gaussian baseline, exact")
COLUMNS = ("CNN", "ResNet-8", "CPU s", "MB per client")


def fedsyn(seeds: list[int], tiny: bool) -> str:
    """examples/fedsyn-cifar.toml on 10,000 images. Accuracy in % on 2,000 test images of a CNN trained on 5,000
    samples, and of a ResNet-8 trained on 20,000 for 2,000 steps. The row of real images uses all 10,000."""
    rows = [_row(name, [baseline_figures(name, seed, tiny) for seed in seeds]) for name in (*EXACT_BASELINES, BLURRED)]
    rows += [_row(name, [figures(changes, seed, tiny) for seed in seeds]) for name, changes in GENERATORS.items()]
    return table(("trained on", *COLUMNS), rows)


def fedsyn_hour(seeds: list[int], tiny: bool) -> str:
    """Larger networks on all 50,000 images, with the first seed. Accuracy in % on 10,000 test images of a CNN trained
    on 5,000 samples, and of a ResNet-8 trained on 50,000 for 4,000 steps."""
    rows = [_row(name, [baseline_figures(name, seeds[0], tiny, whole=True)]) for name in EXACT_BASELINES]
    rows.append(_row("FedSyn, exact", [figures(LONG, seeds[0], tiny, whole=True)]))
    if not tiny:
        save_grid(generator(LONG, seeds[0], tiny, whole=True), ROOT / "docs/images/fedsyn-cifar.png")
    return table(("trained on", *COLUMNS), rows)


def _row(name: str, by_seed: Sequence[Figures]) -> list[str]:
    return [name, *(spread([each[column] for each in by_seed]) if column in by_seed[0] else "" for column in COLUMNS)]


def _dataset(tiny: bool, whole: bool) -> dict[str, str]:
    return subset(tiny, 5000, 1000) if whole else subset(tiny, 1000, 200)


def generator(changes: Changes, seed: int, tiny: bool, whole: bool = False) -> Result:
    """Run the example with these changes, and with hardly any evaluation of its own."""
    common = {
        "experiment.seed": seed,
        "data.dataset": _dataset(tiny, whole),
        "data.validation": 0.0,
        "training.method.classifiers": [],
        "training.method.judged": 60,
        "federation.evaluate_every": 10_000,
        "runtime.backend": "serial",
        "runtime.checkpoint_every": 10_000,
        "tracking.report": False,
    }
    short = {"federation.rounds": 1, "training.steps": 1} if tiny else {}
    return kept_run(load_experiment(ROOT / "examples/fedsyn-cifar.toml", {**common, **changes, **short}), home(tiny))


def figures(changes: Changes, seed: int, tiny: bool, whole: bool = False) -> Figures:
    """Train a generator, and measure its cost and the use of its samples."""

    def cost() -> Figures:
        start = time.process_time()
        result = generator(changes, seed, tiny, whole)
        seconds = time.process_time() - start
        traffic = sum(record.bytes.up + record.bytes.down for record in result.records)
        return {"CPU s": seconds, "MB per client": traffic / result.records[0].clients.admitted / 1e6}

    def draw() -> tuple[Tensor, Tensor]:
        x, y = sample(generator(changes, seed, tiny, whole), _count(tiny, whole), "balanced", seed)
        return torch.from_numpy(x), torch.from_numpy(y)

    return kept_figures(tiny, ("cost", changes, seed, whole), cost) | _accuracies(changes, draw, seed, tiny, whole)


def baseline_figures(name: str, seed: int, tiny: bool, whole: bool = False) -> Figures:
    """Measure the use of the real training images, or of samples of the Gaussian baseline."""

    def draw() -> tuple[Tensor, Tensor]:
        real = images_of(_dataset(tiny, whole), "train")
        return real if name == REAL else sample_gaussians(*real, _count(tiny, whole), seed, float(name == BLURRED))

    return _accuracies(name, draw, seed, tiny, whole)


def _count(tiny: bool, whole: bool) -> int:
    return 60 if tiny else 50_000 if whole else 20_000


def _accuracies(
    source: object, draw: Callable[[], tuple[Tensor, Tensor]], seed: int, tiny: bool, whole: bool
) -> Figures:
    """Train both classifiers on the samples of a source. Each result is kept by itself."""
    dataset, samples = _dataset(tiny, whole), cache(draw)

    def cnn() -> Figures:
        x, y = (each if source == REAL else each[:5000] for each in samples())
        return {"CNN": cnn_accuracy(x, y, dataset, seed, tiny)}

    def resnet() -> Figures:
        return {"ResNet-8": resnet_accuracy(*samples(), dataset, seed, 1 if tiny else 4000 if whole else 2000)}

    key = source, seed, whole
    return kept_figures(tiny, ("CNN", *key), cnn) | kept_figures(tiny, ("ResNet-8", *key), resnet)


def save_grid(result: Result, path: Path, columns: int = 16) -> None:
    """Write a row of unselected samples for each class."""
    labels = np.arange(10).repeat(columns)
    pixels = to_pixels(sample(result, len(labels), labels).x).reshape(10, columns, 32, 32, 3)
    Image.fromarray(pixels.swapaxes(1, 2).reshape(320, -1, 3)).save(path)
