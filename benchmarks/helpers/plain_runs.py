"""Whole federated runs in plain PyTorch. Each returns its last test accuracy.

Like fedgen, they evaluate on the validation and the test set, keep the best model, and save every tenth round.
"""

import copy
import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from math import cos, pi
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, one_hot, pad, softplus
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader

from benchmarks.helpers.user_objects import CLASSES, LATENT, Batch, Data, Loss, evaluate, train

SIGN_FLIP_SCALE = 4.0
QSGD_LEVELS, QSGD_BUCKET = 63, 128
DRIFT_DECAY, AVERAGE_DECAY, SPSA_EPS = 0.99, 0.9, 1e-3
"""fedgen's defaults for exact diffusion, for the moving average of a generator, and for SPSA's perturbation."""


@dataclass(frozen=True)
class Setup:
    """What fedgen and the plain loop have in common. Without `steps`, a client trains for one epoch."""

    data: Callable[[], Data]
    network: Callable[[], nn.Module]
    optimizer: Mapping[str, Any]
    rounds: int
    batch_size: int = 32
    steps: int | None = None
    cohort: float = 1.0
    evaluate_every: int = 1
    evaluation_batch_size: int = 256
    loss: Loss = cross_entropy
    attackers: int = 0
    f: int = 0

    def optimizer_of(self, module: nn.Module) -> torch.optim.Optimizer:
        options = dict(self.optimizer)
        return options.pop("name")(module.parameters(), **options)


class Run:
    """The batches, the evaluation and the files of a plain loop. Held-out batches are collated once."""

    def __init__(self, setup: Setup, data: Data) -> None:
        self.setup = setup
        self.loaders = [DataLoader(each, setup.batch_size, shuffle=True) for each in data.clients]
        self.streams = [_repeat(loader) for loader in self.loaders]
        self.held_out = [list(DataLoader(each, setup.evaluation_batch_size)) for each in (data.validation, data.test)]
        self.validation_accuracy = self.test_accuracy = self.best_accuracy = -1.0
        self.best_state: Sequence[Tensor] = []

    def batches(self, client: int) -> Iterable[Batch]:
        return islice(self.streams[client], self.setup.steps) if self.setup.steps else self.loaders[client]

    def finish_round(
        self,
        number: int,
        models: Iterable[Callable[[Tensor], Tensor]],
        state: Sequence[Tensor],
        client_state: Sequence[Tensor] = (),
    ) -> None:
        """Evaluate the models if that is due, write the log, and save. Rounds count from 1."""
        is_last = number == self.setup.rounds
        if number % self.setup.evaluate_every == 0 or is_last:
            scores = [[evaluate(model, batches)["accuracy"] for batches in self.held_out] for model in models]
            self.validation_accuracy, self.test_accuracy = torch.tensor(scores).mean(0).tolist()
        if self.validation_accuracy > self.best_accuracy:
            self.best_accuracy, self.best_state = self.validation_accuracy, copy.deepcopy(state)
        with Path("log.jsonl").open("a") as log:
            print(json.dumps([self.validation_accuracy, self.test_accuracy]), file=log)
        if number % 10 == 0 or is_last:
            torch.save([state, client_state, self.best_state], "checkpoint.pt")


def _repeat(loader: Iterable[Batch]) -> Iterator[Batch]:
    while True:
        yield from loader


class FlatModule:
    """A module whose weights and statistics are read from and written to rows [d]."""

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        self.tensors = [each for each in module.state_dict().values() if each.is_floating_point()]

    def load(self, row: Tensor) -> nn.Module:
        parts = row.split([each.numel() for each in self.tensors])
        torch._foreach_copy_(self.tensors, [part.view_as(each) for part, each in zip(parts, self.tensors, strict=True)])
        return self.module

    def row(self, out: Tensor | None = None) -> Tensor:
        return torch.cat([each.flatten() for each in self.tensors], out=out)


def aggregate(rows: Tensor, f: int = 0) -> Tensor:
    """Return the mean of rows[n, d], or with f > 0 Multi-Krum, which stands for any rule that needs one Gram matrix."""
    if not f:
        return rows.mean(0)
    gram = rows @ rows.T
    distances = gram.diag() + gram.diag()[:, None] - 2 * gram
    scores = distances.sort(1).values[:, : len(rows) - f - 1].sum(1)
    return torch.zeros(len(rows)).index_fill_(0, scores.argsort()[:-f], 1 / (len(rows) - f)) @ rows


def fedavg(setup: Setup, data: Data) -> float:
    """FedAvg. The robust rule gets a momentum of each client's updates."""
    run, model, clients = Run(setup, data), FlatModule(setup.network()), len(data.clients)
    state = model.row()
    updates = torch.empty(round(setup.cohort * clients), len(state))
    momentum = torch.zeros_like(updates) if setup.f else torch.empty(0)
    for number in range(1, setup.rounds + 1):
        cohort = sorted(torch.randperm(clients)[: len(updates)].tolist())
        for update, client in zip(updates, cohort, strict=True):
            train(model.load(state), run.batches(client), setup.optimizer_of(model.module), setup.loss)
            model.row(out=update).sub_(state)
        updates[: setup.attackers] *= -SIGN_FLIP_SCALE
        state += aggregate(momentum.lerp_(updates, 0.5) if setup.f else updates, setup.f)
        run.finish_round(number, [model.load(state).eval()], [state], [momentum])
    return run.test_accuracy


def neighbours_of(peers: int) -> Tensor:
    """Return int64[N, 6]: the three peers on each side in a ring."""
    return (torch.arange(peers)[:, None] + torch.tensor([-3, -2, -1, 1, 2, 3])) % peers


def mixing_matrix(peers: int) -> Tensor:
    """Return float64[N, N], in which each peer keeps half of its model."""
    return (torch.eye(peers, dtype=torch.float64) / 2).scatter_(1, neighbours_of(peers), 1 / 12)


def gossip(setup: Setup, data: Data) -> float:
    run, model, peers = Run(setup, data), FlatModule(setup.network()), len(data.clients)
    rows, optimizer = model.row().repeat(peers, 1), setup.optimizer_of(model.module)
    neighbours, mixing = neighbours_of(peers), mixing_matrix(peers).float()
    for number in range(1, setup.rounds + 1):
        for peer, row in enumerate(rows):
            train(model.load(row), run.batches(peer), optimizer)
            model.row(out=row)
        if setup.f:
            inboxes = (rows[near] - row for near, row in zip(neighbours, rows, strict=True))
            rows = rows + torch.stack([aggregate(inbox, setup.f) for inbox in inboxes]) / 2
        else:
            rows = mixing @ rows
        run.finish_round(number, (model.load(row).eval() for row in rows), [rows])
    return run.test_accuracy


def quantise(rows: Tensor) -> Tensor:
    """Round rows[n, d] in place as QSGD does. No message is packed."""
    buckets = pad(rows, (0, -rows.shape[1] % QSGD_BUCKET)).view(-1, QSGD_BUCKET)
    unit = buckets.norm(dim=1, keepdim=True).clamp_min(1e-30) / QSGD_LEVELS
    buckets.div_(unit).add_(torch.rand_like(buckets)).floor_().mul_(unit)
    return buckets.view(len(rows), -1)[:, : rows.shape[1]]


def exact_diffusion(setup: Setup, data: Data) -> float:
    """Exact diffusion with a cosine schedule, whose peers mix public copies that quantised messages update."""
    run, model, peers = Run(setup, data), FlatModule(setup.network()), len(data.clients)
    rows, optimizer = model.row().repeat(peers, 1), setup.optimizer_of(model.module)
    public, drift, mixing = rows.clone(), torch.zeros_like(rows), mixing_matrix(peers).float()
    for number in range(1, setup.rounds + 1):
        lr = setup.optimizer["lr"] * (1 + cos(pi * (number - 1) / setup.rounds)) / 2
        optimizer.param_groups[0]["lr"] = lr
        for peer, row in enumerate(rows):
            train(model.load(row), run.batches(peer), optimizer)
            model.row(out=row)
        rows.sub_(drift, alpha=lr)
        public += quantise(rows - public)
        move = (mixing @ public).sub_(public)
        rows += move
        drift.mul_(DRIFT_DECAY).sub_(move, alpha=1 / lr)
        run.finish_round(number, (model.load(row).eval() for row in rows), [rows], [public, drift])
    return run.test_accuracy


@torch.no_grad()
def mezo(setup: Setup, data: Data) -> float:
    """MeZO with one normal direction for each client, and slopes in full precision."""
    run, model, generator = Run(setup, data), setup.network().eval(), torch.Generator()
    weights = list(model.parameters())

    def move(seed: int, distance: float) -> None:
        generator.manual_seed(seed)
        for weight in weights:
            weight.add_(torch.randn(weight.shape, generator=generator), alpha=distance)

    for number in range(1, setup.rounds + 1):
        slopes = {}
        for x, y in map(next, run.streams):
            seed = int(torch.randint(1 << 31, ()))
            move(seed, SPSA_EPS)
            above = cross_entropy(model(x), y).item()
            move(seed, -2 * SPSA_EPS)
            below = cross_entropy(model(x), y).item()
            move(seed, SPSA_EPS)
            slopes[seed] = (above - below) / (2 * SPSA_EPS)
        for seed, slope in slopes.items():
            move(seed, -setup.optimizer["lr"] * slope / len(slopes))
        run.finish_round(number, [model], weights)
    return run.test_accuracy


def federated_gan(setup: Setup, data: Data) -> float:
    """FedAvg of a GAN. Its only metric is the accuracy of the nearest sample of the generator's moving average."""
    run, model = Run(setup, data), FlatModule(setup.network())
    generator, discriminator = model.module.children()
    state, average = model.row(), parameters_to_vector(generator.parameters()).detach()
    labels = torch.arange(sum(len(loader.dataset) for loader in run.loaders)) % CLASSES
    for number in range(1, setup.rounds + 1):
        rows = []
        for client in range(len(data.clients)):
            model.load(state)
            _train_gan(setup, generator, discriminator, run.batches(client))
            rows.append(model.row())
        state = aggregate(torch.stack(rows))
        average = state[: len(average)].lerp(average, min(AVERAGE_DECAY, number / (9 + number)))
        with torch.no_grad():
            samples = FlatModule(generator).load(average)(torch.randn(len(labels), LATENT), labels)
        run.finish_round(number, [_nearest_neighbour(samples, labels)], [state, average])
    return run.test_accuracy


def _train_gan(setup: Setup, generator: nn.Module, discriminator: nn.Module, batches: Iterable[Batch]) -> None:
    generator_optimizer, discriminator_optimizer = setup.optimizer_of(generator), setup.optimizer_of(discriminator)
    for x, y in batches:
        fake = generator(torch.randn(len(y), LATENT), y)
        discriminator_optimizer.zero_grad()
        (softplus(-discriminator(x, y)) + softplus(discriminator(fake.detach(), y))).mean().backward()
        discriminator_optimizer.step()
        generator_optimizer.zero_grad()
        softplus(-discriminator(fake, y)).mean().backward()
        generator_optimizer.step()


def _nearest_neighbour(samples: Tensor, labels: Tensor) -> Callable[[Tensor], Tensor]:
    return lambda x: one_hot(labels[torch.cdist(x.flatten(1), samples.flatten(1)).argmin(1)], CLASSES).float()
