"""The models that a round of eight clients copies between the host and one GPU, counted on the tests' mock GPU.

python -m benchmarks.gpu_copies [--tiny]

It counts the second round, with its evaluation and without a checkpoint. --tiny uses a smaller model.
"""

from __future__ import annotations

import sys
import tempfile
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from torch import nn
from torch.utils.data import TensorDataset

import fedgen
from benchmarks.helpers.harness import ROOT, header, table
from fedgen.server.memory_plan import client_placement
from fedgen.tracking.record import RoundRecord

sys.path.append(str(ROOT / "tests" / "helpers"))

from tracer import Counts, Tracer

CLIENTS, SAMPLES = 8, 20
STAR, GOSSIP = {"cohort": 1.0}, {"mode": "gossip"}
RECIPE = {"method": "exact_diffusion", "compression": {"name": "qsgd", "levels": 63, "bucket": 128}}
CASES: dict[str, dict[str, dict[str, Any]]] = {
    "the mean": {"federation": STAR},
    "`auto`": {"federation": STAR, "aggregation": {"rule": "auto"}},
    "SCAFFOLD": {"federation": STAR, "training": {"method": "scaffold"}},
    "gossip": {"federation": GOSSIP, "gossip": {"seed_agreement": False}},
    "the gossip recipe": {"federation": GOSSIP, "training": RECIPE},
}


class CopiedBytes(fedgen.Observer):
    """Records the bytes that have been copied by the end of each round."""

    def __init__(self, counts: Counts) -> None:
        self._counts = counts
        self.totals: list[int] = []

    def round(self, record: RoundRecord) -> None:
        self.totals.append(self._counts.uploaded + self._counts.downloaded)


def copied_models(case: dict[str, dict[str, Any]], width: int, has_room: bool) -> float:
    """Return the bytes that the second round copies, in units of the model's weights."""
    torch.manual_seed(0)
    test, *train = [TensorDataset(torch.rand(SAMPLES, width), torch.arange(SAMPLES) % 2) for _ in range(CLIENTS + 1)]
    model = nn.Sequential(nn.Linear(width, width), nn.BatchNorm1d(width), nn.Linear(width, 2))
    common: dict[str, dict[str, Any]] = {
        "data": {"train": train, "test": test},
        "training": {"device": "cuda", "steps": 1, "batch_size": 4},
        "federation": {"rounds": 3, "evaluate_every": 1},
        "runtime": {"backend": "serial", "checkpoint_every": 3},
        "tracking": {"report": False},
    }
    tables = {name: common.get(name, {}) | case.get(name, {}) for name in common | case}
    room = nullcontext() if has_room else patch.object(client_placement, "spare_gpu_bytes", return_value=0)
    with tempfile.TemporaryDirectory() as folder, room, Tracer() as tracer, tracer.counting() as counts:
        copied = CopiedBytes(counts)
        fedgen.run(fedgen.Experiment(model=model, **tables), Path(folder, "run"), observers=[copied])
    return (copied.totals[1] - copied.totals[0]) / sum(weights.nbytes for weights in model.parameters())


def main(tiny: bool) -> None:
    width = 64 if tiny else 512
    rows = [
        [name, *(f"{copied_models(case, width, has_room):.1f}" for has_room in (True, False))]
        for name, case in CASES.items()
    ]
    print(header("python -m benchmarks.gpu_copies", ("torch",)))
    print("\n" + table(("models copied in a round", "with room for the client state", "without"), rows))


if __name__ == "__main__":
    main("--tiny" in sys.argv)
