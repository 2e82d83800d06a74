"""The CPU time that controls a round with each transport, and the projection for larger clusters.

python -m benchmarks.traffic.control [--tiny]

Small clusters have real Ray workers. For large ones, the object store's coordinator makes all calls and objects, but
one worker serves all logical nodes; the ranks of the collective transport are forks (see `ranks`).
"""

import argparse
import os
from collections import deque
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import process_time, thread_time
from unittest.mock import patch

from benchmarks.helpers.harness import header, table
from benchmarks.traffic import projection
from benchmarks.traffic.cases import TRANSPORTS, sized
from benchmarks.traffic.meter import Calls
from benchmarks.traffic.ranks import rank_cost
from fedgen import Experiment, Observer, RoundRecord, run
from fedgen.server.pools.on_ray.ray_pool import RayPool
from fedgen.server.pools.on_ray.ray_workers import workers_kept

WEIGHTS, RESNET_WEIGHTS = 1 << 20, 11_175_000
WORKERS, NODES, CLIENTS = (8, 4, 2), (16, 64), 128


@dataclass(frozen=True)
class Cost:
    """Medians per round."""

    calls: float
    objects: float
    main_s: float
    process_s: float
    sha256: str


class Counters(Observer):
    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self.readings: list[tuple[float, ...]] = []

    def round(self, record: RoundRecord) -> None:
        self.readings.append((self._calls.calls, self._calls.objects, thread_time(), process_time()))


def measure(experiment: Experiment) -> Cost:
    """Measure the rounds between the first and the last, which is evaluated."""
    with Calls() as calls, TemporaryDirectory() as folder:
        counters = Counters(calls)
        result = run(experiment, Path(folder, "run"), observers=[counters])
    pairs = list(zip(counters.readings[:-2], counters.readings[1:-1], strict=True))
    count, objects, main_s, process_s = (median(after[at] - before[at] for before, after in pairs) for at in range(4))
    return Cost(count, objects, main_s, process_s, result.sha256)


def cost_of(case: str, nodes: int, clients: int, weights: int = WEIGHTS, rounds: int = 5) -> Cost:
    """Measure the object store's coordinator on logical nodes."""

    def start(pool: RayPool, workers: int) -> None:
        plain_start(pool, workers)
        (slot,) = pool._slots
        pool._slots = [replace(slot, node=f"node {number}", running=deque(), shared=set()) for number in range(nodes)]
        pool._reported_workers = nodes

    def close(pool: RayPool) -> None:
        del pool._slots[1:]
        plain_close(pool)

    plain_start, plain_close = RayPool._start, RayPool.close
    with patch.multiple(RayPool, _start=start, close=close):
        return measure(sized(case, weights, rounds, clients, backend="ray", workers=1, address="local"))


def compare_transports(case: str, workers: int) -> tuple[object, ...]:
    """Return the row of a case on real workers with two clients each."""
    runtime = {"backend": "ray", "workers": workers, "address": "local"}
    costs = [measure(sized(case, WEIGHTS, 9, max(6, 2 * workers), transport=each, **runtime)) for each in TRANSPORTS]
    assert costs[0].sha256 == costs[1].sha256
    cells = (f"{1000 * cost.main_s:.1f} ({1000 * cost.process_s:.1f}), {cost.calls:.0f} calls" for cost in costs)
    return case, workers, *cells


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.traffic.control", description=__doc__)
    parser.add_argument("--tiny", action="store_true", help="one small case, which stands for all")
    tiny = parser.parse_args().tiny
    cases, workers, nodes, clients = (("mean",), (2,), (2,), 4) if tiny else (projection.CASES, WORKERS, NODES, CLIENTS)
    keys = [(case, count) for case in cases for count in nodes]
    print(f"{header('python -m benchmarks.traffic.control')}; load average {os.getloadavg()[1]:.1f}\n")
    ranks = {key: rank_cost(*key, clients) for key in keys}  # before Ray starts its threads
    with workers_kept():
        rows = sorted(compare_transports(case, count) for count in workers for case in cases)
        print("CPU ms per round of the coordinator's main thread (of all its threads).\n")
        print(table(("case", "workers", *TRANSPORTS), rows), flush=True)
        call_s = measure(sized("mean", WEIGHTS, 9, 2, transport="collective", workers=1, address="local")).main_s
        stores = {key: cost_of(*key, clients) for key in keys}
        small, large = (cost_of("mean", 2, 2, size, 3 if tiny else 7).main_s for size in (WEIGHTS, RESNET_WEIGHTS))
    byte_s = (large - small) / (4 * (RESNET_WEIGHTS - WEIGHTS))
    print(f"\nCPU ms per round with {clients} clients.\n")
    columns = "case", "nodes", "object store: coordinator", "collective: busiest rank", "median rank", "gloo's threads"
    times = {key: (stores[key].main_s, ranks[key].busiest_s, ranks[key].median_s, ranks[key].gloo_s) for key in keys}
    print(table(columns, [(*key, *(f"{1000 * each:.0f}" for each in row)) for key, row in times.items()]))
    print(f"\nWith a server and the object store, the main thread takes {1e9 * byte_s:.1f} ms more for each MB.")
    print(f"The coordinator of the collective transport takes {1000 * call_s:.1f} ms.\n")

    def cpu_s(case: str, setting: projection.Setting) -> tuple[float, float, float]:
        store_s, busiest_s, _, gloo_s = times[keys[0] if tiny else (case, setting.nodes)]
        return store_s + (case != "gossip") * byte_s * (setting.size_bytes - 4 * WEIGHTS), call_s + busiest_s, gloo_s

    print(table(projection.COLUMNS, list(projection.projected(cpu_s))))


if __name__ == "__main__":
    main()
