"""Client updates a second on a GPU: all clients of a block at once beside a plain PyTorch loop on the same card.

python -m benchmarks.gpu [--tiny] [SEED]

An update is one step of SGD on a batch of 32; the samples are random and lie on the device, as in a run. Wall time of
whole blocks, after three that warm up; all take turns. The plain loop trains one client after another. --tiny trains a
few clients, on the CPU where there is no GPU.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from statistics import median

import torch
from torch import nn

from benchmarks.helpers.harness import header, table
from fedgen.contracts import Block, Samples
from fedgen.errors import SettingError
from fedgen.evaluation.losses import cross_entropy
from fedgen.machine.device import device_name, device_of
from fedgen.machine.process import prepare_process
from fedgen.models.builtin.logistic_mlp_cnn import Cnn, Mlp, Network
from fedgen.models.model import Model
from fedgen.streams import Streams
from fedgen.training.engines.stacking_trial import probe_training
from fedgen.training.engines.vmap import Vmap
from fedgen.training.optimizers import Sgd
from fedgen.training.trainer import Trainer

COMMAND = "python -m benchmarks.gpu"
BATCH, CLASSES, LR, REPEATS = 32, 10, 0.1, 9


@dataclass(frozen=True)
class Case:
    """One table; clients: of a block. plain: how many of them the loop trains. precision: of both."""

    title: str
    network: Network
    shape: tuple[int, ...]
    clients: int
    plain: int
    precision: str = "float32"


CNN = Case("CNN with 225,000 weights", Cnn(), (1, 28, 28), 2_048, 128)
CASES = (
    Case("MLP 64-128-10", Mlp(hidden=(128,)), (64,), 16_384, 256),
    Case("MLP 64-128-10, a small cohort", Mlp(hidden=(128,)), (64,), 64, 64),
    CNN,
    replace(CNN, title=f"{CNN.title}, tf32", precision="tf32"),
)


class Work:
    """Samples and initial model of a case, and the ways to train on them."""

    def __init__(self, case: Case, device: torch.device, seed: int) -> None:
        self.case, self.device = case, device
        generator = torch.Generator().manual_seed(seed)
        self.x = torch.rand(case.clients, BATCH, *case.shape, generator=generator)
        self.y = torch.randint(CLASSES, (case.clients, BATCH), generator=generator)
        on_host = probe_training(Model(self.module, cross_entropy, {}, seed=seed), self.x[0], self.y[0])
        self.model = replace(on_host, device=device)
        self.x, self.y = self.x.to(device), self.y.to(device)

        start = self.model.initial(Streams(0), 0).expand(case.clients, -1)
        samples = Samples.of(self.x, self.y)
        counts = torch.full((case.clients,), BATCH)
        self.block = Block(torch.arange(case.clients), start, samples, counts, {}, 0, Streams(0))
        self.trainer = Trainer(self.model, Vmap(), Sgd(lr=LR), batch_size=BATCH, steps=1)

    def module(self) -> nn.Module:
        made: nn.Module = self.case.network.module(self.case.shape, CLASSES)
        return made

    def all_at_once(self) -> int:
        """As a run trains a block on a GPU."""
        self.trainer.train(self.block)
        return self.case.clients

    def plain(self) -> int:
        """One client after another, as a PyTorch user would write it."""
        first = self.module().to(self.device)
        start = {name: tensor.clone() for name, tensor in first.state_dict().items()}
        for x, y in zip(self.x[: self.case.plain], self.y, strict=False):
            first.load_state_dict(start)
            sgd = torch.optim.SGD(first.parameters(), LR)
            nn.functional.cross_entropy(first(x), y).backward()
            sgd.step()
        return self.case.plain


def rate(train: Callable[[], int], device: torch.device) -> float:
    """Clients that `train` updates in a second; it returns their number."""
    began = time.perf_counter()
    clients = train()
    if device.type == "cuda":
        torch.cuda.synchronize(device)
    return clients / (time.perf_counter() - began)


def compared(case: Case, device: torch.device, seed: int, repeats: int) -> str:
    work = Work(case, device, seed)
    ways = {"plain loop": work.plain, "fedgen, vmap": work.all_at_once}
    for train in ways.values():
        for _ in range(3):  # the second call records the kernels of a small block
            train()
    rates: dict[str, list[float]] = {name: [] for name in ways}
    for _ in range(repeats):
        for name, train in ways.items():
            rates[name].append(rate(train, device))
    middle = {name: median(found) for name, found in rates.items()}
    rows = [[name, f"{each:,.0f}", f"{each / middle['plain loop']:.1f}"] for name, each in middle.items()]
    return f"{case.title}, {case.clients:,} clients at once.\n\n" + table(
        ("training", "updates a second", "this / plain"), rows
    )


def main(tiny: bool, device: torch.device, seed: int) -> None:
    print(header(COMMAND, ("torch",)))
    if device.type == "cuda":
        print(f"\n{torch.cuda.get_device_name(device)}, kernels that repeat their bits.")
    cases = [replace(case, clients=8, plain=4) for case in CASES] if tiny else CASES
    for case in cases:
        prepare_process(threads=1, device=device.type, precision=case.precision)
        print(f"\n{compared(case, device, seed, 2 if tiny else REPEATS)}", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog=COMMAND)
    parser.add_argument("seed", nargs="?", type=int, default=0)
    parser.add_argument("--tiny", action="store_true", help="a few clients, on the CPU where there is no GPU")
    given = parser.parse_args()
    try:
        chosen = device_of(device_name("auto") if given.tiny else "cuda")
    except SettingError as error:
        sys.exit(str(error))
    main(given.tiny, chosen, given.seed)
