"""Stored runs for tests of `fedgen compare`."""

from collections.abc import Sequence
from pathlib import Path

from fedgen.server.compare.runs import Run


def run_of(
    alpha: float, method: str, seed: int, values: Sequence[float], state: str = "completed", epochs: int = 1
) -> Run:
    return Run(
        folder=Path(f"runs/{method}-{alpha}-{seed}-{epochs}"),
        name="study",
        state=state,
        message="",
        config={
            "experiment": {"seed": seed},
            "data": {"partition": {"name": "dirichlet", "alpha": alpha}},
            "training": {"method": method, "epochs": epochs},
        },
        metrics={"accuracy": values[-1]},
        points={"accuracy": list(enumerate(values))},
        directions={"validation_accuracy": False},
        settings={},
    )
