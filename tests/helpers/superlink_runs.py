"""Cross-silo runs on a real Flower SuperLink."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.helpers.superlink import Study
from fedgen import Experiment


def experiment(**tables: dict[str, object]) -> Experiment:
    return Experiment(
        data={"clients": 3, "validation": 0.0, **tables.get("data", {})},
        model={"name": "logistic"},
        training={"block": 1, "steps": 3, **tables.get("training", {})},
        federation={"rounds": 3, "cohort": 1.0, **tables.get("federation", {})},
        runtime={"backend": "serial", "checkpoint_every": 1},
        tracking={"report": False},
    )


@pytest.fixture
def studies(tmp_path: Path) -> Iterator[list[Study]]:
    begun: list[Study] = []
    yield begun
    for study in begun:
        study.close()
