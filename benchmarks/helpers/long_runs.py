"""Measures a long run that is stopped and resumed, with a process for each job as under a batch scheduler."""

import json
import signal
import subprocess
import sys
import tempfile
from array import array
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from time import process_time
from typing import Any

from benchmarks.helpers.harness import ROOT


@dataclass(frozen=True)
class Case:
    """An experiment on Gaussian blobs of 16 features. The run is stopped at these fractions of its rounds."""

    rounds: int
    clients: int
    classes: int
    stops: tuple[float, ...]
    tables: Mapping[str, Mapping[str, Any]]


CASES = {
    "SCAFFOLD, 3,400 clients, F1 on 100 classes": Case(
        rounds=20_000,
        clients=3_400,
        classes=100,
        stops=tuple(stop / 11 for stop in range(1, 11)),
        tables={
            "model": {"name": "mlp", "hidden": [32], "metrics": ["accuracy", "f1"]},
            "training": {"method": "scaffold", "steps": 1},
            "federation": {"cohort": 10},
        },
    ),
    "`auto` under ALIE, 100 clients": Case(
        rounds=5_000,
        clients=100,
        classes=10,
        stops=(0.95,),
        tables={
            "training": {"steps": 1},
            "federation": {"cohort": 1.0},
            "aggregation": {"rule": "auto"},
            "byzantine": {"clients": 20, "attack": "alie"},
        },
    ),
    "SPSA, 10 clients": Case(
        rounds=100_000,
        clients=10,
        classes=10,
        stops=(0.95,),
        tables={"training": {"method": "spsa"}, "federation": {"cohort": 1.0, "evaluate_every": 100}},
    ),
}


@dataclass(frozen=True)
class LongRunCost:
    """The cost of all jobs. `last_resume_s` is the last one's CPU time until its first round ends, with the imports."""

    first_tenth_ms: float
    last_tenth_ms: float
    peak_bytes: int
    written_bytes: int
    kept_bytes: int
    last_resume_s: float


def measure(case: str, rounds: int, tiny: bool) -> LongRunCost:
    stops = CASES[case].stops[-1:] if tiny else CASES[case].stops
    jobs = []
    with tempfile.TemporaryDirectory() as home:
        folder = Path(home, "run")
        for last_round in (*(int(stop * rounds) - 1 for stop in stops), rounds):
            command = [sys.executable, "-m", __name__, case, str(rounds), str(last_round), str(folder), str(int(tiny))]
            done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
            if done.returncode:
                raise SystemExit(done.stderr)
            jobs.append(json.loads(done.stdout))
        kept_bytes = sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())

    # The first round of a job has no start time of its own, and is left out.
    seconds_by_round = {
        job["first_round"] + number: end - start
        for job in jobs
        for number, (start, end) in enumerate(zip(job["ends_s"], job["ends_s"][1:], strict=False), 1)
    }

    def mean_ms(first: int, end: int) -> float:
        seconds = [seconds_by_round[round] for round in range(first, end) if round in seconds_by_round]
        return 1e3 * sum(seconds) / len(seconds)

    tenth = max(3, rounds // 10)
    return LongRunCost(
        first_tenth_ms=mean_ms(0, tenth),
        last_tenth_ms=mean_ms(rounds - tenth, rounds),
        peak_bytes=max(job["peak_bytes"] for job in jobs),
        written_bytes=sum(job["written_bytes"] for job in jobs),
        kept_bytes=kept_bytes,
        last_resume_s=jobs[-1]["ends_s"][0],
    )


def run_job(case: Case, rounds: int, last_round: int, folder: Path, tiny: bool) -> dict[str, Any]:
    """Start or resume the run, with its progress lines and its report, and stop it after `last_round`."""
    import torch

    import fedgen

    def blobs(count: int) -> torch.utils.data.TensorDataset:
        centres = torch.randn(case.classes, 16, generator=torch.Generator().manual_seed(0))
        labels = torch.arange(count) % case.classes
        noise = torch.randn(count, 16, generator=torch.Generator().manual_seed(count))
        return torch.utils.data.TensorDataset(centres[labels] + noise, labels)

    ends_s, first_rounds = array("d"), []

    class Timer(fedgen.Observer):
        def start(self, plan: fedgen.Plan) -> None:
            first_rounds.append(plan.first_round)

        def round(self, record: fedgen.RoundRecord) -> None:
            ends_s.append(process_time())
            if record.round == last_round:
                signal.raise_signal(signal.SIGTERM)

    clients = min(case.clients, 100) if tiny else case.clients
    tables = {"model": {"name": "logistic"}, **case.tables}
    tables["federation"] = {**tables["federation"], "rounds": rounds}
    data = {"train": blobs(max(20 * clients, 2_000)), "test": blobs(500), "clients": clients, "partition": "iid"}
    experiment = fedgen.Experiment(**tables, data=data, runtime={"backend": "serial"})
    with suppress(fedgen.RunStopped):
        fedgen.run(experiment, folder, resume=True, observers=[Timer()])
    return {
        "first_round": first_rounds[0],
        "ends_s": ends_s.tolist(),
        "peak_bytes": 1024 * _read_counter("status", "VmHWM"),
        "written_bytes": _read_counter("io", "wchar"),
    }


def _read_counter(file: str, name: str) -> int:
    lines = Path("/proc/self", file).read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(f"{name}:"))


if __name__ == "__main__":
    name, planned, last, out, is_tiny = sys.argv[1:]
    print(json.dumps(run_job(CASES[name], int(planned), int(last), Path(out), bool(int(is_tiny)))))
