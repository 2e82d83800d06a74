"""Variance correction on CIFAR-10, beside its baselines."""

from functools import partial
from typing import Any

from benchmarks.cifar.setting import TUNING_SEED, subset, timed_run, tuned
from benchmarks.helpers.harness import spread, table
from fedgen import Result

MERGES: dict[str, dict[str, Any]] = {
    "plain averaging": {"gossip": {"seed_agreement": False}},
    "variance correction": {"gossip": {"seed_agreement": False}, "aggregation": {"wrappers": ["variance_correction"]}},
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
            gossip={"topology": {"name": "k_regular", "degree": 4}, **MERGES[merge]["gossip"]},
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
