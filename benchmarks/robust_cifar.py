"""Defences in short runs of a small ResNet with BatchNorm and CIFAR-10, with 3 Byzantine clients of 15.

python -m benchmarks.robust_cifar [--tiny] [SEED ...] [PART ...]

Parts: suite_iid, suite_dirichlet, flag, flag_causes.
FEDGEN_DATA_DIR must hold cifar10_jpeg/{train,test}/CLASS/*.jpg. Finished runs stay in runs/cifar and are reused.
"""

from functools import partial
from typing import Any

from benchmarks.cifar.setting import SHORT_TRAINING, TUNING_SEED, home, subset
from benchmarks.helpers.harness import Part, run_benchmark, spread, table
from benchmarks.helpers.kept_runs import kept_run
from fedgen import Experiment, StressResult, stress

PARTITIONS: dict[str, Any] = {"iid": "iid", "dirichlet": {"name": "dirichlet", "alpha": 0.3}}


def experiment(tiny: bool, partition: str, **tables: dict[str, Any]) -> Experiment:
    """ResNet-8 with a 7 x 7 stem of stride 2, 150 rounds of one step of 16 images, on 20,000 training images."""
    rounds = 2 if tiny else 150
    base: dict[str, dict[str, Any]] = {
        "experiment": {"name": partition, "seed": TUNING_SEED},
        "data": {
            "dataset": subset(tiny, 2000, 400),
            "clients": 15,
            "partition": "iid" if tiny else PARTITIONS[partition],
            "standardise": True,
            "validation": 0.1,
        },
        "model": {} if "model" in tables else {"name": "resnet", "depth": 8, "stem": "large"},
        "training": SHORT_TRAINING,
        "federation": {"rounds": rounds, "cohort": 1.0, "evaluate_every": rounds},
        "aggregation": {"f": 3},
        "byzantine": {"clients": 3, "attack": {"name": "backdoor", "size": 5}},
        "runtime": {"backend": "serial", "checkpoint_every": rounds},
        "tracking": {"report": False},
    }
    return Experiment(**{name: keys | tables.get(name, {}) for name, keys in base.items()})


def stressed(tiny: bool, partition: str, **options: Any) -> StressResult:
    return stress(experiment(tiny, partition), out=home(tiny) / partition, runs_at_once=1, **options)


def suite(partition: str, seeds: list[int], tiny: bool) -> str:
    """`auto` under the whole suite, with the tuning seed, on validation data."""
    return str(stressed(tiny, partition, rules=["auto"], attacks=["drift"] if tiny else [], split="validation"))


FLAGS: dict[str, Any] = {
    "Flag": {"name": "flag", "iterations": 1},
    "Flag, weighted": {"name": "flag", "form": "weighted"},
}
BASELINES = ("multi_krum", "bulyan", "median", "trimmed_mean", "meamed", "phocas")


def under_uniform(
    tiny: bool, seed: int, rule: Any, f: int, lr: float, low: float = 0.0, **tables: dict[str, Any]
) -> dict[str, float]:
    """Return the metrics in % of a run as in Flag's paper: IID, server momentum, f clients that send uniform noise."""
    chosen = experiment(
        tiny,
        "iid",
        experiment={"seed": seed},
        training={"wrappers": [], "optimizer": {"lr": lr}},
        federation={"server_optimizer": {"momentum": 0.9}, **tables.pop("federation", {})},
        aggregation={"rule": rule, "f": f},
        byzantine={"clients": f, "attack": {"name": "uniform", "low": low, "high": low + 1}},
        **tables,
    )
    return {name: 100 * (value or 0) for name, value in kept_run(chosen, home(tiny) / "flag").metrics.items()}


def tuned_lr(tiny: bool, rule: Any) -> float:
    """Return the learning rate with the best validation accuracy at f = 3, with the tuning seed."""
    rates = (0.06,) if tiny else (0.006, 0.02, 0.06)
    return max(rates, key=lambda lr: under_uniform(tiny, TUNING_SEED, rule, 3, lr)["validation_accuracy"])


def flag(seeds: list[int], tiny: bool) -> str:
    """Test accuracy in % under the uniform attack. Flag has its own learning rate, the others that of Multi-Krum."""
    rules = FLAGS | {name: name for name in BASELINES[: 1 if tiny else None]}
    rows = []
    for name, rule in rules.items():
        lr = tuned_lr(tiny, rule if name == "Flag" else "multi_krum")
        by_f = ([under_uniform(tiny, seed, rule, f, lr)["accuracy"] for seed in seeds] for f in (1, 2, 3))
        rows.append((name, lr, *map(spread, by_f)))
    return table(("rule", "learning rate", "f = 1", "f = 2", "f = 3"), rows)


def flag_causes(seeds: list[int], tiny: bool) -> str:
    """Test accuracy in % at f = 3 and Multi-Krum's learning rate, by the attack's mean and the model's size."""
    short = {"rounds": 2 if tiny else 60}
    settings: dict[str, dict[str, Any]] = {
        "ResNet-8, U(0, 1)": {},
        "ResNet-8, U(-0.5, 0.5)": {"low": -0.5},
        "MLP 32, U(0, 1)": {"federation": short, "model": {"name": "mlp", "hidden": [32]}},
        "MLP 512, U(0, 1)": {"federation": short, "model": {"name": "mlp", "hidden": [8 if tiny else 512]}},
    }
    lr, rows = tuned_lr(tiny, "multi_krum"), []
    for name, options in settings.items():
        by_rule = (
            [under_uniform(tiny, seed, rule, 3, lr, **options)["accuracy"] for seed in seeds]
            for rule in (FLAGS["Flag"], "multi_krum")
        )
        rows.append((name, *map(spread, by_rule)))
    return table(("setting", "Flag", "Multi-Krum"), rows)


def of_partition(part: Any, partition: str) -> Part:
    chosen = partial(part, partition)
    chosen.__doc__ = f"{part.__doc__} Partition: {partition}."
    return chosen


PARTS: dict[str, Part] = {
    **{f"suite_{name}": of_partition(suite, name) for name in PARTITIONS},
    "flag": flag,
    "flag_causes": flag_causes,
}

if __name__ == "__main__":
    seeded = ("flag", "flag_causes")
    run_benchmark("robust_cifar", ("torch", "numpy"), PARTS, seeded, seeds=3)
