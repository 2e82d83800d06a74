"""SPSA without a server: its accuracy beside all-to-all communication, and its traffic beside gossip with gradients."""

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from benchmarks.gossip.curves import save
from benchmarks.helpers.harness import ROOT, spread, table
from benchmarks.helpers.kept_runs import kept_run
from benchmarks.spsa.setting import EPS, STEPS
from fedgen import Experiment, Result
from fedgen.basics.amounts import human_bytes
from fedgen.server.drawing.curves import CurveLine, curves

SCRATCH = TemporaryDirectory()
TUNING_SEED = 100
SPSA, REGULAR = {"name": "spsa", "eps": EPS}, {"name": "k_regular", "degree": 4}

SETTINGS: dict[str, tuple[int, Any, Any, tuple[float, ...]]] = {
    "16, server": (16, None, SPSA, (0.08, 0.16, 0.32)),
    "16, ring": (16, "ring", SPSA, (0.04, 0.08, 0.16)),
    "16, ring, gradients": (16, "ring", "sgd", (0.5, 1.0, 2.0)),
    "32, server": (32, None, SPSA, (0.08, 0.16, 0.32)),
    "32, 4-regular": (32, REGULAR, SPSA, (0.08, 0.16, 0.32)),
}
"""Name -> peers, topology, method and the learning rates that are tried."""

CURVES = {
    "16, ring": ("blue", "SPSA, ring of 16"),
    "16, ring, gradients": ("red", "gradients, ring of 16"),
    "32, 4-regular": ("orange", "SPSA, 4-regular graph of 32"),
}
"""Name -> the colour and the legend of its curve."""


def trained(name: str, seed: int, lr: float, tiny: bool) -> Result:
    peers, topology, method, _ = SETTINGS[name]
    rounds = 4 if tiny else STEPS
    gradients = method == "sgd"
    experiment = Experiment(
        experiment={"seed": seed},
        data={"clients": peers, "partition": "iid", "validation": 0.15},
        model={"hidden": [32]},
        training={"method": method, "optimizer": {"lr": lr}, "schedule": "cosine", "batch_size": 128},
        federation={"rounds": rounds, "evaluate_every": 20, **({"mode": "gossip"} if topology else {"cohort": 1.0})},
        gossip={"topology": topology, "seed_agreement": gradients} if topology else {},
        runtime={"backend": "serial", "checkpoint_every": rounds},
        tracking={"report": False},
    )
    return kept_run(experiment, Path(SCRATCH.name) if tiny else ROOT / "runs" / "spsa-flooding")


def flooding(seeds: list[int], tiny: bool) -> str:
    """Test accuracy (%) on digits after 2,000 steps with one hop each; learning rates by validation loss."""
    rows, lines = [], []
    for name, (peers, topology, _, rates) in list(SETTINGS.items())[: 3 if tiny else None]:
        lr = min(rates[: 1 if tiny else None], key=lambda lr: _validation_loss(trained(name, TUNING_SEED, lr, tiny)))
        results = [trained(name, seed, lr, tiny) for seed in seeds]
        sent = np.cumsum([record.bytes.up for record in results[0].records]) / peers
        accuracy = spread([100 * (result.metrics["accuracy"] or 0) for result in results])
        rows.append((name, lr, accuracy, human_bytes(int(sent[-1]))))
        if topology:
            evaluated = [record.round for record in results[0].records if record.evaluated]
            history = np.mean([100 * result.history["accuracy"][evaluated] for result in results], axis=0)
            lines.append(CurveLine(sent[evaluated] / 1e6, history, *CURVES[name]))
    if not tiny:
        draw(lines)
    return table(("peers, graph", "learning rate", "accuracy", "sent per peer"), rows)


def draw(lines: list[CurveLine]) -> None:
    drawn = curves(lines, "test accuracy (%)", x_label="MB sent per peer", log_x=True)
    save("spsa-flooding", drawn, "test accuracy against the bytes that a peer has sent, for SPSA and for gradients")


def _validation_loss(result: Result) -> float:
    return float(np.nan_to_num(result.metrics["validation_loss"] or np.inf, nan=np.inf))
