"""Small sweeps that run in the test's process."""

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from fedgen.server.compare.runs import Run
from fedgen.server.study.execution.process_loop import RunJob, run_job


def run_of(lr: float, seed: int, validated: float | None, state: str = "completed", method: str = "sgd") -> Run:
    """A run whose test accuracy is its validation accuracy less 0.1."""
    metrics = {} if validated is None else {"validation_accuracy": validated, "accuracy": validated - 0.1}
    return Run(
        folder=Path(f"runs/{method}-{lr}-{seed}"),
        name="study",
        state=state,
        message="" if state == "completed" else "the <disk> is full",
        config={"experiment": {"seed": seed}, "training": {"method": method, "lr": lr}},
        metrics=metrics,
        points={},
        directions={"validation_accuracy": False},
        settings={},
    )


SMALL: dict[str, Any] = {
    "data": {"clients": 6, "partition": "iid"},
    "model": {"name": "logistic"},
    "training": {"steps": 1},
    "federation": {"rounds": 1, "cohort": 6},
}


class Here:
    """Plays the runs of a study in this process, which saves the start of others."""

    def __init__(
        self, jobs: Sequence[RunJob], at_once: int, log: Path, heard: Callable[[Any], None], sharing: object = None
    ) -> None:
        self.jobs = jobs
        self.at_once = at_once
        self.heard = heard

    def __enter__(self) -> Here:
        return self

    def __exit__(self, *exception: object) -> None:
        pass

    def send(self, progress: object) -> None:
        pass

    def run(self, interrupt: object) -> None:
        for job in self.jobs:
            self.heard(run_job(job, self))  # type: ignore[arg-type]


def play_here(patch: pytest.MonkeyPatch) -> None:
    """Libraries are not loaded beside the runs, which may import the same ones."""
    patch.setattr("fedgen.server.study.runner.RunPool", Here)
    patch.setattr(
        "fedgen.server.study.execution.process_loop._prepare", lambda job: None
    )  # this process has the project
    patch.setattr("fedgen.server.study.runner.importing_in_background", nullcontext)
