"""What a tiny run costs besides its rounds: the import of fedgen's modules, and the start and the end of the run.

python -m benchmarks.fixed_costs [--tiny] [--repeats N] [--baseline CHECKOUT] [WORKLOAD ...]

All times are CPU milliseconds, including child processes. A measurement is a new fork, in which torch is loaded.

- The import is that of the modules of fedgen that the workload `built_in` loads, after all other packages.
- The first run is that workload as a whole, with all imports but torch's. It shows work that an import has put off.
- Each workload then runs with several seeds, as in a sweep or a test file. Its time runs from the creation of the
  experiment to the result, less the rounds, and is the mean of all its runs but the first.
"""

import argparse
import gc
import multiprocessing
import os
import resource
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import chdir
from dataclasses import dataclass
from importlib import import_module
from io import StringIO
from pathlib import Path
from statistics import mean, median
from typing import Any

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", MKL_NUM_THREADS="1")  # before torch is imported

import torch

from benchmarks.helpers import user_objects as user
from benchmarks.helpers.harness import ROOT, header, table

Tables = Mapping[str, Mapping[str, Any]]

DIGITS = user.digits()
PATIENTS = {"name": "table", "path": str(ROOT / "examples" / "patients.csv"), "client": "hospital"}

BASE: Tables = {
    "training": {"steps": 2, "batch_size": 8},
    "federation": {"rounds": 2},
    "runtime": {"backend": "serial"},
    "tracking": {"report": False},
}
BUILT_IN: Tables = {"data": {"clients": 6}, "model": {"hidden": [8]}}
OWN_MODEL: Tables = {
    "data": {"dataset": {"train": DIGITS.clients, "validation": DIGITS.validation, "test": DIGITS.test}},
    "model": {"name": user.digits_mlp},
}
REPORT: Tables = {"tracking": {"report": True}}

WORKLOADS: dict[str, Tables] = {
    "built_in": BUILT_IN,
    "built_in_report": {**BUILT_IN, **REPORT},
    "attacked": {
        **BUILT_IN,
        "aggregation": {"rule": "median", "f": 1},
        "byzantine": {"attack": "sign_flip", "clients": 1},
    },
    "own_model": OWN_MODEL,
    "own_fit_report": {**OWN_MODEL, **REPORT, "training": {"fit": user.fit, "evaluate": user.evaluate}},
    "own_loss": {**OWN_MODEL, "training": {"compute_loss": "benchmarks.helpers.user_objects:compute_loss"}},
    "gossip": {**BUILT_IN, "federation": {"mode": "gossip"}},
    "gan": {
        "data": {"clients": 3},
        "model": {"name": "gan", "networks": {"name": "mlp", "hidden": [8]}, "latent": 8},
        "training": {"method": "fedsyn"},
    },
    "table": {
        "data": {"dataset": PATIENTS, "partition": "natural", "clients": 6, "standardise": True},
        "model": {"name": "logistic"},
    },
}
TINY = ("built_in", "own_model")
RUNS = 4
"""How often a fork runs each workload."""


@dataclass(frozen=True)
class Run:
    whole_ms: float
    outside_rounds_ms: float
    hashes: tuple[str, str]


def cpu_ms() -> float:
    """The CPU time of this process, and of its children that have ended."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1000 * (time.process_time() + children.ru_utime + children.ru_stime)


def measure_run(name: str, seed: int) -> Run:
    start = cpu_ms()
    from fedgen import Experiment, Observer, run

    class Clock(Observer):
        def start(self, plan: object) -> None:
            self.first = cpu_ms()

        def round(self, record: object) -> None:
            self.last = cpu_ms()

    clock, workload = Clock(), WORKLOADS[name]
    tables = {table: {**BASE.get(table, {}), **workload.get(table, {})} for table in {**BASE, **workload}}
    experiment = Experiment(experiment={"seed": seed}, **tables)
    result = run(experiment, f"{name}-{seed}", observers=[clock])
    whole_ms = cpu_ms() - start
    return Run(whole_ms, whole_ms - (clock.last - clock.first), (result.sha256, experiment.identity))


def is_own(module: str) -> bool:
    return module.partition(".")[0] == "fedgen"


def measure_runs(names: Sequence[str]) -> tuple[Run, list[str], dict[str, list[Run]]]:
    """Return the first run of this process, the modules that it has imported, and the later runs by workload."""
    loaded = set(sys.modules)
    first = measure_run("built_in", RUNS)
    modules = [module for module in sys.modules if module not in loaded and sys.modules[module].__spec__]
    return first, modules, {name: [measure_run(name, seed) for seed in range(RUNS)][1:] for name in names}


def measure_import(modules: Sequence[str]) -> float:
    for module in modules:
        if not is_own(module):
            import_module(module)
    gc.unfreeze()  # as in a new process
    gc.collect()  # which copies the fork's pages before the clock starts
    start = cpu_ms()
    from fedgen import Experiment, run  # noqa: F401

    for module in filter(is_own, modules):
        import_module(module)
    return cpu_ms() - start


def measure_here[T](checkout: Path, measure: Callable[[Sequence[str]], T], names: Sequence[str]) -> T:
    sys.path.insert(0, str(checkout))
    sys.stdout = sys.stderr = StringIO()  # the parent shows any exception
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        return measure(names)


def in_fork[T](checkout: Path, measure: Callable[[Sequence[str]], T], names: Sequence[str]) -> T:
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        return pool.submit(measure_here, checkout, measure, names).result()


def measure_checkout(checkout: Path, names: Sequence[str]) -> tuple[dict[str, float], list[tuple[str, str]]]:
    """Return the figure of each row of the table, and the hashes of the runs."""
    first, modules, later = in_fork(checkout, measure_runs, names)
    outside_ms = {f"`{name}`": mean(run.outside_rounds_ms for run in runs) for name, runs in later.items()}
    figures = {
        "modules of fedgen": sum(map(is_own, modules)),
        "their import, ms": in_fork(checkout, measure_import, modules),
        "first run, ms": first.whole_ms,
        **{f"{name}, ms": each for name, each in outside_ms.items()},
        "all workloads, ms": sum(outside_ms.values()),
    }
    return figures, [run.hashes for runs in later.values() for run in runs]


def summarise(row: str, sides: Sequence[Sequence[Mapping[str, float]]]) -> list[str]:
    """Return a row of the table: each side's median with its range, and the ratio of the medians."""
    values = [[figures[row] for figures in side] for side in sides]
    cells = [f"{median(each):,.0f} ({min(each):,.0f} to {max(each):,.0f})" for each in values]
    return [row, *cells, *(f"{median(values[0]) / median(each):.2f}" for each in values[1:])]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="WORKLOAD", choices=WORKLOADS, help=", ".join(WORKLOADS))
    parser.add_argument("--tiny", action="store_true", help=f"only the workloads {', '.join(TINY)}")
    parser.add_argument("--repeats", type=int, help="default: 5, or 1 with --tiny")
    parser.add_argument("--baseline", type=Path, help="another checkout of fedgen, to compare times and hashes")
    options = parser.parse_args()
    names = options.names or [*(TINY if options.tiny else WORKLOADS)]
    checkouts = [ROOT, options.baseline.resolve()] if options.baseline else [ROOT]

    torch.optim.SGD(user.digits_mlp().parameters()).zero_grad()  # torch imports its compiler here
    gc.freeze()  # or the collector of each fork would copy all pages
    print(header(" ".join(["python -m benchmarks.fixed_costs", *sys.argv[1:]]), ("torch", "numpy", "pydantic")))
    repeats = options.repeats or (1 if options.tiny else 5)
    measured = [[measure_checkout(checkout, names) for checkout in checkouts] for _ in range(repeats)]
    sides = [[figures for figures, _ in side] for side in zip(*measured, strict=True)]
    columns = ["cost", "fedgen", *(["baseline", "ratio"] if options.baseline else [])]
    print(f"\n{table(columns, [summarise(row, sides) for row in sides[0][0]])}")
    if options.baseline:
        (_, ours), (_, theirs) = measured[0]
        print(f"\nThe baseline has {'the same' if ours == theirs else 'other'} hashes.")


if __name__ == "__main__":
    main()
