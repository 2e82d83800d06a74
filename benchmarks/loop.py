"""Networks of papers: fedgen's engines beside the loop that a researcher writes, in client updates per CPU second.

python -m benchmarks.loop [--tiny] [--repeats N] [--engines stacked ...] [NETWORK ...]

All variants take turns in one process with one thread, pinned to one core, so that a disturbance affects all of them.
The time is CPU time for the choice of the cohort, training, aggregation and server update (with fedgen also its logs),
without evaluation and checkpoints. The loop has each client's samples as tensors, and draws its batches from them.
"""

import argparse
import os
import sys
import tempfile
import warnings
from collections.abc import Callable
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from time import process_time
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from benchmarks.helpers.harness import ENVIRONMENT, ROOT, header, table
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.server.pools.pool import Interrupt, SerialPool
from fedgen.server.rounds.session import Session
from fedgen.server.rounds.star.loop import StarLoop
from fedgen.server.store.checkpoint import RunState
from fedgen.server.store.logs import Journal
from fedgen.settings.experiment import Experiment

ENGINES = ("stacked", "deferred", "sequential", "planar", "vmap", "native")
LR = 0.05

RunRounds = Callable[[], None]
"""Runs one round."""


@dataclass(frozen=True)
class Case:
    """A network, its data, and a round: so many steps of `batch` samples by each of `cohort` clients."""

    title: str
    model: dict[str, Any]
    batch: int
    steps: int
    cohort: int
    data: dict[str, Any] = field(default_factory=lambda: {"name": "benchmarks.helpers.networks:Pictures"})
    clients: int = 50

    def experiment(self, engine: str) -> Experiment:
        training = {"engine": engine, "batch_size": self.batch, "steps": self.steps}
        return averaging(self.data, self.model, training, LR, self.cohort, self.clients)


def averaging(
    dataset: object, model: dict[str, Any], training: dict[str, Any], lr: float, cohort: int, clients: int = 100
) -> Experiment:
    """Federated averaging with SGD on samples that are divided at random, in this process."""
    return Experiment(
        data={"clients": clients, "partition": "iid", "validation": 0.0, "dataset": dataset},
        model=model,
        training={**training, "optimizer": {"name": "sgd", "lr": lr}},
        federation={"cohort": cohort},
        runtime={"backend": "serial"},
    )


GREY = {"name": "benchmarks.helpers.networks:Pictures", "shape": (1, 28, 28), "samples": 6_000}
TEXTS = {"name": "benchmarks.helpers.networks:Texts"}


def _own(name: str) -> dict[str, Any]:
    return {"name": f"benchmarks.helpers.networks:{name}"}


CASES = {
    "mlp-128": Case("MLP 784-128-10", {"name": "mlp"}, 10, 6, 20, GREY, 100),
    "mlp-1024": Case("MLP 784-1024-10", {"name": "mlp", "hidden": (1024,)}, 10, 6, 10, GREY, 100),
    "lenet-32": Case("LeNet-5", _own("LeNet5"), 32, 2, 10),
    "lenet-10": Case("LeNet-5", _own("LeNet5"), 10, 2, 10),
    "lenet-4": Case("LeNet-5", _own("LeNet5"), 4, 5, 10),
    "cnn": Case("CNN, 225,034 weights", {"name": "cnn"}, 32, 2, 10, GREY),
    "resnet-8": Case("ResNet-8, GroupNorm", _own("ResNet8"), 32, 2, 5),
    "resnet-20": Case("ResNet-20, GroupNorm", _own("ResNet20"), 32, 2, 3),
    "lstm": Case("LSTM, 2 layers", _own("Lstm"), 10, 2, 5, TEXTS),
    "transformer": Case("transformer, 2 layers of 64", _own("Transformer"), 10, 2, 10, TEXTS),
    "gpt": Case(
        "GPT, 4 layers of 128", {"name": "gpt", "loss": "token_cross_entropy", "metrics": ("perplexity",)}, 8, 2, 5,
        {**TEXTS, "tokens": 1024, "length": 64, "target": "each"},
    ),
    "lora": Case(
        "LoRA of rank 4 on MiniLM", {**_own("MiniLm"), "trained": "lora"}, 16, 2, 3,
        {**TEXTS, "tokens": 30_522, "length": 32, "target": "classes"},
    ),
}  # fmt: skip


def loop(federation: Federation, case: Case) -> RunRounds:
    """What a researcher writes: one module, torch's SGD, and the mean of its weights."""
    module = federation.learner.trainer.model.fresh()
    weights = [weight for weight in module.parameters() if weight.requires_grad]
    start = [weight.detach().clone() for weight in weights]
    generator = torch.Generator().manual_seed(0)
    clients = [(federation.dataset.x[shard], federation.dataset.y[shard]) for shard in federation.shards]

    def run_rounds() -> None:
        mean = [torch.zeros_like(weight) for weight in start]
        for client in torch.randperm(len(clients), generator=generator)[: case.cohort].tolist():
            with torch.no_grad():
                for weight, first in zip(weights, start, strict=True):
                    weight.copy_(first)
            optimizer = torch.optim.SGD(weights, lr=LR)
            x, y = clients[client]
            order = torch.randperm(len(y), generator=generator)
            for batch in (order.split(case.batch) * case.steps)[: case.steps]:
                optimizer.zero_grad()
                _loss(module, x[batch], y[batch]).backward()
                optimizer.step()
            with torch.no_grad():
                for total, weight in zip(mean, weights, strict=True):
                    total.add_(weight, alpha=1 / case.cohort)
        for first, total in zip(start, mean, strict=True):
            first.copy_(total)

    return run_rounds


def _loss(module: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    found = module(x)
    return cross_entropy(found.flatten(0, -2), y.flatten())


def fedgen_runner(federation: Federation, folder: Path) -> RunRounds:
    """Runs rounds of fedgen without evaluation."""
    run_state = RunState(0, federation.method.initial_state(0))
    session = Session(federation, SerialPool(federation, Interrupt()), run_state, Journal(folder))
    star = StarLoop()
    return lambda: session.journal.commit(star.run_round(session, evaluate=False))


def alternating(runners: dict[str, RunRounds], repeats: int) -> dict[str, list[float]]:
    """CPU seconds of every round of each, after one that does not count."""
    spent: dict[str, list[float]] = {name: [] for name in runners}
    for number in range(repeats + 1):
        for name, run_rounds in runners.items():
            began = process_time()
            run_rounds()
            if number:
                spent[name].append(process_time() - began)
    return spent


def as_fast(own: list[float], other: list[float]) -> float:
    """How many times as fast as the other, by rounds side by side: the clock of a processor drifts."""
    return median(there / here for here, there in zip(own, other, strict=True))


def measure(case: Case, engines: list[str], repeats: int) -> list[str]:
    """A row of the table: updates per CPU second of each engine and the loop, and what "auto" is in both."""
    runners: dict[str, RunRounds] = {}
    with tempfile.TemporaryDirectory() as name:
        auto = Federation(case.experiment("auto"))
        chosen = auto.experiment.training.engine
        for engine in engines:
            try:
                federation = auto if engine == chosen else Federation(case.experiment(engine))
            except SettingError:  # it cannot train this network
                continue
            folder = Path(name) / engine
            folder.mkdir()
            runners[engine] = fedgen_runner(federation, folder)
        runners["loop"] = loop(auto, case)
        seconds = alternating(runners, repeats)
    rates = {name: case.cohort / median(each) for name, each in seconds.items()}
    best = max((name for name in rates if name != "loop"), key=rates.__getitem__)

    def cell(engine: str) -> str:
        shown = f"{rates[engine]:,.3g}" if engine in rates else "–"
        return f"**{shown}**" if engine == chosen else shown

    compared = [
        f"{as_fast(seconds[chosen], seconds[name]):.2f}" if chosen in seconds else "–" for name in (best, "loop")
    ]
    cells = [*map(cell, engines), cell("loop"), *compared]
    return [case.title, f"{case.steps} of {case.batch}", *cells]


def main(names: list[str], engines: list[str], repeats: int) -> None:
    environment = {**ENVIRONMENT, "PYTHONPATH": str(ROOT)}  # without the stub of torchvision, which breaks transformers
    if any(os.environ.get(name) != value for name, value in environment.items()):  # read as numpy is imported
        os.execve(
            sys.executable, [sys.executable, "-m", "benchmarks.loop", *sys.argv[1:]], {**os.environ, **environment}
        )
    torch.set_num_threads(1)
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    warnings.filterwarnings("ignore")
    rows = []
    for name in names:
        if name == "lora" and find_spec("transformers") is None:
            print("lora is left out, as it needs the extra text", file=sys.stderr)
            continue
        rows.append(measure(CASES[name], engines, repeats))
        print(*rows[-1], sep="  ", file=sys.stderr)
    print(header("python -m benchmarks.loop", ("torch", "numpy")))
    print()
    columns = ("network", "steps", *engines, "plain loop", '"auto" / best engine', '"auto" / plain loop')
    print(table(columns, rows))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.loop")
    parser.add_argument("networks", nargs="*", default=list(CASES), metavar="NETWORK", help=", ".join(CASES))
    parser.add_argument("--tiny", action="store_true", help="one repeat of the smallest networks")
    parser.add_argument("--repeats", type=int, default=15, help="measured rounds of each variant")
    parser.add_argument("--engines", nargs="+", default=list(ENGINES), choices=ENGINES)
    given = parser.parse_args()
    small = ["mlp-128", "lenet-4"]
    main(small if given.tiny else given.networks, given.engines, 1 if given.tiny else given.repeats)
