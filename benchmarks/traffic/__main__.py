"""Bytes, Ray objects and seconds of a round on three worker nodes with limited links, beside a gloo all-reduce.
Each case runs with both transports in turn.

python -m benchmarks.traffic [CASE ...] [--weights N] [--rate MBIT] [--tiny], as root
"""

import argparse
import os
import signal

from benchmarks.helpers.harness import header, table
from benchmarks.traffic.cases import CASES, TRANSPORTS
from benchmarks.traffic.cluster import all_reduce_s, cluster, measured

COLUMNS = (
    "case",
    "transport",
    "coordinator in + out",
    "busiest node",
    "Ray objects",
    "coordinator's memory",
    "s a round",
)
COLUMNS += "over all-reduce", "computing / transfer / waiting"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.traffic", description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"of {', '.join(CASES)}; default: all")
    parser.add_argument("--weights", type=int, default=2_000_000, help="parameters of the model")
    parser.add_argument("--rate", type=int, default=200, help="Mbit/s of every link")
    parser.add_argument("--tiny", action="store_true", help="one small case")
    options = parser.parse_args()
    if unknown := set(options.cases) - set(CASES):
        parser.error(f"unknown cases: {', '.join(sorted(unknown))}")
    cases, weights, rounds = (["mean"], 200_000, 4) if options.tiny else (options.cases or [*CASES], options.weights, 8)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the nodes are removed
    with cluster(options.rate) as nodes:
        reference_s = all_reduce_s(nodes, weights)
        costs = measured(nodes, [f"{case}/{transport}" for case in cases for transport in TRANSPORTS], weights, rounds)
    print(f"{header('python -m benchmarks.traffic')}; load average {os.getloadavg()[1]:.1f}\n")
    print(f"A gloo all-reduce of one model takes {reference_s:.2f} s. Bytes and memory are in models.\n")
    rows = [
        (
            *case.split("/"),
            f"{cost['coordinator']:.3f}",
            f"{cost['node']:.1f}",
            f"{cost['objects']:.0f}",
            f"{cost['memory']:.1f}",
            f"{cost['seconds']:.2f} ({cost['fastest']:.2f} to {cost['slowest']:.2f})",
            f"{cost['seconds'] / reference_s:.2f}",
            " / ".join(f"{cost[part]:.2f}" for part in ("computing", "transfer", "waiting")),
        )
        for case, cost in costs.items()
    ]
    print(table(COLUMNS, rows))


if __name__ == "__main__":
    main()
