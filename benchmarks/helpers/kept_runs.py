"""Keeps the runs of long benchmarks in runs/, so that an interrupted benchmark continues where it stopped."""

import shutil
import time
from pathlib import Path

from fedgen import Experiment, Result, run

CPU_FILE = "cpu_seconds.txt"


def kept_run(experiment: Experiment, home: Path) -> Result:
    """Return the result of the experiment, and run it in a folder below `home` unless that has been done."""
    folder = home / f"{experiment.identity[:16]}-{experiment.federation.rounds}"
    if not (folder / "result.json").exists() or Result.open(folder).state not in ("completed", "degraded"):
        shutil.rmtree(folder, ignore_errors=True)
        start = time.process_time()
        run(experiment, folder)
        (folder / CPU_FILE).write_text(f"{time.process_time() - start:.1f}\n")
    return Result.open(folder)


def cpu_seconds(result: Result) -> float:
    """Return the CPU time that this process spent on a kept run, which is all of it with the serial backend."""
    return float((result.folder / CPU_FILE).read_text())
