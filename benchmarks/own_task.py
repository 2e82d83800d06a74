"""`training.compute_loss` beside FedAvg in plain PyTorch, in client updates per CPU second.

python -m benchmarks.own_task [--tiny] [--repeats N]

Both use the same data sets, collate function, module and loss. Their rounds alternate in one process with one thread,
without evaluation and checkpoints. The plain loop has a DataLoader for each client, and one module for all of them.
"""

import argparse
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import PackedSequence, pack_sequence
from torch.utils.data import DataLoader

from benchmarks.helpers.harness import header, table
from benchmarks.loop import LR, RunRounds, alternating, as_fast, fedgen_runner
from fedgen import Experiment
from fedgen.federation import Federation

CLIENTS, STEPS = 4, 8


def block(inner: int, outer: int) -> nn.Module:
    layers = [(nn.Conv2d(each, outer, 3, padding=1), nn.BatchNorm2d(outer), nn.ReLU()) for each in (inner, outer)]
    return nn.Sequential(*layers[0], *layers[1])


class UNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.down = nn.ModuleList([block(1, 8), block(8, 16), block(16, 32)])
        self.up = nn.ModuleList([block(48, 16), block(24, 8)])
        self.head = nn.Conv2d(8, 2, 1)

    def forward(self, x: Tensor) -> Tensor:
        levels = [self.down[0](x)]
        for down in self.down[1:]:
            levels.append(down(nn.functional.max_pool2d(levels[-1], 2)))
        x = levels.pop()
        for up in self.up:
            x = up(torch.cat([nn.functional.interpolate(x, scale_factor=2), levels.pop()], 1))
        return self.head(x)


def scan() -> dict[str, Tensor]:
    image = torch.randn(1, 32, 32)
    return {"image": image, "mask": (image[0] > 0.3).long()}


def dice_loss(model: nn.Module, batch: dict[str, Tensor]) -> dict[str, Tensor]:
    logits, masks = model(batch["image"]), batch["mask"]
    foreground = logits.softmax(1)[:, 1]
    dice = 2 * (foreground * masks).sum() / (foreground.sum() + masks.sum())
    return {"loss": cross_entropy(logits, masks) + 1 - dice, "dice": dice}


class Gru(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.gru, self.head = nn.GRU(16, 64), nn.Linear(64, 2)

    def forward(self, series: PackedSequence) -> Tensor:
        return self.head(self.gru(series)[1][0])


def series() -> tuple[Tensor, int]:
    values = torch.randn(int(torch.randint(10, 40, ())), 16)
    return values, int(values[-1, 0] > 0)


def pack(samples: list[tuple[Tensor, int]]) -> tuple[PackedSequence, Tensor]:
    values, labels = zip(*samples, strict=True)
    return pack_sequence(values, enforce_sorted=False), torch.tensor(labels)


def series_loss(model: nn.Module, batch: tuple[PackedSequence, Tensor]) -> dict[str, Tensor]:
    return {"loss": cross_entropy(model(batch[0]), batch[1])}


@dataclass(frozen=True)
class Case:
    module: Callable[[], nn.Module]
    sample: Callable[[], object]
    compute_loss: Callable[[nn.Module, Any], dict[str, Tensor]]
    batch_size: int
    collate: Callable[[Any], object] | None = None


CASES = {
    "U-Net with a Dice loss, 32 x 32": Case(UNet, scan, dice_loss, 8),
    "GRU on packed sequences": Case(Gru, series, series_loss, 32, pack),
}


def plain_fedavg(
    module: nn.Module, loaders: Sequence[DataLoader[Any]], loss: Callable[[nn.Module, Any], Tensor]
) -> RunRounds:
    start = {name: value.clone() for name, value in module.state_dict().items()}

    def run_round() -> None:
        states = []
        for loader in loaders:
            module.load_state_dict(start)
            optimizer = torch.optim.SGD(module.parameters(), lr=LR)
            for batch in loader:
                optimizer.zero_grad()
                loss(module, batch).backward()
                optimizer.step()
            states.append({name: value.clone() for name, value in module.state_dict().items()})
        start.update({name: sum(state[name] for state in states) / len(states) for name in start})

    return run_round


def measure(case: Case, repeats: int) -> list[str]:
    torch.manual_seed(0)
    sites = {str(client): [case.sample() for _ in range(STEPS * case.batch_size)] for client in range(CLIENTS)}
    experiment = Experiment(
        data={"dataset": {"train": sites, "test": [case.sample()]}, "collate": case.collate, "validation": 0.0},
        model={"name": case.module},
        training={"compute_loss": case.compute_loss, "batch_size": case.batch_size, "optimizer": {"lr": LR}},
        federation={"cohort": 1.0},
    )
    loaders = [DataLoader(site, case.batch_size, shuffle=True, collate_fn=case.collate) for site in sites.values()]
    plain = plain_fedavg(case.module(), loaders, lambda module, batch: case.compute_loss(module, batch)["loss"])
    with tempfile.TemporaryDirectory() as folder:
        runners = {"fedgen": fedgen_runner(Federation(experiment), Path(folder)), "loop": plain}
        seconds = alternating(runners, repeats)
    rates = [f"{CLIENTS / median(each):.3g}" for each in seconds.values()]
    return [f"{STEPS} of {case.batch_size}", *rates, f"{as_fast(seconds['fedgen'], seconds['loop']):.2f}"]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.own_task")
    parser.add_argument("--tiny", action="store_true", help="one repeat")
    parser.add_argument("--repeats", type=int, default=21, help="measured rounds of each variant")
    given = parser.parse_args()
    rows = [[title, *measure(case, 1 if given.tiny else given.repeats)] for title, case in CASES.items()]
    print(header("python -m benchmarks.own_task", ("torch", "numpy")), end="\n\n")
    print(table(("task", "steps", "fedgen", "plain loop", "fedgen / plain loop"), rows))
