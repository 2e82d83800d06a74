"""Stored runs for tests of the labels of settings."""

from pathlib import Path
from typing import Any

from fedgen.server.compare.runs import Run


def run_of(place: int, training: Any, seed: int = 0, **tables: Any) -> Run:
    """Whose metrics are its place, so that merged runs would show."""
    value = place / 100
    return Run(
        folder=Path(f"runs/{place}-{seed}"),
        name="study",
        state="completed",
        message="",
        config={"experiment": {"seed": seed}, "training": training, **tables},
        metrics={"accuracy": value, "validation_accuracy": value},
        points={"accuracy": [(0, 0.0), (1, value)]},
        directions={"validation_accuracy": False},
        settings={},
    )
