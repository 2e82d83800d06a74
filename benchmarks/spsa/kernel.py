"""Random directions added to weights, beside torch's own ways to add and to draw."""

import json
import os
import sys
import time
from collections.abc import Callable
from math import inf
from pathlib import Path
from statistics import median
from types import ModuleType

import torch

from benchmarks.helpers.harness import measured, table
from fedgen.spsa.directions import DirectionStreams
from fedgen.spsa.kernels import by_numba, by_numpy


def kernel(seeds: list[int], tiny: bool) -> str:
    """CPU milliseconds to add 1 or 8 directions of signs to 1e8 float32 weights, in one process with one thread on one
    core. All take turns; cells are the best of 9 repeats and the median. Ratios are of the best: to one w.add_(z), and
    of as many z.normal_(), which draw in place what torch.randn draws. Extra memory is what the process takes at most
    beside the two vectors."""
    size, repeats = (100_000, 2) if tiny else (100_000_000, 9)
    text: str = measured(Path(sys.executable), "benchmarks.spsa.kernel", str(size), str(repeats))["text"]
    return text


def _all(size: int, repeats: int) -> str:
    torch.set_num_threads(1)
    weights, other = torch.zeros(size), torch.ones(size)
    calls: dict[str, Callable[[], object]] = {"w.add_(z)": lambda: weights.add_(other), "z.normal_()": other.normal_}
    for module, name in ((by_numba, "numba"), (by_numpy, "numpy")):
        for count in (1, 8):
            calls[f"{name}, {count}"] = _adding(module, weights, count)
    times: dict[str, list[float]] = {name: [] for name in calls}
    memory: dict[str, float] = {}
    for _ in range(repeats):
        for name, call in calls.items():
            before = _restarted_peak()
            began = time.process_time()
            call()
            times[name].append(1e3 * (time.process_time() - began))
            memory[name] = max(memory.get(name, 0), (_status("VmHWM") - before) / 1e3)
    add, draw = min(times["w.add_(z)"]), min(times["z.normal_()"])
    rows = []
    for name, each in times.items():
        best, count = min(each), int(name.rpartition(" ")[2]) if name.startswith("num") else 1
        cells = f"{best:.1f} ({median(each):.1f})", f"{best / add:.2f}", f"{count * draw / best:.1f}"
        rows.append((name, *cells, f"{memory[name]:.1f}"))
    columns = ("directions", "ms (median)", "this / add_", "normal_ / this", "extra memory, MB")
    return f"Load average {os.getloadavg()[0]:.1f}.\n\n" + table(columns, rows)


def _adding(module: ModuleType, weights: torch.Tensor, count: int) -> Callable[[], None]:
    stream, steps = DirectionStreams(0, 0, tuple(range(count))), torch.randn(2**count)
    module.add_signs(weights[:1], stream, steps, inf)  # compiles
    return lambda: module.add_signs(weights, stream, steps, inf)


def _restarted_peak() -> int:
    """Reset the peak memory of this process, and return its current memory in kB."""
    Path("/proc/self/clear_refs").write_text("5")
    return _status("VmRSS")


def _status(key: str) -> int:
    [line] = [line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith(key)]
    return int(line.split()[1])


if __name__ == "__main__":
    print(json.dumps({"text": _all(int(sys.argv[1]), int(sys.argv[2]))}))
