"""A head without CPUs and three nodes with one worker each, in network namespaces of this machine."""

import json
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from benchmarks.helpers.harness import ROOT

sys.path.append(str(ROOT / "tests" / "helpers"))

from machines import HEAD, Machines, machines
from networks import NODES, address, inside, joined, limit

WORKER_NODES = (2, 3, 4)


@contextmanager
def cluster(mbit_per_s: int | None = None, **environment: str) -> Iterator[Machines]:
    """The cluster, with links of that speed.

    Raises:
        PermissionError: Network namespaces are not possible here.
    """
    with joined(4), machines(OMP_NUM_THREADS="1", PYTHONPATH=str(ROOT), **environment) as nodes:
        for number in (1, *WORKER_NODES):
            if mbit_per_s:
                limit(number, mbit_per_s)
            start(nodes, number)
        yield nodes


def start(nodes: Machines, number: int) -> None:
    """Start Ray on one node."""
    nodes.start(number, "--object-store-memory=800000000", f"--num-cpus={int(number in WORKER_NODES)}")


def measured(nodes: Machines, cases: Sequence[str], weights: int, rounds: int) -> dict[str, dict[str, Any]]:
    """{case: the costs of a round}; see `meter`. A case may name its transport, as in "mean/collective"."""
    arguments = HEAD, str(nodes.home), ",".join(NODES[:4]), str(weights), str(rounds), *cases
    command = inside(1, sys.executable, "-m", "benchmarks.traffic.meter", *arguments)
    output = subprocess.check_output(command, env=nodes.environment, text=True)
    return {line["case"]: line for line in map(json.loads, output.splitlines())}


def all_reduce_s(nodes: Machines, weights: int) -> float:
    """Seconds of a gloo all-reduce of one model among the worker nodes."""
    environment = {**nodes.environment, "GLOO_SOCKET_IFNAME": "eth0", "TORCH_CPP_LOG_LEVEL": "ERROR"}
    program = sys.executable, "-m", "benchmarks.traffic.all_reduce", address(WORKER_NODES[0])
    ranks = [
        subprocess.Popen(
            inside(number, *program, str(rank), str(len(WORKER_NODES)), str(weights)),
            env=environment,
            stdout=subprocess.PIPE,
        )
        for rank, number in enumerate(WORKER_NODES)
    ]
    outputs = [rank.communicate(timeout=300)[0] for rank in ranks]
    return float(outputs[0].split()[-1])
