"""Shared by all benchmarks: a header with machine, versions and date; tables for the docs; measurements on one core."""

import json
import os
import platform
import subprocess
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import date
from importlib.metadata import version
from inspect import getdoc
from pathlib import Path
from statistics import mean, stdev
from typing import Any

from benchmarks.helpers.stored_results import renew_result

ROOT = Path(__file__).resolve().parents[2]
PEERS = ROOT / "benchmarks" / ".peers"
"""The environment of the systems that fedgen is compared with, made by `python -m benchmarks.engines --setup`."""

ENVIRONMENT = {
    **dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"), "1"),
    # As in fedgen's own processes, the heap keeps large arrays; set for all systems.
    **dict.fromkeys(("MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_"), str(1 << 30)),
    "PYTHONPATH": str(ROOT / "benchmarks" / "peers" / "stubs"),
    "PYTHONWARNINGS": "ignore",
    "FLWR_TELEMETRY_ENABLED": "0",
    "RAY_USAGE_STATS_ENABLED": "0",
}


class MeasurementError(Exception):
    """A measured process failed or took too long; the text is the end of its output."""


def measured(python: Path, *words: str, timeout_s: float | None = None, stubs: bool = True) -> dict[str, Any]:
    """The line of JSON that `python -m words` prints, with one thread on one core.

    stubs: Whether the stand-ins for packages that other systems import are on the path.

    Raises MeasurementError if it fails or takes too long.
    """
    core = max(os.sched_getaffinity(0))
    try:
        done = subprocess.run(
            [str(python), "-m", *words],
            cwd=ROOT,
            env={**os.environ, **ENVIRONMENT, **({} if stubs else {"PYTHONPATH": str(ROOT)})},
            preexec_fn=lambda: os.sched_setaffinity(0, {core}),
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=True,
        )
    except subprocess.CalledProcessError as error:
        raise MeasurementError(f"{' '.join(words)} ended with {error.returncode}:\n{error.stderr[-3_000:]}") from error
    except subprocess.TimeoutExpired as error:
        raise MeasurementError(f"{' '.join(words)} took more than {timeout_s:.0f} s") from error
    [line] = [line for line in done.stdout.splitlines() if line.startswith("{")]
    return json.loads(line)  # type: ignore[no-any-return]


def python_of_peers(folder: Path) -> Path:
    """The Python of the other systems' environment.

    Raises SystemExit if there is none.
    """
    python = folder / "bin" / "python"
    if not python.exists():
        raise SystemExit(
            f"{python} does not exist; `python -m benchmarks.engines --setup` makes it, and --tiny needs no peers"
        )
    return python


Part = Callable[[list[int], bool], str]
"""part(seeds, tiny) -> its table."""


def run_benchmark(
    benchmark: str, packages: Sequence[str], parts: Mapping[str, Part], seeded: Collection[str], seeds: int
) -> None:
    """`python -m benchmarks.BENCHMARK [--tiny] [SEED ...] [PART ...]`: all parts, and so many seeds, unless given.

    seeded: parts whose numbers depend on the seeds.

    A part that has a file in benchmarks/results renews it, except with --tiny.
    """
    words = [word for word in sys.argv[1:] if not word.startswith("--")]
    tiny = "--tiny" in sys.argv
    numbers = [int(word) for word in words if word.isdigit()] or ([0] if tiny else list(range(seeds)))
    chosen = [word for word in words if not word.isdigit()] or list(parts)
    print(header(f"python -m benchmarks.{benchmark} {' '.join(chosen)}", packages))
    for part in chosen:
        of_seeds = f" Seeds {', '.join(map(str, numbers))}." if part in seeded else ""
        description = f"{getdoc(parts[part])}{of_seeds}"
        print(f"\n{description}\n")
        result = parts[part](numbers, tiny)
        print(result, flush=True)
        if not tiny:
            source = header(f"python -m benchmarks.{benchmark} {' '.join(map(str, numbers))} {part}", packages)
            renew_result(f"{benchmark}-{part}", f"{source}\n\n{description}\n\n{result}\n")


def header(command: str, packages: Sequence[str] = ("torch", "numpy", "ray")) -> str:
    """Command, machine, versions and date, as one line of Markdown."""
    versions = ", ".join(f"{name} {version(name)}" for name in packages)
    machine = f"{cpu()}, {os.cpu_count()} cores"
    return f"`{command}` — {machine}; Python {platform.python_version()}, {versions}; {date.today()}"


def cpu() -> str:
    """The processor's name."""
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def spread(values: Sequence[float], digits: int = 1) -> str:
    """Mean and standard deviation: "94.5 ± 0.4"."""
    whole = f"{mean(values):.{digits}f}"
    return whole if len(values) == 1 else f"{whole} ± {stdev(values):.{digits}f}"


def table(columns: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """A Markdown table."""
    lines = [columns, ["---"] * len(columns), *rows]
    return "\n".join("| " + " | ".join(str(cell) for cell in line) + " |" for line in lines)
