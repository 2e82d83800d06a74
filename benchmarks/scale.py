"""How large things may be: seconds and memory of the largest sizes that fedgen is made for, a part each.

python -m benchmarks.scale [--tiny] [PART ...]

Parts: rounds, clients, cohort, peers, runs, table, long. Every command runs in a process of its own; memory is
the most that it occupied. Samples are drawn from digits, or from normal distributions.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from time import monotonic, sleep

import numpy as np

from benchmarks.helpers import long_runs
from benchmarks.helpers.harness import ROOT, run_benchmark, table

DEGRADED = 3
"""Exit code of a run that has completed all its rounds, and perhaps learned little."""

SETTLED = 50
"""Rounds after which memory should no longer grow."""

COLUMNS = ("", "first round, s", "CPU seconds", "peak memory, GB")


@dataclass(frozen=True)
class Cost:
    """Of a command: wall seconds to the first round, 0 without rounds; CPU seconds; the most memory; its points.

    points: (rounds completed, private KiB) as they were seen.
    """

    first: float
    cpu: float
    gb: float
    points: tuple[tuple[int, int], ...] = ()

    def row(self, name: str) -> list[str]:
        return [name, f"{self.first:.0f}" if self.first else "–", f"{self.cpu:.0f}", f"{self.gb:.2f}"]


def cost_of(words: list[str], run: Path | None = None, watched: bool = False) -> Cost:
    """Of `fedgen WORDS`; run: its folder, if it runs one; watched: whether its memory is looked at all the time.

    Raises SystemExit if it fails.
    """
    began, first = monotonic(), 0.0
    points: list[tuple[int, int]] = []
    process = subprocess.Popen([sys.executable, "-m", "fedgen.server", *words], stdout=subprocess.DEVNULL, cwd=ROOT)
    done = 0
    while not done:
        run_case = rounds_in(run / "metrics.jsonl") if run and (watched or not first) else 0
        first = first or (monotonic() - began if run_case else 0.0)
        if watched and run_case and (not points or run_case > points[-1][0]):
            points.append((run_case, private_kib(process.pid)))
        sleep(0.02)
        done, status, usage = os.wait4(process.pid, os.WNOHANG)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode not in (0, DEGRADED):
        raise SystemExit(f"fedgen {' '.join(words)} ended with exit code {process.returncode}")
    return Cost(first, usage.ru_utime + usage.ru_stime, usage.ru_maxrss * 1024 / 1e9, tuple(points))


def run_case(settings: Mapping[str, object], watched: bool = False) -> Cost:
    """Of a run with these settings, on the serial pool and without a report."""
    common = {"runtime.backend": "serial", "tracking.report": "false"}
    with tempfile.TemporaryDirectory() as folder:
        file, out = Path(folder) / "scale.toml", Path(folder) / "run"
        file.write_text("")
        changes = [word for key, value in {**common, **settings}.items() for word in ("--set", f"{key}={value}")]
        return cost_of(["run", str(file), "--out", str(out), *changes], out, watched)


def private_kib(pid: int) -> int:
    """Memory that only this process holds, and those that it has started; 0 once they have ended."""
    try:
        lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
        started = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    except OSError:
        return 0
    return sum(int(line.split()[1]) for line in lines if line.startswith("Private")) + sum(
        private_kib(int(child)) for child in started
    )


def rounds_in(path: Path) -> int:
    return path.read_bytes().count(b"\n") if path.exists() else 0


def drawn(clients: int, each: int) -> dict[str, object]:
    """Digits drawn with replacement, so many for each client."""
    dataset = f'{{name = "benchmarks.gossip.setting:DrawnDigits", samples = {clients * each}}}'
    return {"data.dataset": dataset, "data.clients": clients, "data.partition": "iid", "data.validation": 0.0}


def rounds(seeds: list[int], tiny: bool) -> str:
    """10,000 clients of MNIST, 1 % of them a round, 200 rounds: whether memory grows with the rounds."""
    dataset, clients, count = ("digits", 500, 60) if tiny else ("mnist", 10_000, 200)
    settings = {"data.dataset": dataset, "data.clients": clients, "data.partition": "iid", "federation.cohort": 0.01}
    found = run_case({**settings, "federation.rounds": count, "federation.evaluate_every": 10}, watched=True)
    seen = [point for point in found.points if point[1]]
    settled = np.array([point for point in seen if point[0] > (10 if tiny else SETTLED)], float)
    slope = float(np.polyfit(settled[:, 0], settled[:, 1], 1)[0]) if len(settled) > 1 else float("nan")
    rows = [
        ("command to first round, s", f"{found.first:.1f}"),
        (f"private memory after {seen[-1][0]} rounds, MiB", f"{seen[-1][1] / 1024:.0f}"),
        (f"growth after round {SETTLED}, KiB a round", f"{slope:.1f}"),
    ]
    return table(("measure", "value"), rows)


def clients(seeds: list[int], tiny: bool) -> str:
    """100,000 clients with 5 digits each, 100 of them a round, 20 rounds."""
    count = 1_000 if tiny else 100_000
    found = run_case({**drawn(count, 5), "federation.cohort": 100, "federation.rounds": 20})
    return table(COLUMNS, [found.row(f"{count:,} clients")])


def cohort(seeds: list[int], tiny: bool) -> str:
    """A cohort of 10,000 clients with 5 digits each, 10 rounds."""
    count = 500 if tiny else 10_000
    found = run_case({**drawn(count, 5), "federation.cohort": count, "federation.rounds": 10})
    return table(COLUMNS, [found.row(f"{count:,} clients a round")])


def peers(seeds: list[int], tiny: bool) -> str:
    """10,000 gossip peers with 22 digits each and an MLP 64-128-10, 100 rounds, evaluated every tenth."""
    count, rounds = (100, 4) if tiny else (10_000, 100)
    every = {"federation.mode": "gossip", "federation.rounds": rounds, "federation.evaluate_every": 10}
    every["gossip.seed_agreement"] = "true"
    return table(COLUMNS, [run_case({**drawn(count, 22), **every}).row(f"{count:,} peers")])


def runs(seeds: list[int], tiny: bool) -> str:
    """1,000 runs of ten rounds in a folder: one, copied with other seeds."""
    count = 20 if tiny else 1_000
    with tempfile.TemporaryDirectory() as folder:
        home = Path(folder) / "runs"
        first = home / "run-0"
        home.mkdir()
        file = Path(folder) / "scale.toml"
        file.write_text("")
        short = ["--set", "data.dataset=digits", "--set", "federation.rounds=10", "--set", "runtime.backend=serial"]
        cost_of(["run", str(file), "--out", str(first), *short])
        for number in range(1, count):
            copy = Path(shutil.copytree(first, home / f"run-{number}"))
            for name in ("experiment.toml", "resolved.toml"):
                (copy / name).write_text((copy / name).read_text().replace("\nseed = 0\n", f"\nseed = {number}\n"))
        rows = [
            cost_of([command, str(home)]).row(f"fedgen {command}, {count:,} runs") for command in ("runs", "compare")
        ]
    return table(COLUMNS, rows)


def own_table(seeds: list[int], tiny: bool) -> str:
    """A classifier from a CSV file of a million rows: ten columns of numbers, one of categories, a label; one round."""
    count = 2_000 if tiny else 1_000_000
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "table.csv"
        write_table(path, count)
        dataset = f'{{name = "table", path = "{path}", label = "label"}}'
        settings = {"data.dataset": dataset, "data.clients": 10, "data.partition": "iid", "federation.rounds": 1}
        found = run_case({**settings, "data.standardise": "false", "training.steps": 10})
    return table(COLUMNS, [found.row(f"{count:,} rows")])


def long(seeds: list[int], tiny: bool) -> str:
    """Runs of published length with the default checkpoints, each beside a run of a tenth of its rounds."""
    rows = []
    for case in long_runs.CASES:
        length = 20 if tiny else long_runs.CASES[case].rounds
        whole = long_runs.measure(case, length, tiny)
        tenth = whole if tiny else long_runs.measure(case, length // 10, tiny)
        pace = f"{whole.first_tenth_ms:.2f}, {whole.last_tenth_ms:.2f}"
        memory = f"{tenth.peak_bytes / 1e6:,.0f}, {whole.peak_bytes / 1e6:,.0f}"
        disk = f"{whole.written_bytes / 1e6:,.0f}, {whole.kept_bytes / 1e6:,.0f}"
        rows.append([case, f"{length:,}", pace, memory, disk, f"{whole.last_resume_s:.1f}"])
    columns = (
        "workload",
        "rounds",
        "CPU ms a round: first, last tenth",
        "peak MB: a tenth as long, whole",
        "MB written, kept",
        "last resume, CPU s",
    )
    return table(columns, rows)


WRITTEN = 1_000
"""Rows of a table that are made together; they divide its number of rows."""


def write_table(path: Path, rows: int) -> None:
    """A few rows at a time: a command is said to need as much memory as the process that starts it."""
    generator = np.random.default_rng(0)
    with path.open("w") as file:
        file.write(",".join([*(f"number{place}" for place in range(10)), "colour", "label"]) + "\n")
        for _ in range(0, rows, WRITTEN):
            numbers = generator.normal(size=(WRITTEN, 10)).round(4)
            colours = generator.choice(["red", "green", "blue", "grey"], WRITTEN).tolist()
            labels = np.where(numbers[:, 0] + numbers[:, 1] > 0, "ill", "well").tolist()
            for own, colour, label in zip(numbers.tolist(), colours, labels, strict=True):
                file.write(",".join([*map(repr, own), colour, label]) + "\n")


PARTS = {
    "rounds": rounds,
    "clients": clients,
    "cohort": cohort,
    "peers": peers,
    "runs": runs,
    "table": own_table,
    "long": long,
}


if __name__ == "__main__":
    run_benchmark("scale", ("torch", "numpy"), PARTS, (), seeds=1)
