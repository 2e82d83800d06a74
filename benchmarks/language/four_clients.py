"""Four clients fine-tune the model with gradients or with one-byte SPSA: the test loss against bytes and CPU time."""

import sys
import tempfile
from pathlib import Path
from time import process_time
from typing import Any

from benchmarks.gossip.curves import save
from benchmarks.helpers.harness import ROOT, table
from benchmarks.language.setting import ALPHA, BATCH, RANK, TARGETS, dataset, model_name, problems
from fedgen import Experiment, Observer, RoundRecord, load_experiment, run
from fedgen.evaluation.measure import finish_metric
from fedgen.federation import Federation
from fedgen.server.drawing.curves import CurveLine, curves

FEDAVG = {
    "model.trained": {"name": "lora", "rank": RANK, "alpha": ALPHA, "target_modules": TARGETS},
    "training.method": "sgd",
    "training.optimizer": {"name": "adam", "lr": 3e-3},
    "training.schedule": "constant",
    "training.steps": 4,
    "training.batch_size": BATCH,
    "federation.rounds": 5,
    "federation.evaluate_every": 1,
}
CASES: dict[str, dict[str, Any]] = {"FedAvg": FEDAVG, "one-byte SPSA": {"federation.evaluate_every": 60}}
"""The changes to examples/spsa-chat.toml."""


class Curve(Observer):
    """Collects (round, bytes sent per client, CPU minutes, test loss) at every evaluation."""

    def __init__(self) -> None:
        self.began, self.sent = process_time(), 0
        self.points: list[tuple[int, int, float, float]] = []

    def round(self, record: RoundRecord) -> None:
        self.sent += record.bytes.up // record.clients.admitted
        if record.evaluated:
            minutes = (process_time() - self.began) / 60
            self.points.append((record.round + 1, self.sent, minutes, record.metrics["loss"] or 0))
            print(self.points[-1], file=sys.stderr, flush=True)


def _experiment(folder: Path, changes: dict[str, Any], tiny: bool) -> Experiment:
    shared = {
        "data.dataset": dataset(folder, problems("train", tiny), problems("test", tiny)[:32]),
        "model.name": model_name(folder, tiny),
        "runtime.backend": "serial",
        "tracking.report": False,
    }
    short = {"federation.rounds": 2} if tiny else {}
    return load_experiment(ROOT / "examples/spsa-chat.toml", shared | changes | short)


def _loss_before(experiment: Experiment) -> float:
    federation = Federation(experiment)
    model, x, y = federation.learner.model, federation.dataset.test_x, federation.dataset.test_y
    return finish_metric(model.loss, model.evaluate(federation.method.initial_state(0)["model"], x, y)["loss"], y)


def four_clients(seeds: list[int], tiny: bool) -> str:
    """Loss on the first 32 test problems. CPU minutes include the start and the evaluations."""
    points = {}
    with tempfile.TemporaryDirectory() as name:
        before = _loss_before(_experiment(Path(name), FEDAVG, tiny))
        for title, changes in CASES.items():
            curve = Curve()
            run(_experiment(Path(name), changes, tiny), Path(name, title), observers=[curve])
            points[title] = curve.points
    for column, unit, label in ((1, "bytes", "bytes sent per client"), (2, "time", "CPU minutes")):
        lines = [
            CurveLine([point[column] for point in curve], [point[3] for point in curve], colour, title)
            for (title, curve), colour in zip(points.items(), ("orange", "blue"), strict=True)
        ]
        drawn = curves(lines, "test loss", x_label=label, log_x=column == 1, note=f"before training: {before:.3f}")
        if not tiny:
            save(f"language-{unit}", drawn, f"test loss against {label}, for FedAvg and for one-byte SPSA")
    rows = [
        (title, rounds, f"{sent:,}", f"{minutes:.1f}", f"{loss:.3f}")
        for title, curve in points.items()
        for rounds, sent, minutes, loss in curve
    ]
    heads = ("method", "rounds", "bytes sent per client", "CPU min", "test loss")
    return table(heads, [("before training", 0, 0, 0, f"{before:.3f}"), *rows])
