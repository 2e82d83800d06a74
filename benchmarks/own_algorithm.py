"""The algorithms of examples/algorithms beside plain loops with the same functions, in client updates per CPU second.

python -m benchmarks.own_algorithm [--tiny] [--repeats N]

Every round has 100 clients with 64 samples, the examples' small CNN and five epochs. The rounds alternate in one
process with one thread, without evaluation and checkpoints. The plain loop has a DataLoader for each client, and copies
the model for it. The tuned loop indexes tensors, and keeps a module for each client.
"""

import argparse
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from statistics import median
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.helpers.harness import ROOT, header, table
from benchmarks.loop import RunRounds, alternating, as_fast, fedgen_runner
from fedgen import Experiment, load_experiment, registry
from fedgen.federation import Federation
from fedgen.federation.custom_training import load_function

CLIENTS, SAMPLES = 100, 64
ALGORITHMS = {"FedProto": "fedproto", "FedDF": "feddf", "FedGen": "fedgen"}


@dataclass(frozen=True)
class Batches:
    x: Tensor
    y: Tensor
    size: int

    def __iter__(self) -> Iterator[tuple[Tensor, Tensor]]:
        return ((self.x[batch], self.y[batch]) for batch in torch.randperm(len(self.y)).split(self.size))


Loader = Iterable[tuple[Tensor, Tensor]]


def local_sgd(model: nn.Module, loader: Loader, context: Any) -> None:
    optimizer = context.optimizer(model)
    for _ in range(context.epochs):
        for x, y in loader:
            optimizer.zero_grad()
            cross_entropy(model(x), y).backward()
            optimizer.step()


def plain_loop(experiment: Experiment, loaders: Sequence[Loader], copies: bool) -> RunRounds:
    training = experiment.training
    fit = load_function("fit", training.fit, "model", "loader", "context") or local_sgd
    server: Callable[..., object] | None = load_function("server", training.server, "model", "replies", "context")
    assert server is not None
    model = registry.import_object("model", experiment.model.name)()
    own = [deepcopy(model) for _ in loaders]
    rounds, of_server = count(), SimpleNamespace(state={}, send={}, device="cpu")

    def optimizer(module: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(module.parameters(), training.optimizer.params["lr"])

    def run_round() -> None:
        shared = {"round": next(rounds), "epochs": training.epochs, "received": of_server.send, "device": "cpu"}
        replies = []
        for loader, kept in zip(loaders, own, strict=True):
            local = deepcopy(model) if training.send_weights and copies else kept
            if training.send_weights and not copies:
                local.load_state_dict(model.state_dict())
            context = SimpleNamespace(**shared, optimizer=optimizer, send={})
            fit(local.train().requires_grad_(True), loader, context)
            replies.append(SimpleNamespace(model=local.eval().requires_grad_(False), sent=context.send))
        if training.send_weights:
            states = [reply.model.state_dict() for reply in replies]
            model.load_state_dict({name: sum(state[name] for state in states) / len(states) for name in states[0]})
        of_server.send = {}
        server(model, replies, of_server)

    return run_round


def measure(name: str, repeats: int) -> list[str]:
    given = load_experiment(ROOT / "examples" / "algorithms" / f"{name}.toml")
    x, y = torch.randn(CLIENTS, SAMPLES, 1, 8, 8), torch.randint(10, (CLIENTS, SAMPLES))
    clients = [TensorDataset(*each) for each in zip(x, y, strict=True)]
    experiment = Experiment(
        data={"dataset": {"train": clients, "test": clients[0]}, "validation": 0.0},
        model={"name": given.model.name},
        training=given.training.model_dump(),
        federation={"cohort": 1.0},
    )
    size = experiment.training.batch_size
    with tempfile.TemporaryDirectory() as folder:
        runners = {
            "fedgen": fedgen_runner(Federation(experiment), Path(folder)),
            "plain": plain_loop(experiment, [DataLoader(each, size, shuffle=True) for each in clients], copies=True),
            "tuned": plain_loop(experiment, [Batches(*each.tensors, size=size) for each in clients], copies=False),
        }
        seconds = alternating(runners, repeats)
    rates = [f"{CLIENTS / median(each):.3g}" for each in seconds.values()]
    return [*rates, *(f"{as_fast(seconds['fedgen'], seconds[name]):.2f}" for name in ("plain", "tuned"))]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.own_algorithm")
    parser.add_argument("--tiny", action="store_true", help="one repeat")
    parser.add_argument("--repeats", type=int, default=5, help="measured rounds of each variant")
    options = parser.parse_args()
    torch.manual_seed(0)
    repeats = 1 if options.tiny else options.repeats
    rows = [[title, *measure(name, repeats)] for title, name in ALGORITHMS.items()]
    print(header("python -m benchmarks.own_algorithm", ("torch", "numpy")), end="\n\n")
    print(table(("algorithm", "fedgen", "plain loop", "tuned loop", "fedgen / plain", "fedgen / tuned"), rows))
