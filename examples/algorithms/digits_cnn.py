"""The data and the model of the algorithms in this folder."""

from functools import cache

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset

CLASSES, WIDTH = 10, 32


@cache
def parts():
    """Return the images and labels of the clients (1,100), of the test set (400) and of a public set (297)."""
    digits = load_digits()
    x, y = torch.tensor(digits.images, dtype=torch.float32)[:, None] / 8 - 1, torch.tensor(digits.target)
    order = torch.randperm(len(y), generator=torch.Generator().manual_seed(0))
    return [(x[part], y[part]) for part in order.split([1100, 400, 297])]


def data():
    train, test, _ = parts()
    return {"train": TensorDataset(*train), "test": TensorDataset(*test)}


def public_images():
    return parts()[2][0]


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        convolution = nn.Conv2d(1, 16, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)
        self.body = nn.Sequential(*convolution, nn.Flatten(), nn.Linear(16 * 4 * 4, WIDTH), nn.ReLU())
        self.head = nn.Linear(WIDTH, CLASSES)

    def forward(self, x):
        return self.head(self.body(x))
