"""Whole rounds on one GPU: fedgen with its defaults, beside a plain PyTorch loop with torch's.

python -m benchmarks.gpu [--tiny] [WORKLOAD ...]

A card gives the median seconds of a round, after some rounds that warm up. Under `tests/gpu/emulator/with-gpus 1`, it
gives the median launches, waits and copied bytes instead, for the workloads of --tiny: these have few clients, small
batches and narrow transformers. Without a GPU, --tiny times them on the CPU. Evaluation is left out.
"""

import argparse
import os
import sys
import tempfile
import time
from itertools import islice
from pathlib import Path

import numpy as np
import torch

import fedgen
from benchmarks.gpu.plain_loops import LOOPS
from benchmarks.gpu.workloads import WORKLOADS, Workload
from benchmarks.helpers.harness import header, table
from fedgen.machine.device import free_unused_models
from fedgen.tracking.record import RoundRecord

COMMAND = "python -m benchmarks.gpu"
WARM_ROUNDS, ROUNDS = 4, 5
IS_EMULATED = "EMULATED_GPUS" in os.environ


class Meter(fedgen.Observer):
    """Reads the clock, or the emulator's counters, after each round."""

    def __init__(self) -> None:
        self._readings: list[list[float]] = []

    def read(self) -> None:
        if IS_EMULATED:
            from emulated_kernels import counters

            counts = counters()
            self._readings.append([counts["launches"], counts["waits"], counts["bytes_in"] + counts["bytes_out"]])
            return
        if torch.cuda.is_available():
            torch.cuda.synchronize()
        self._readings.append([time.perf_counter()])

    def round(self, record: RoundRecord) -> None:
        self.read()

    @property
    def of_a_round(self) -> list[float]:
        return np.median(np.diff(self._readings[WARM_ROUNDS - 1 : WARM_ROUNDS + ROUNDS], axis=0), axis=0).tolist()


def measure_plain_loop(work: Workload, device: str) -> list[float]:
    meter = Meter()
    for _ in islice(LOOPS[work.method](work, device), WARM_ROUNDS + ROUNDS):
        meter.read()
    return meter.of_a_round


def measure_fedgen(work: Workload, device: str) -> list[float]:
    meter = Meter()
    with tempfile.TemporaryDirectory() as folder:
        experiment = work.experiment(device, WARM_ROUNDS + ROUNDS + 1)
        fedgen.run(experiment, Path(folder, "run"), observers=[meter], progress=False)
    return meter.of_a_round


def compare(name: str, work: Workload, device: str) -> list[str]:
    sides = []
    for measure in measure_plain_loop, measure_fedgen:
        sides.append(measure(work, device))
        free_unused_models()
    plain, own = sides
    if IS_EMULATED:
        return [name, *(f"{each:,.0f}" for each in (plain[0], own[0], plain[1], own[1], own[2] / 1000))]
    return [name, f"{plain[0]:.3f}", f"{own[0]:.3f}", f"{plain[0] / own[0]:.1f}"]


def main(names: list[str], is_tiny: bool) -> None:
    device = "cuda" if torch.cuda.is_available() else "cpu"
    if device == "cpu" and not is_tiny:
        sys.exit("this benchmark needs a GPU or the emulator; --tiny tries it on the CPU")
    print(header(COMMAND, ("torch",)))
    if IS_EMULATED:
        columns = ["launches, plain loop", "fedgen", "waits, plain loop", "fedgen", "copied by fedgen, kB"]
    else:
        print(f"\n{torch.cuda.get_device_name() if device == 'cuda' else 'No GPU'}.")
        columns = ["plain loop, s", "fedgen, s", "speed / plain loop"]
    print("\n" + table(["workload", *columns], []))
    for name in names:
        work = WORKLOADS[name].shrunk() if is_tiny or IS_EMULATED else WORKLOADS[name]
        print(f"| {' | '.join(compare(name, work, device))} |", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog=COMMAND)
    parser.add_argument("workloads", nargs="*", choices=WORKLOADS, help="default: all; with --tiny, three small ones")
    parser.add_argument("--tiny", action="store_true", help="small forms of the workloads")
    given = parser.parse_args()
    main(given.workloads or (["mlp", "cnn_dropout", "gossip"] if given.tiny else list(WORKLOADS)), given.tiny)
