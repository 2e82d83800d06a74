"""The rounds of the workloads as a user of PyTorch would write them, with torch's defaults.

Each loop yields after a round. Images lie on the device, no loss is read that the method does not need, and nothing is
checked.
"""

import random
from collections.abc import Callable, Iterator
from functools import partial
from math import ceil
from statistics import NormalDist
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector
from torch.nn.utils.rnn import pad_sequence

from benchmarks.gpu.workloads import ATTACKERS, Workload
from fedgen.federation import Federation

Rounds = Iterator[None]


class Clients:
    """The clients' samples, and the one model on which they train in turn."""

    def __init__(self, work: Workload, device: str, model: nn.Module | None = None) -> None:
        self.work, self.device = work, device
        self.samples: list[Any] = [
            each if isinstance(each, list) else [part.to(device) for part in each.tensors]
            for each in work.draw_clients()
        ]
        self.model = (model or work.build()).to(device).train()
        self.trained = [each for each in self.model.parameters() if each.requires_grad]
        statistics = [each for name, each in self.model.named_buffers() if "running_" in name]
        self.sent = [each.data for each in self.trained] + statistics

    def batches(self, samples: Any) -> Iterator[Any]:
        """Shuffle one client's samples. Texts are padded to the longest of their batch."""
        if self.work.kind in ("images", "tokens"):
            for rows in torch.randperm(len(samples[1]), device=self.device).split(self.work.batch_size):
                yield samples[0][rows], samples[1][rows]
            return
        shuffled = random.sample(samples, len(samples))
        for first in range(0, len(shuffled), self.work.batch_size):
            records = shuffled[first : first + self.work.batch_size]
            ids = pad_sequence([torch.tensor(record["input_ids"]) for record in records], True, 1)
            is_chat = self.work.kind == "chats"
            labels = ids.masked_fill(ids == 1, -100) if is_chat else torch.tensor([each["labels"] for each in records])
            batch = {"input_ids": ids, "attention_mask": (ids != 1).long(), "labels": labels}
            yield {name: tensor.to(self.device, non_blocking=True) for name, tensor in batch.items()}

    def loss(self, batch: Any) -> Tensor:
        return self.model(**batch).loss if isinstance(batch, dict) else cross_entropy(self.model(batch[0]), batch[1])

    def optimizer(self, parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        options = dict(self.work.optimizer)
        return {"sgd": torch.optim.SGD, "adam": torch.optim.Adam}[options.pop("name")](parameters, **options)

    def train(self, samples: Any) -> None:
        optimizer = self.optimizer(self.trained)
        for batch in self.batches(samples):
            optimizer.zero_grad()
            self.loss(batch).backward()
            optimizer.step()

    def train_from(self, row: Tensor, samples: Any) -> Tensor:
        """Return the flat weights [d] after training from row[d]."""
        parts = row.split([each.numel() for each in self.sent])
        torch._foreach_copy_(self.sent, [part.view_as(each) for part, each in zip(parts, self.sent, strict=True)])
        self.train(samples)
        return parameters_to_vector(self.sent)


def averaging(clients: Clients, train: Callable[[Any], None]) -> Rounds:
    start = [each.clone() for each in clients.sent]
    while True:
        total = [torch.zeros_like(each) for each in start]
        for samples in random.sample(clients.samples, clients.work.cohort):
            torch._foreach_copy_(clients.sent, start)
            train(samples)
            torch._foreach_add_(total, clients.sent, alpha=1 / clients.work.cohort)
        start = total
        yield


def fedavg(work: Workload, device: str) -> Rounds:
    clients = Clients(work, device)
    return averaging(clients, clients.train)


def flag(work: Workload, device: str) -> Rounds:
    """ALIE against the Flag aggregator on normalised updates, with five reweightings of their Gram matrix."""
    clients, n = Clients(work, device), work.cohort
    row, rank = parameters_to_vector(clients.sent), ceil((n + 1) / 2)
    deviations = NormalDist().inv_cdf((n - (n // 2 + 1 - ATTACKERS)) / n)
    while True:
        updates = torch.stack([clients.train_from(row, samples) for samples in clients.samples]) - row
        deviation, mean = torch.std_mean(updates[ATTACKERS:], 0)
        updates[:ATTACKERS] = mean - deviations * deviation
        gram = (updates @ updates.T).double().cpu()
        norms = gram.diagonal().sqrt()
        gram, roots = gram / norms / norms[:, None], torch.ones(n, dtype=torch.float64)
        for _ in range(5):
            values, vectors = torch.linalg.eigh(roots[:, None] * gram * roots)
            basis = roots[:, None] * vectors[:, -rank:] / values[-rank:].clamp_min(1e-12).sqrt()
            explained = (gram @ basis).square().sum(1)
            roots = (1 - explained).clamp_min(1e-7) ** -0.25
        coefficients = basis @ basis.T @ gram.sum(1) / n * norms.median() / norms
        row = row + coefficients.to(updates) @ updates
        yield


def gossip(work: Workload, device: str) -> Rounds:
    """Each peer trains, merges its four neighbours, and restores the variance of each weight tensor."""
    clients, n = Clients(work, device), work.clients
    rows = parameters_to_vector(clients.sent).repeat(n, 1)
    neighbours = sum(torch.eye(n, device=device).roll(shift, 1) for shift in (-2, -1, 1, 2)) / 4
    sizes = [each.numel() for each in clients.sent]
    while True:
        trained = torch.stack([clients.train_from(*pair) for pair in zip(rows, clients.samples, strict=True)])
        rows = (trained + neighbours @ trained) / 2
        for tensor, before, merged in zip(clients.sent, trained.split(sizes, 1), rows.split(sizes, 1), strict=True):
            if tensor.dim() > 1:
                variance, mean = torch.var_mean(merged, 1, keepdim=True)
                merged.sub_(mean).mul_((neighbours @ before.var(1, keepdim=True) / variance).sqrt()).add_(mean)
        yield


def fedsyn(work: Workload, device: str) -> Rounds:
    """The networks and losses are those of fedgen's GAN, which is a module of torch, with a moving average."""
    gan = Federation(work.experiment("cpu", 1, engine="sequential")).learner.model.fresh()
    clients = Clients(work, device, gan)
    turns = {
        turn: [each for name, each in gan.named_parameters() if name.startswith(own)] for turn, own in gan.turns.items()
    }
    average = [each.detach().clone() for each in turns["generator"]]

    def train(samples: Any) -> None:
        optimizers = {turn: clients.optimizer(parameters) for turn, parameters in turns.items()}
        for x, y in clients.batches(samples):
            for turn, optimizer in optimizers.items():
                normals = torch.randn(len(y), gan.normals, device=device)
                drawn = torch.cat([normals, torch.rand(len(y), gan.uniforms, device=device)], 1)
                optimizer.zero_grad()
                gan(x, y, drawn, turn).mean().backward(inputs=turns[turn])
                optimizer.step()

    for _ in averaging(clients, train):
        torch._foreach_lerp_(average, [each.data for each in turns["generator"]], 0.1)
        yield


def spsa(work: Workload, device: str) -> Rounds:
    """MeZO: the weights are perturbed in place, with normal numbers that a seed repeats."""
    clients, eps = Clients(work, device), 1e-3
    clients.model.eval().requires_grad_(False)

    def perturb(seed: int, scale: float) -> None:
        torch.manual_seed(seed)
        for parameter in clients.model.parameters():
            parameter.add_(torch.randn_like(parameter), alpha=scale)

    while True:
        derivatives = {}
        for samples in clients.samples:
            loss, seed = partial(clients.loss, next(clients.batches(samples))), random.randrange(2**31)
            perturb(seed, eps)
            high = loss()
            perturb(seed, -2 * eps)
            low = loss()
            perturb(seed, eps)
            derivatives[seed] = float(high - low) / (2 * eps)
        for seed, derivative in derivatives.items():
            perturb(seed, -work.optimizer["lr"] * derivative / len(derivatives))
        yield


LOOPS = {"fedavg": fedavg, "flag": flag, "gossip": gossip, "fedsyn": fedsyn, "spsa": spsa}
