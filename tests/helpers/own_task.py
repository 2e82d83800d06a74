"""A user's task that fedgen cannot interpret: records with sequences of any length, and a loss of the whole batch."""

import random

import numpy as np
import torch
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits
from torch.nn.utils.rnn import pack_sequence


def records(first, count):
    def record(seed):
        generator = torch.Generator().manual_seed(seed)
        series = torch.randn(2 + seed % 5, 2, generator=generator)
        return {"name": f"case {seed}", "series": series, "ill": bool(series[-1, 0] > 0)}

    return [record(first + number) for number in range(count)]


def sites():
    return {
        "train": {"north": records(0, 14), "south": records(100, 9), "west": records(200, 20)},
        "validation": records(300, 11),
        "test": {"west": records(400, 13), "north": records(500, 10)},
    }


def label(record):
    return record["ill"]


def collate(samples):
    series = pack_sequence([each["series"] for each in samples], enforce_sorted=False)
    return {"series": series, "ill": torch.tensor([float(each["ill"]) for each in samples])}


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.gru, self.head = nn.GRU(2, 4), nn.Linear(4, 1)

    def forward(self, series):
        hidden = self.gru(series)[1][0]
        return self.head(hidden)[:, 0], hidden


def compute_loss(model, batch):
    logits, hidden = model(batch["series"])
    spread = (hidden - hidden.mean(0)).square().mean()
    loss = binary_cross_entropy_with_logits(logits, batch["ill"]) - 0.1 * spread
    return {"loss": loss, "spread": spread, "outputs": logits, "targets": batch["ill"]}


class Noisy(torch.utils.data.Dataset):
    """Its transform draws from a generator of its own and from NumPy's."""

    def __init__(self, first, count):
        self.records, self.generator = records(first, count), np.random.default_rng()

    def __len__(self):
        return len(self.records)

    def __getitem__(self, number):
        record = self.records[number]
        return {**record, "series": record["series"] * self.generator.uniform(0.5, 1) + 0.1 * np.random.rand()}


def noisy_sites():
    return {"train": [Noisy(100 * client, 10 + client) for client in range(12)], "test": Noisy(5000, 30)}


def noisy_loss(model, batch):
    result = compute_loss(model, batch)
    return {**result, "loss": result["loss"] * (np.random.rand() + random.random() + torch.rand(()))}
