"""Memory of one client that trains 100 million weights, beside the weights themselves."""

import json
import resource
import sys
from pathlib import Path

import numpy as np
import torch
from torch import nn

from benchmarks.helpers.harness import measured, table
from fedgen.spsa.byte_codes import CODES
from fedgen.spsa.recipe import Recipe
from fedgen.spsa.replica import Replica, SpsaMessages

WIDTH, LAYERS = 3_163, 10


def memory(seeds: list[int], tiny: bool) -> str:
    """Peak memory of a process that measures and applies 3 steps of 8 clients, on a module whose parameters are the
    replica's weights; what the interpreter, torch and numba take is subtracted."""
    width = 100 if tiny else WIDTH
    rows = []
    for name in ("numba", "numpy"):
        found = measured(Path(sys.executable), "benchmarks.spsa.memory", str(width), name)
        weights, most = found["weights"] / 1e6, found["most"] / 1e6
        rows.append([name, f"{weights:,.0f}", f"{most:,.0f}", f"{most / weights:.2f}"])
    return table(("directions by", "weights, MB", "peak, MB", "peak / weights"), rows)


def _peak() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def _train(width: int, name: str) -> dict[str, int]:
    torch.set_num_threads(1)
    from fedgen.spsa import directions

    directions.HOST_WORK.weights = 10**15 if name == "numba" else -(10**15)
    recipe = Recipe(0, np.ones(8), CODES["int8"], lr=lambda step: 1e-3, eps=lambda step: 1e-3)
    _run_case(recipe, torch.randn(1000), 10, 1)  # loads and compiles what is needed
    before = _peak()
    weights = torch.randn(LAYERS * width * width).mul_(0.01)
    _run_case(recipe, weights, width, 3)
    return {"weights": weights.nbytes, "most": _peak() - before}


def _run_case(recipe: Recipe, weights: torch.Tensor, width: int, steps: int) -> None:
    layers = [nn.Linear(width, width, bias=False, device="meta") for _ in range(LAYERS)]
    for layer, held in zip(layers, weights.view(LAYERS, width, width), strict=True):
        layer.weight = nn.Parameter(held, requires_grad=False)
    module = nn.Sequential(*layers)
    x = torch.ones(4, width)
    replica = Replica.from_initial(recipe, weights)

    def loss() -> float:
        return float(module(x).square().mean())

    with torch.inference_mode():
        for step in range(steps):
            numbers = [replica.measure(step, client, loss)[0] for client in range(8)]
            replica.apply(step, SpsaMessages(np.arange(8), np.stack(numbers)))


if __name__ == "__main__":
    print(json.dumps(_train(int(sys.argv[1]), sys.argv[2])))
