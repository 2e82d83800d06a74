"""Runs a case of the traffic benchmark on a cluster, while a worker is killed and later a node is lost.

python tests/helpers/disturbed.py ADDRESS FOLDER CASE WEIGHTS ROUNDS NAMESPACE_OF_THE_WORKER NAMESPACE_OF_THE_NODE
"""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from benchmarks.traffic.cases import experiment_of
from fedgen import run
from fedgen.server.pools.on_ray.ray_pool import RayPool


def kill(namespace, program):
    for pid in subprocess.check_output(["ip", "netns", "pids", namespace], text=True).split():
        with suppress(OSError):
            if program in Path(f"/proc/{pid}/cmdline").read_text():
                os.kill(int(pid), signal.SIGKILL)


def main(address, folder, case, weights, rounds, of_worker, of_node):
    """Both happen in the middle of a round's training: in round 1, and in round 3, one after the checkpoint."""
    disturbances = {1: (of_worker, "ray::RayWorker"), 3: (of_node, "")}
    receive = RayPool._receive

    def disturbed(pool, *arguments):
        receive(pool, *arguments)
        metrics = Path(folder, "metrics.jsonl")
        if victim := disturbances.pop(len(metrics.read_text().splitlines()), None):
            kill(*victim)

    RayPool._receive = disturbed
    print(run(experiment_of(case, int(weights), int(rounds), address=address, checkpoint_every=2), folder).sha256)


if __name__ == "__main__":
    main(*sys.argv[1:])
