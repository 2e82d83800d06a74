"""Training with a FedSyn generator's samples on CIFAR-10, beside FedAvg, FedProx and SCAFFOLD."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch

from benchmarks.cifar.setting import home, subset, tuned
from benchmarks.helpers.harness import spread, table
from benchmarks.helpers.kept_runs import cpu_seconds, kept_run
from fedgen import Experiment, Result
from fedgen.contracts.dataset import Dataset
from fedgen.federation.data.synthetic import SyntheticPool
from fedgen.judging.baselines import OWN_AXES, SHARED_AXES, sample_gaussians
from fedgen.server.samples.trained import generators_of_run
from fedgen.settings.sections import SyntheticSection

RATES = [{"optimizer": {"lr": lr}} for lr in (0.05, 0.1, 0.2)]
HEADS = ("method", "setting", "accuracy", "by seed", "MB per client")

ROUNDS = 60
EQUAL_TIME_ROUNDS = 8 * ROUNDS
"""FedAvg's rounds in the CPU time of FedSyn, whose generator takes seven times as long as its classifier."""


def _run(tiny: bool, seed: int, rounds: int, data: dict[str, Any], **tables: Any) -> Result:
    split = {"clients": 10, "partition": {"name": "classes", "per_client": 2}, "validation": 0.04}
    experiment = Experiment(
        experiment={"seed": seed},
        data={"dataset": subset(tiny, 5000, 1000), **split, **data},
        federation={"rounds": 1 if tiny else rounds, "cohort": 1.0, "evaluate_every": rounds},
        runtime={"backend": "serial", "checkpoint_every": rounds},
        tracking={"report": False},
        **tables,
    )
    return kept_run(experiment, home(tiny))


def generator(tiny: bool, seed: int) -> Result:
    return _run(
        tiny,
        seed,
        160,
        {},
        model={"name": "gan", "networks": {"name": "gaussian_residual", "blur": 0.0}},
        training={
            "method": {"name": "fedsyn", "ema": 0.94, "classifiers": ["logistic"], "judged": 60 if tiny else 500},
            "optimizer": {"name": "adam", "lr": 1.5e-3, "beta1": 0.5, "beta2": 0.99},
            "schedule": "cosine",
            "steps": 5,
            "batch_size": 16,
        },
    )


def placeholder(tiny: bool, seed: int) -> Result:
    """Return a generator that has hardly trained, and whose samples `gaussian_pool` replaces."""
    method = {"name": "fedsyn", "classifiers": ["logistic"], "judged": 60}
    model = {"name": "gan", "networks": {"name": "mlp", "hidden": [8]}}
    return _run(tiny, seed, 1, {}, model=model, training={"method": method, "steps": 1})


def gaussian_pool(section: SyntheticSection, dataset: Dataset, seed: int) -> SyntheticPool:
    """Draw the pool from the Gaussian baseline, which is fitted to the images of the generator's clients."""
    held = generators_of_run(Path(str(section.generator))).federation.real_indices
    classes = dataset.y.unique()
    x, y = sample_gaussians(dataset.x[held], dataset.y[held], 2 * section.samples, seed)
    pool = torch.cat([x[y == label][: section.samples // len(classes)] for label in classes])
    return SyntheticPool(pool, classes, x[0].nbytes * (len(classes) * (1 + OWN_AXES) + SHARED_AXES))


Generator = Callable[[bool, int], Result]


def classifier(
    tiny: bool, seed: int, share: float, source: Generator, candidate: dict[str, Any], rounds: int = ROUNDS
) -> Result:
    data: dict[str, Any] = {"standardise": True}
    if share:
        folder = source(tiny, seed).folder
        data["synthetic"] = {"generator": str(folder), "share": share, "samples": 60 if tiny else 20_000}
    return _run(
        tiny,
        seed,
        rounds,
        data,
        model={"name": "lenet"},
        training={"method": "sgd", "schedule": "cosine", "steps": 20, "batch_size": 16, **candidate},
    )


def tuned_row(
    seeds: list[int],
    tiny: bool,
    title: str,
    share: float,
    candidates: list[dict[str, Any]],
    source: Generator = generator,
) -> tuple[Any, ...]:
    best = tuned(candidates[: 1 if tiny else None], partial(classifier, tiny, seeds[0], share, source))
    return result_row(title, best, [classifier(tiny, seed, share, source, best) for seed in seeds])


def result_row(title: str, setting: dict[str, Any], results: list[Result]) -> tuple[Any, ...]:
    traffic = sum(record.bytes.up + record.bytes.down for record in results[0].records) / 10e6
    accuracies = [100 * (result.metrics["accuracy"] or 0) for result in results]
    return title, setting, spread(accuracies), [round(each, 1) for each in accuracies], f"{traffic:.0f}"


def synthetic(seeds: list[int], tiny: bool) -> str:
    """10 clients with two classes each train LeNet-5 for 60 rounds of 20 steps of 16 images. Each row has the best of
    three settings on the first seed's validation data. Test accuracy in %."""
    row = partial(tuned_row, seeds, tiny)
    fedavg = row("FedAvg", 0, RATES)
    rows = [
        fedavg,
        row("FedAvg, half synthetic", 0.5, RATES),
        row("SCAFFOLD", 0, [{**rate, "method": "scaffold"} for rate in RATES]),
        row("FedProx", 0, [{**fedavg[1], "proximal": mu} for mu in (0.01, 0.1, 1.0)]),
        row("synthetic data alone", 1, RATES),
    ]
    return table(HEADS, rows)


def synthetic_gaussian(seeds: list[int], tiny: bool) -> str:
    """The same, with samples of the Gaussian baseline: tuned, and at the rate selected for the generator."""
    row = partial(tuned_row, seeds, tiny, "FedAvg, half Gaussian baseline", 0.5, source=placeholder)
    # The baseline is fitted to the pooled images, so no federated run can supply it as `data.synthetic.generator`.
    with patch("fedgen.server.samples.synthetic.draw_pool", gaussian_pool):
        return table(HEADS, [row(RATES), row(RATES[-1:])])


def equal_time(seeds: list[int], tiny: bool) -> str:
    """FedAvg in the same setting, with the CPU time of FedSyn's generator and classifier together. Its rate is selected
    as FedSyn's is: the best of three after 60 rounds, on the first seed's validation data. Test accuracy in %."""
    best = tuned(RATES[: 1 if tiny else None], partial(classifier, tiny, seeds[0], 0, generator))
    results = [classifier(tiny, seed, 0, generator, best, EQUAL_TIME_ROUNDS) for seed in seeds]
    minutes = spread([cpu_seconds(result) / 60 for result in results])
    return table((*HEADS, "CPU minutes"), [(*result_row("FedAvg, equal CPU time", best, results), minutes)])
