"""FedBuff beside FedAvgM, for clients with long-tailed speeds."""

from functools import partial
from math import inf
from typing import Any

from benchmarks.efficiency.runs import TUNING_SEED, Point, doubling, kept, started, tuned
from benchmarks.helpers.harness import spread, table
from fedgen import Experiment
from fedgen.machine.native.library import missing

LADDERS = {"lr": doubling(0.1), "server_lr": doubling(1.0), "momentum": [0.0, 0.5, 0.75, 0.9]}
START = {"lr": 0.4, "server_lr": 1.0, "momentum": 0.5}
TARGET, MOST_UPDATES, BUFFER = 0.9, 30_000, 10


def methods(concurrency: int) -> dict[str, dict[str, Any]]:
    """Each method keeps the same number of clients working at the start of a round."""
    return {
        "FedAvgM, 30 % over-selection": {"cohort": int(concurrency / 1.3), "over_selection": 0.3},
        "FedBuff": {"buffer": min(BUFFER, concurrency // 2), "concurrency": concurrency},
    }


def experiment_of(method: dict[str, Any], point: Point, seed: int, tiny: bool) -> Experiment:
    server = {"lr": point["server_lr"], "momentum": point["momentum"]}
    return Experiment(
        experiment={"seed": seed},
        data={"dataset": "digits" if tiny else "mnist", "clients": 30 if tiny else 1_000},
        model={"hidden": [32]},
        training={"optimizer": {"lr": point["lr"]}, "batch_size": 16, "engine": "auto" if missing() else "native"},
        federation={**method, "server_optimizer": server},
        virtual_time={"step_s": {"name": "log_normal", "median": 1.0, "sigma": 1.0}},
    )


def to_target(experiment: Experiment, metric: str, target: float, most_s: float = inf) -> list[float]:
    """Return the simulated seconds and the client updates to the target; infinity if it takes more than `most_s`.

    The model is evaluated whenever the updates have grown by 4 %, and at most once per round.
    """

    def measure() -> list[float]:
        updates = evaluated = 0
        with started(experiment) as next_round:
            while updates < MOST_UPDATES:
                record = next_round(updates + experiment.cohort_size >= 1.04 * evaluated)
                updates += sum(vars(record.clients).values())
                evaluated = updates if record.evaluated else evaluated
                seconds = record.simulated_s or 0.0
                if seconds > most_s or record.skipped:
                    break
                if (record.metrics.get(metric) or 0) >= target:
                    return [seconds, updates]
        return [inf, inf]

    costs: list[float] = kept(experiment, f"{metric} {target} {most_s}", measure)
    return costs


def fedbuff(seeds: list[int], tiny: bool) -> str:
    """Simulated time and client updates to 90 % test accuracy on MNIST, for 1,000 clients with log-normal speeds."""
    target, rows = 0.4 if tiny else TARGET, []

    def score(method: dict[str, Any], point: Point, lowest: float) -> float:
        return to_target(experiment_of(method, point, TUNING_SEED, tiny), "validation_accuracy", target, lowest)[0]

    for concurrency in (6,) if tiny else (100, 300):
        for name, method in methods(concurrency).items():
            point = START if tiny else tuned(LADDERS, START, partial(score, method))
            found = [to_target(experiment_of(method, point, seed, tiny), "accuracy", target) for seed in seeds]
            missed = sum(seconds == inf for seconds, _ in found)
            costs = [f"{missed} missed"] * 2 if missed else [spread(each, 0) for each in zip(*found, strict=True)]
            rows.append([concurrency, name, *costs, ", ".join(f"{value:g}" for value in point.values())])
    return table(("concurrency", "method", "simulated s", "client updates", "lr, server lr, momentum"), rows)
