"""The common settings of the parts that train on digits."""

import tempfile
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fedgen import Experiment, run

STEPS = 2_000


@dataclass(frozen=True)
class Finding:
    """Of one run: accuracy on the test samples in percent, and CPU seconds."""

    accuracy: float
    seconds: float


def trained(
    seed: int, steps: int, method: Mapping[str, Any], clients: int = 8, byzantine: Mapping[str, Any] | None = None
) -> Finding:
    """An MLP 64-32-10 on digits, split evenly over the clients, which all take part in every step."""
    experiment = Experiment(
        experiment={"seed": seed},
        data={"clients": clients, "partition": "iid"},
        model={"hidden": [32]},
        training={
            "method": {"name": "spsa", "eps": EPS, **method},
            "optimizer": {"lr": LR * min(1.0, clients / method.get("group", 1) / 8)},
            "schedule": {"name": "cosine", "rounds": steps},
            "batch_size": 128,
        },
        federation={"rounds": steps, "cohort": 1.0, "evaluate_every": steps},
        byzantine=byzantine or {},
        runtime={"backend": "serial", "checkpoint_every": steps},
        tracking={"report": False},
    )
    begun = time.process_time()
    with tempfile.TemporaryDirectory() as folder:
        result = run(experiment, Path(folder) / "run")
    accuracy = result.metrics["accuracy"]
    assert accuracy is not None
    return Finding(100 * accuracy, time.process_time() - begun)


LR, EPS = 0.08, 1e-2
"""Chosen on validation samples, with other seeds."""
