"""Variance correction and GGEUR on CIFAR-10, each beside its baselines."""

from __future__ import annotations

from functools import partial
from typing import Any

from benchmarks.cifar.setting import TUNING_SEED, subset, timed_run, tuned
from benchmarks.harness import spread, table
from fedgen import Result


def percent(results: list[Result], metric: str = "accuracy") -> str:
    return spread([100 * (result.metrics[metric] or 0) for result in results])


MERGES: dict[str, dict[str, Any]] = {
    "plain averaging": {},
    "variance correction": {"aggregation": {"wrappers": ["variance_correction"]}},
    "plain, same initial model": {"gossip": {"seed_agreement": True}},
}


def gossip(seeds: list[int], tiny: bool) -> str:
    """16 peers on a 4-regular graph, Dirichlet 0.5, a CNN without normalisation, one step of 16 images per round. Mean
    accuracy of the peers in %, on 1,000 test images."""
    rounds, peers = (3, 6) if tiny else (300, 16)

    def train(merge: str, seed: int, lr: float) -> Result:
        data = {"dataset": subset(tiny, 1000, 100), "clients": peers, "standardise": True, "validation": 0.05}
        return timed_run(
            seed,
            data={**data, "partition": {"name": "dirichlet", "alpha": 0.5}},
            model={"name": "cnn", "channels": [8, 16], "hidden": 64, "init": "xavier"},
            training={"optimizer": {"lr": lr, "momentum": 0.9}, "steps": 1, "batch_size": 16},
            federation={"mode": "gossip", "rounds": rounds, "evaluate_every": rounds // 3},
            aggregation=MERGES[merge].get("aggregation", {}),
            gossip={"topology": {"name": "k_regular", "degree": 4}, **MERGES[merge].get("gossip", {})},
        )[0]

    rows = []
    for merge in MERGES:
        lr = tuned((0.01, 0.03), partial(train, merge, TUNING_SEED))
        curves = [
            [100 * record.metrics["accuracy"] for record in train(merge, seed, lr).records if record.evaluated][-3:]
            for seed in seeds
        ]
        rows.append((merge, lr, *map(spread, zip(*curves, strict=True))))
    return table(("merge", "learning rate", *(f"round {rounds * third // 3}" for third in (1, 2, 3))), rows)


HEADS: dict[str, list[dict[str, Any]]] = {
    "FedAvg": [],
    "GGEUR as in its code": [{"name": "ggeur", "mode": "code", "start": "none", "target": 200, "minimum_count": 1}],
    "GGEUR around pooled means": [{"name": "ggeur", "start": "none", "target": 200, "minimum_count": 1}],
    "GGEUR, fedgen's defaults": [{"name": "ggeur"}],
}


def ggeur(seeds: list[int], tiny: bool) -> str:
    """A linear head on DINOv2-small embeddings of 3,000 training and 1,000 test images at 98 x 98 pixels; 10 clients
    with label skew, 20 rounds of one epoch. Test accuracy in %."""
    encoder = {"encoder": "patches"} if tiny else {"encoder": "facebook/dinov2-small", "parameters": {"size": 98}}
    dataset = {"name": "encoded", "dataset": subset(tiny, 300, 100), **encoder}
    rounds = 1 if tiny else 20

    def train(head: str, partition: dict[str, Any], seed: int, lr: float) -> Result:
        return timed_run(
            seed,
            data={"dataset": dataset, "clients": 10, "partition": partition},
            model={"name": "logistic"},
            training={"optimizer": {"name": "adam", "lr": lr}, "batch_size": 64, "wrappers": HEADS[head]},
            federation={"rounds": rounds, "cohort": 1.0, "evaluate_every": rounds},
        )[0]

    skews = {f"beta {beta}": {"name": "label_skew", "beta": beta} for beta in (0.01, 0.1, 0.5)}
    rows = []
    for head in HEADS:
        cells = []
        for partition in skews.values():
            lr = tuned((0.0003, 0.001, 0.003, 0.01, 0.03), partial(train, head, partition, TUNING_SEED))
            cells.append(f"{percent([train(head, partition, seed, lr) for seed in seeds])} (lr {lr})")
        rows.append((head, *cells))
    return table(("method", *skews), rows)
