"""The data sets, models and losses of the runs in COMMIT/custom. They record this file's hash, so do not change it."""

import torch
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits
from torch.utils.data import TensorDataset


def _inputs(count, start):
    """Points [count, 3] that need no random generator; each `start` gives other ones."""
    steps = torch.arange(start, start + count)[:, None] * torch.tensor([37, 59, 83])
    return (steps % torch.tensor([101, 103, 107]) - 50) / 32


def _classes(count, start):
    x = _inputs(count, start)
    return TensorDataset(x, (x[:, 0] + x[:, 1] > 0).long())


def regions():
    return {"north": _classes(60, 0), "south": _classes(25, 100)}


def three_splits():
    return {"train": _classes(60, 0), "validation": _classes(15, 200), "test": _classes(25, 100)}


def pair():
    return _classes(60, 0), _classes(25, 100)


def indicator_rows():
    return tuple(TensorDataset(x, (x[:, :2] > 0).float()) for x in (_inputs(60, 0), _inputs(25, 100)))


def two_outputs():
    return nn.Sequential(nn.Linear(3, 2))


def probabilities():
    return nn.Sequential(nn.Linear(3, 2), nn.Softmax(1))


def one_output():
    return nn.Sequential(nn.Linear(3, 1))


def binary_loss(outputs, targets):
    return binary_cross_entropy_with_logits(outputs[:, 0], targets.float(), reduction="none")
