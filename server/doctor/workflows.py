"""The part of `fedgen doctor --gpu` that tries a sweep, a resume and a CPU run with workers on a machine with a GPU.

Each runs in a new process, as a user's script would: whether a process may fork depends on what it has done before.
"""

import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fedgen.errors import FedgenError
from fedgen.server.doctor.gpu import ANSWER_S, EVERYONE, ROUNDS, experiment_of
from fedgen.server.doctor.trial_runs import quietly
from fedgen.server.run.start import resume, run
from fedgen.server.study.sweep import sweep
from fedgen.tracking.result import Result


@dataclass(frozen=True)
class WorkflowCheck:
    """A workflow has passed if its `error` is empty."""

    workflow: str
    error: str = ""


def _sweep(folder: Path) -> None:
    experiment = experiment_of({"federation": EVERYONE, "runtime": {"backend": "auto"}}, "auto")
    for planned in quietly(sweep, experiment, out=folder, seeds=2).planned:
        if planned.state != "completed":
            raise FedgenError(f"a run is {planned.state}: {planned.message}")


def _resume(folder: Path) -> None:
    tables: dict[str, Any] = {"data": {"clients": 8}, "federation": EVERYONE, "aggregation": {"rule": "auto", "f": 1}}
    experiment = experiment_of(tables, "cuda")
    part = quietly(run, experiment.replace(federation={"rounds": ROUNDS - 1}), folder / "part")
    _require_hash(quietly(resume, part.folder, rounds=ROUNDS), quietly(run, experiment, folder / "whole"))


def _cpu_workers(folder: Path) -> None:
    """The serial run comes first, because its backward passes start autograd's thread for the GPU."""
    training = {"block": 3, "engine": "sequential"}
    experiment = experiment_of({"training": training, "federation": EVERYONE}, "cpu")
    serial = quietly(run, experiment, folder / "serial")
    _require_hash(
        quietly(run, experiment.replace(runtime={"backend": "auto", "workers": 2}), folder / "workers"), serial
    )


def _require_hash(result: Result, reference: Result) -> None:
    if result.state != "completed":
        raise FedgenError(f"the run is {result.state}: {result.message}")
    if result.sha256 != reference.sha256:
        raise FedgenError("the hash differs from that of a plain run")


WORKFLOWS: Mapping[str, Callable[[Path], None]] = {
    'sweep with device = "auto"': _sweep,
    "resume on the GPU": _resume,
    "CPU run with two workers": _cpu_workers,
}


def examine_workflows() -> list[WorkflowCheck]:
    return [WorkflowCheck(name, _error_of(name)) for name in WORKFLOWS]


def _error_of(workflow: str) -> str:
    with tempfile.TemporaryDirectory(prefix="fedgen-doctor-", ignore_cleanup_errors=True) as folder:
        command = [sys.executable, "-m", __name__, workflow, folder]
        try:
            ended = subprocess.run(command, capture_output=True, text=True, timeout=ANSWER_S, check=False)
        except subprocess.TimeoutExpired:
            return f"it did not end within {ANSWER_S} s"
    if not ended.returncode:
        return ""
    return ended.stderr.strip().rpartition("\n")[2] or f"its process ended with exit code {ended.returncode}"


def as_lines(checks: Sequence[WorkflowCheck]) -> list[str]:
    lines = [f"- {check.workflow}: {f'FAILED; {check.error}' if check.error else 'passed'}" for check in checks]
    return ["", "On this machine:", *lines] if lines else []


if __name__ == "__main__":
    try:
        WORKFLOWS[sys.argv[1]](Path(sys.argv[2], "runs"))
    except Exception as error:
        sys.exit(f"{type(error).__name__}: {error}".partition("\n")[0])
