"""Gossip with two shards of the sorted samples per peer: exact diffusion against plain gossip and a server."""

import sys
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from pathlib import Path
from typing import Any

from benchmarks.cifar.setting import SCRATCH
from benchmarks.gossip.setting import CORRECTED, Tables, experiment
from benchmarks.helpers.harness import ROOT, spread, table
from benchmarks.helpers.kept_runs import kept_run
from fedgen import Result
from fedgen.server.study.stress_test.suite import SUITE

SHARDS: Tables = {
    "data": {"clients": 16, "partition": {"name": "shards", "per_client": 2}, "standardise": True, "validation": 0.15},
    "model": {"name": "mlp", "hidden": [24]},
    "training": {"steps": 4, "batch_size": 16},
    "federation": {"mode": "gossip", "rounds": 60, "evaluate_every": 10_000},
    "runtime": {"backend": "serial", "checkpoint_every": 10_000},
    "tracking": {"report": False},
}
FIRST_RATES = {"constant": 0.2, "cosine": 0.4}
RING: Tables = {"gossip": {"topology": "ring", "seed_agreement": True}}
SERVER: Tables = {"federation": {"mode": "star", "cohort": 1.0}}
METHODS: dict[str, Tables] = {"plain gossip": {}, "exact diffusion": {"training": {"method": "exact_diffusion"}}}
DEFENDED: Tables = {
    "gossip": {"topology": {"name": "k_regular", "degree": 6}, "seed_agreement": True},
    "aggregation": {"rule": "auto", "f": 2},
}
UNTARGETED: dict[str, dict[str, Any]] = {
    **{
        name: {"name": entry.attack, **entry.parameters}
        for name, entry in SUITE.items()
        if "share" not in entry.parameters
    },
    "steady push": {"name": "benchmarks.gossip.steady_push:SteadyPush"},
}
RULES: dict[str, Any] = {
    "`auto`": "auto",
    "weighted Flag": {"name": "flag", "form": "weighted"},
    "trimmed mean": "trimmed_mean",
    "CS+": "cs_plus",
    "plain mean": "mean",
}


def home(tiny: bool) -> Path:
    return Path(SCRATCH.name) if tiny else ROOT / "runs" / "gossip"


def tune(validated: Callable[[float], float], rate: float) -> float:
    """Double or halve a learning rate for as long as the validation accuracy rises."""
    for factor in (2, 0.5):
        while validated(rate * factor) > validated(rate):
            rate *= factor
    return rate


def tuned_runs(
    seeds: Sequence[int], tiny: bool, *changes: Tables, rates: Mapping[str, float] = FIRST_RATES
) -> list[Result]:
    """Run each seed with the schedule and the learning rate that are best on the validation data of the first.

    `rates` has the schedules to try, each with the rate at which its search starts.
    """
    length: Tables = {"federation": {"rounds": 1}} if tiny else {}

    @cache
    def run(seed: int, schedule: str, lr: float) -> Result:
        own: Tables = {"experiment": {"seed": seed}, "training": {"optimizer": {"lr": lr}, "schedule": schedule}}
        return kept_run(experiment(*changes, length, own, base=SHARDS), home(tiny))

    def validated(schedule: str, lr: float) -> float:
        return 0 if tiny else run(seeds[0], schedule, lr).metrics.get("validation_accuracy") or 0

    tuned = {schedule: tune(partial(validated, schedule), rate) for schedule, rate in rates.items()}
    best = max(tuned, key=lambda schedule: validated(schedule, tuned[schedule]))
    results = [run(seed, best, tuned[best]) for seed in seeds]
    print(f"{best} rate {tuned[best]}: {peers_accuracy(results)}", file=sys.stderr, flush=True)
    return results


def peers_accuracy(results: Sequence[Result]) -> str:
    return spread([100 * each.metrics["accuracy"] for each in results])


def with_mean_model(results: Sequence[Result]) -> str:
    """Return the peers' mean accuracy, and in brackets that of their mean model."""
    mean_model = sum(100 * (each.saved_metrics or each.metrics)["accuracy"] for each in results) / len(results)
    return f"{peers_accuracy(results)} ({mean_model:.1f})"


def against_server(seeds: list[int], tiny: bool, task: Tables, *network: Tables) -> list[str]:
    """Return the cells of the server and of each method on a ring."""
    server = tuned_runs(seeds, tiny, task, SERVER)
    of_peers = [tuned_runs(seeds, tiny, task, RING, *network, method) for method in METHODS.values()]
    return [peers_accuracy(server), *map(with_mean_model, of_peers)]


def diffusion(seeds: list[int], tiny: bool) -> str:
    """An MLP on digits, on a ring: the peers' mean accuracy in % (that of their mean model)."""
    own_weights: Tables = {"gossip": {"seed_agreement": False}, "aggregation": CORRECTED}
    cases: dict[str, tuple[Tables, Tables]] = {
        "ring of 32": ({"data": {"clients": 32}}, {}),
        "ring of 16, 20 % of the messages lost": ({}, {"faults": {"loss": 0.2}}),
        "ring of 16, own initial weights, variance correction": ({}, own_weights),
    }
    rows = [[name, *against_server(seeds, tiny, *case)] for name, case in list(cases.items())[: 1 if tiny else None]]
    return table(("setting", "server", *METHODS), rows)


def attacked(name: str) -> Tables:
    """Return the settings of two attackers that craft a model for each neighbour."""
    if name not in UNTARGETED:
        return {}
    model = {"norm": "batch"} if name == "statistics" else {}
    return {"byzantine": {"clients": 2, "per_neighbour": True, "attack": UNTARGETED[name]}, "model": model}


def diffusion_attacked(seeds: list[int], tiny: bool) -> str:
    """`auto` on a 6-regular graph, 2 of 16 peers attack: the honest peers' mean accuracy in % (their mean model's)."""
    rows = []
    for name in ["steady push"] if tiny else ["none", *UNTARGETED]:
        runs = [tuned_runs(seeds, tiny, DEFENDED, attacked(name), method) for method in METHODS.values()]
        rows.append([name, *map(with_mean_model, runs)])
    return table(("attack", *METHODS), rows)


def persistent(seeds: list[int], tiny: bool) -> str:
    """The same setting under sparse ALIE, after 300 rounds at a constant rate of 0.2: the honest peers' accuracy."""
    setting: Tables = {
        "training": {"optimizer": {"lr": 0.2}},
        "federation": {"rounds": 1 if tiny else 300},
        "byzantine": {"clients": 2, "per_neighbour": True, "attack": "benchmarks.gossip.sparse_alie:SparseAlie"},
    }

    def run(seed: int, method: Tables) -> Result:
        return kept_run(experiment(DEFENDED, setting, method, {"experiment": {"seed": seed}}, base=SHARDS), home(tiny))

    return table(
        list(METHODS), [[peers_accuracy([run(seed, method) for seed in seeds]) for method in METHODS.values()]]
    )


def rules(seeds: list[int], tiny: bool) -> str:
    """Plain gossip in the same setting, under optimised attacks: the honest peers' mean accuracy in %."""
    attacks = ["alie"] if tiny else ["none", "alie", "ipm"]
    rows = []
    for name, rule in RULES.items():
        defence: Tables = {"aggregation": {"rule": rule}}
        runs = [tuned_runs(seeds, tiny, DEFENDED, defence, attacked(attack)) for attack in attacks]
        rows.append([name, *map(peers_accuracy, runs)])
    return table(("rule", *attacks), rows)


PARTS = {part.__name__: part for part in (diffusion, diffusion_attacked, persistent, rules)}
