"""Keeps the runs of long benchmarks in runs/, so that an interrupted benchmark continues where it stopped."""

from __future__ import annotations

import shutil
from pathlib import Path

from fedgen import Experiment, Result, run


def kept_run(experiment: Experiment, home: Path) -> Result:
    """Return the result of the experiment, and run it in a folder below `home` unless that has been done."""
    folder = home / f"{experiment.identity[:16]}-{experiment.federation.rounds}"
    if not (folder / "result.json").exists() or Result.open(folder).state not in ("completed", "degraded"):
        shutil.rmtree(folder, ignore_errors=True)
        run(experiment, folder)
    return Result.open(folder)
