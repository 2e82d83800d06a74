"""Accuracy against bytes, for the compressors, DiLoCo and one-byte SPSA."""

from functools import partial
from statistics import mean
from typing import Any

import numpy as np

from benchmarks.efficiency.runs import KEPT, TUNING_SEED, Point, doubling, kept, started, tuned
from benchmarks.helpers.harness import spread, table
from fedgen import Experiment
from fedgen.basics.amounts import human_bytes

CLIENTS, STEPS, EVALUATIONS = 8, 2_000, 24

METHODS: dict[str, dict[str, Any]] = {
    "dense FedAvg": {"steps": 20},
    "top-k, 1 %": {"steps": 20, "compression": "top_k"},
    "QSGD, 4 bits": {"steps": 20, "compression": "qsgd"},
    "sign": {"steps": 20, "compression": "sign"},
    "PowerSGD, rank 2": {"steps": 20, "compression": "power_sgd"},
    "FedAvg, 200 steps": {"steps": 200},
    "DiLoCo, 200 steps": {"steps": 200, "optimizer": "adamw", "keep_optimizer": True},
    "one-byte SPSA": {"method": {"name": "spsa", "eps": 0.01}, "batch_size": 128},
}
FIRST_LR = {"DiLoCo, 200 steps": 0.004, "one-byte SPSA": 0.02}

TASKS: dict[str, tuple[str, dict[str, Any], float]] = {
    "From scratch: MLP on MNIST": ("mnist", {"hidden": [32]}, 0.9),
    "Fine-tuning: head of MiniLM on Banking77": ("banking77", {"name": "logistic"}, 0.9),
}
"""Title -> the data set, the model and the target accuracy."""


def experiment_of(dataset: str, model: dict[str, Any], method: str, lr: float, seed: int) -> Experiment:
    training = {"batch_size": 32, **METHODS[method]}
    rounds = 2 if dataset == "digits" else STEPS // training.get("steps", 1)
    outer = {"lr": 0.7, "momentum": 0.9, "nesterov": True} if method.startswith("DiLoCo") else {}
    optimizer = {"name": training.get("optimizer", "sgd"), "lr": lr}
    return Experiment(
        experiment={"seed": seed},
        data={"dataset": dataset, "clients": CLIENTS},
        model=model,
        training={**training, "optimizer": optimizer, "schedule": {"name": "cosine", "rounds": rounds}},
        federation={"rounds": rounds, "cohort": 1.0, "server_optimizer": outer},
    )


def curve_of(experiment: Experiment, evaluations: int) -> Any:
    """Return [evaluations, 4]: a client's uploaded and total bytes, validation accuracy and test accuracy."""

    def measure() -> list[list[float]]:
        rounds = experiment.federation.rounds
        due = set(np.geomspace(rounds, 1, evaluations).round().astype(int).tolist())
        points, up, total = [], 0.0, 0.0
        with started(experiment) as next_round:
            for count in range(1, rounds + 1):
                record = next_round(count in due)
                up, total = up + record.bytes.up / CLIENTS, total + (record.bytes.up + record.bytes.down) / CLIENTS
                if record.evaluated:
                    points.append(
                        [up, total, *(record.metrics[name] or 0 for name in ("validation_accuracy", "accuracy"))]
                    )
        return points

    return np.array(kept(experiment, f"curve {evaluations}", measure))


def error_of(dataset: str, model: dict[str, Any], method: str, point: Point, lowest: float) -> float:
    return float(1 - curve_of(experiment_of(dataset, model, method, point["lr"], TUNING_SEED), 1)[-1, 2])


def compression(seeds: list[int], tiny: bool) -> str:
    """Test accuracy after 2,000 local steps of 8 clients, and the bytes of one client."""
    tables, curves = [], {}
    for title, (dataset, model, target) in TASKS.items():
        rows, dataset = [], "digits" if tiny else dataset
        for method in METHODS:
            start = {"lr": FIRST_LR.get(method, 0.4)}
            best = (
                start
                if tiny
                else tuned({"lr": doubling(start["lr"])}, start, partial(error_of, dataset, model, method))
            )
            runs = [curve_of(experiment_of(dataset, model, method, best["lr"], seed), EVALUATIONS) for seed in seeds]
            curves[title, method] = np.stack(runs)
            first = [run[run[:, 3] >= target][:1] for run in runs]
            reached = all(map(len, first))
            to_target = [human_bytes(mean(each[0, column] for each in first)) if reached else "-" for column in (0, 1)]
            accuracy = spread([100 * run[-1, 3] for run in runs])
            rows.append([method, f"{best['lr']:g}", accuracy, *map(human_bytes, runs[0][-1, :2]), *to_target])
        columns = (
            "lr",
            "accuracy (%)",
            "upload",
            "total",
            f"upload to {100 * target:.0f} %",
            f"total to {100 * target:.0f} %",
        )
        tables.append(table((title, *columns), rows))
    plot(curves, "tiny.png" if tiny else "accuracy-by-bytes.png")
    return "\n\n".join(tables)


def plot(curves: dict[tuple[str, str], Any], name: str) -> None:
    """Draw the mean and the range over the seeds of curves[seeds, evaluations, 4], with a row for each task."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(10, 7), layout="constrained")
    for row, title in zip(figure.subplots(len(TASKS), 2, sharey="row", sharex=True), TASKS, strict=True):
        for column, (axes, label) in enumerate(zip(row, ("uploaded", "uploaded and downloaded"), strict=True)):
            for method, marker in zip(METHODS, "os^vDP*x", strict=True):
                spent, accuracy = curves[title, method][:, :, column].mean(0), 100 * curves[title, method][:, :, 3]
                (line,) = axes.plot(spent, accuracy.mean(0), marker=marker, markersize=3.5, linewidth=1.2, label=method)
                axes.fill_between(spent, accuracy.min(0), accuracy.max(0), color=line.get_color(), alpha=0.15, lw=0)
            axes.set(xscale="log", xlabel=f"bytes {label} per client", title=title, ylim=(40, 100), xlim=(100, 4e7))
            axes.grid(alpha=0.25)
        row[0].set_ylabel("test accuracy (%)")
    figure.legend(*figure.axes[0].get_legend_handles_labels(), loc="outside upper center", ncols=4, frameon=False)
    KEPT.mkdir(parents=True, exist_ok=True)
    figure.savefig(KEPT / name, dpi=110)
