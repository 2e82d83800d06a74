"""What a tiny run costs besides its rounds: the import of fedgen's modules, and the start and the end of the run.

python -m benchmarks.fixed_costs [--tiny] [--repeats N] [--baseline CHECKOUT] [WORKLOAD ...]

All times are CPU milliseconds, including child processes. A measurement is a new fork, in which torch is loaded.

- The import is that of the modules of fedgen that the workload `built_in` loads, after all other packages.
- The first run is that workload as a whole, with all imports but torch's. It shows work that an import has put off.
- One fork then runs the workloads with several seeds, as a sweep or a test file does. Their times are those from the
  creation of the experiment to the result, less the rounds. The first seed is not counted.
"""

import argparse
import gc
import multiprocessing
import os
import resource
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from importlib import import_module
from io import StringIO
from itertools import product
from pathlib import Path
from statistics import median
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


@dataclass(frozen=True)
class Run:
    whole_ms: float
    outside_rounds_ms: float
    sha256: str
    identity: str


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
    return Run(whole_ms, whole_ms - (clock.last - clock.first), result.sha256, experiment.identity)


def is_own(module: str) -> bool:
    return module.partition(".")[0] == "fedgen"


def measure_first_run() -> tuple[float, list[str]]:
    """Return the time of the first run of this process, and the modules that it has imported."""
    loaded = set(sys.modules)
    whole_ms = measure_run("built_in", 0).whole_ms
    return whole_ms, [module for module in sys.modules if module not in loaded and sys.modules[module].__spec__]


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


def enter(checkout: Path, folder: str) -> None:
    sys.path.insert(0, str(checkout))
    sys.stdout = sys.stderr = StringIO()  # the parent shows any exception
    os.chdir(folder)


@contextmanager
def fork_for(checkout: Path) -> Iterator[Executor]:
    """Yield a new fork that imports fedgen from this checkout, and works in a temporary folder."""
    context = multiprocessing.get_context("fork")
    with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(1, context, enter, (checkout, folder)) as fork:
        yield fork


def measure_start(checkout: Path) -> dict[str, float]:
    with fork_for(checkout) as fork:
        first_ms, modules = fork.submit(measure_first_run).result()
    with fork_for(checkout) as fork:
        import_ms = fork.submit(measure_import, modules).result()
    return {"modules of fedgen": sum(map(is_own, modules)), "their import, ms": import_ms, "first run, ms": first_ms}


def measure_later_runs(checkouts: Sequence[Path], names: Sequence[str], repeats: int) -> list[list[dict[str, Run]]]:
    """Return the runs by checkout, repeat and workload. The checkouts take turns, as a machine's speed may drift."""
    runs: list[list[dict[str, Run]]] = [[{} for _ in range(1 + repeats)] for _ in checkouts]
    with ExitStack() as stack:
        forks = [stack.enter_context(fork_for(checkout)) for checkout in checkouts]
        for seed, name in product(range(1 + repeats), names):
            for fork, side in zip(forks, runs, strict=True):
                side[seed][name] = fork.submit(measure_run, name, seed).result()
    return [side[1:] for side in runs]


def times_of(runs: Mapping[str, Run]) -> dict[str, float]:
    times = {f"`{name}`, ms": run.outside_rounds_ms for name, run in runs.items()}
    return {**times, "all workloads, ms": sum(times.values())}


def summarise(sides: Sequence[Sequence[Mapping[str, float]]]) -> Iterator[list[str]]:
    """Yield rows of the table: each side's median with its range, and the ratio of the medians."""
    for row in sides[0][0]:
        values = [[figures[row] for figures in side] for side in sides]
        cells = [f"{median(each):,.0f} ({min(each):,.0f} to {max(each):,.0f})" for each in values]
        yield [row, *cells, *(f"{median(values[0]) / median(each):.2f}" for each in values[1:])]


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
    starts = [[measure_start(checkout) for checkout in checkouts] for _ in range(repeats)]
    runs = measure_later_runs(checkouts, names, repeats)
    rows = [*summarise([*zip(*starts, strict=True)]), *summarise([[*map(times_of, side)] for side in runs])]
    print(f"\n{table(['cost', 'fedgen', *(['baseline', 'ratio'] if options.baseline else [])], rows)}")
    if options.baseline:
        ours, theirs = (side[0] for side in runs)
        for kind in ("sha256", "identity"):
            others = [name for name in names if getattr(ours[name], kind) != getattr(theirs[name], kind)]
            print(f"\nWorkloads with another {kind} in the baseline: {', '.join(others) or 'none'}")


if __name__ == "__main__":
    main()
