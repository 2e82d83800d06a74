"""The data sets, networks and functions that a user brings to the whole runs, written without fedgen.

Every network is built from the same seed, so that fedgen and the plain loops start from the same weights.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn.functional import adaptive_avg_pool2d, cross_entropy, max_pool2d, one_hot, relu
from torch.utils.data import Dataset, TensorDataset

Batch = Sequence[Tensor]
Loss = Callable[[Tensor, Tensor], Tensor]

CLASSES, LATENT = 10, 32


class Data(NamedTuple):
    clients: Sequence[Dataset[Any]]
    validation: Dataset[Any]
    test: Dataset[Any]

    @classmethod
    def of(cls, dataset_at: Callable[[slice], Dataset[Any]], clients: int, each: int, test: int) -> Data:
        """Give each client consecutive samples, less a tenth for validation. The test samples follow them."""
        training = clients * (each - each // 10)
        bounds = [*range(0, training + 1, training // clients), clients * each, clients * each + test]
        *shards, validation, held_out = [dataset_at(slice(start, stop)) for start, stop in pairwise(bounds)]
        return cls(shards, validation, held_out)


class Pictures(Dataset[tuple[Tensor, int]]):
    """Images uint8[s, 28, 28] that are converted when they are read, and with `shift` moved at random."""

    def __init__(self, x: NDArray[np.uint8], y: NDArray[np.int64], shift: bool = False) -> None:
        self.x, self.y, self.shift = x.copy(), y.copy(), shift

    def __len__(self) -> int:
        return len(self.y)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        image = torch.from_numpy(self.x[index]).float().div(255)[None]
        if self.shift:
            image = image.roll(int(torch.randint(-2, 3, ())), 2)
        return image, int(self.y[index])


@cache
def _read_mnist() -> tuple[NDArray[np.uint8], NDArray[np.int64]]:
    with np.load(Path(os.environ["FEDGEN_DATA_DIR"], "mnist", "mnist.npz")) as file:
        order = np.random.default_rng(0).permutation(10_000)
        return file["x_test"].reshape(-1, 28, 28)[order], file["y_test"].astype(np.int64)[order]


def mnist_on_demand(clients: int, each: int, test: int, shift: bool = False) -> Data:
    x, y = _read_mnist()
    training = clients * (each - each // 10)
    return Data.of(lambda part: Pictures(x[part], y[part], shift and part.start < training), clients, each, test)


def mnist_in_memory(clients: int, each: int, test: int, shape: tuple[int, int, int] = (1, 28, 28)) -> Data:
    x, y = (torch.from_numpy(array) for array in _read_mnist())
    images = adaptive_avg_pool2d(x[: clients * each + test, None] / 255, shape[1:]).expand(-1, *shape)
    return _split(images.contiguous(), y, clients, each, test)


def digits() -> Data:
    x, y = (torch.from_numpy(array) for array in load_digits(return_X_y=True))
    order = torch.randperm(len(y), generator=torch.Generator().manual_seed(0))
    return _split(x[order].float() / 16, y[order], clients=10, each=150, test=297)


def _split(x: Tensor, y: Tensor, clients: int, each: int, test: int) -> Data:
    return Data.of(lambda part: TensorDataset(x[part].clone(), y[part].clone()), clients, each, test)


@contextmanager
def fixed_seed() -> Iterator[None]:
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        yield


def digits_mlp() -> nn.Module:
    with fixed_seed():
        return nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, CLASSES))


class Mlp(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        with fixed_seed():
            self.hidden, self.head = nn.Linear(784, 64), nn.Linear(64, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(relu(self.hidden(x.flatten(1))))


class Cnn(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        with fixed_seed():
            self.first, self.second = nn.Conv2d(1, 6, 5), nn.Conv2d(6, 16, 5)
            self.hidden, self.head = nn.Linear(256, 84), nn.Linear(84, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        x = max_pool2d(relu(self.first(x)), 2)
        x = max_pool2d(relu(self.second(x)), 2)
        return self.head(relu(self.hidden(x.flatten(1))))


def convolution(inner: int, outer: int, size: int, stride: int) -> nn.Sequential:
    return nn.Sequential(nn.Conv2d(inner, outer, size, stride, size // 2, bias=False), nn.BatchNorm2d(outer))


class Residual(nn.Module):
    def __init__(self, inner: int, outer: int) -> None:
        super().__init__()
        first, second = convolution(inner, outer, 3, outer // inner), convolution(outer, outer, 3, 1)
        self.body = nn.Sequential(*first, nn.ReLU(), *second)
        self.skip = nn.Identity() if inner == outer else convolution(inner, outer, 1, 2)

    def forward(self, x: Tensor) -> Tensor:
        return relu(self.body(x) + self.skip(x))


class ResNet18(nn.Sequential):
    def __init__(self) -> None:
        widths = (64, 64, 64, 128, 128, 256, 256, 512, 512)
        with fixed_seed():
            stem = convolution(3, widths[0], 3, 2)
            blocks = [Residual(inner, outer) for inner, outer in pairwise(widths)]
            head = nn.Linear(widths[-1], CLASSES)
        super().__init__(*stem, nn.ReLU(), *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), head)


class Transformer(nn.Module):
    """Reads the rows of an image of 14 x 14 pixels as tokens."""

    def __init__(self) -> None:
        super().__init__()
        with fixed_seed():
            self.embed, self.head = nn.Linear(14, 64), nn.Linear(64, CLASSES)
            self.layers = nn.Sequential(*[nn.TransformerEncoderLayer(64, 4, 256, batch_first=True) for _ in range(2)])

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.layers(self.embed(x[:, 0])).mean(1))


class Generator(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        with fixed_seed():
            self.layers = nn.Sequential(nn.Linear(LATENT + CLASSES, 128), nn.ReLU(), nn.Linear(128, 784), nn.Sigmoid())

    def forward(self, z: Tensor, y: Tensor) -> Tensor:
        return self.layers(torch.cat([z, one_hot(y, CLASSES)], 1)).unflatten(1, (1, 28, 28))


class Discriminator(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        with fixed_seed():
            self.layers = nn.Sequential(nn.Linear(784 + CLASSES, 128), nn.LeakyReLU(0.2), nn.Linear(128, 1))

    def forward(self, x: Tensor, y: Tensor) -> Tensor:
        return self.layers(torch.cat([x.flatten(1), one_hot(y, CLASSES)], 1))


def gan() -> nn.ModuleList:
    return nn.ModuleList([Generator(), Discriminator()])


def train(
    model: nn.Module, batches: Iterable[Batch], optimizer: torch.optim.Optimizer, loss_of: Loss = cross_entropy
) -> Tensor:
    model.train()
    for x, y in batches:
        loss = loss_of(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    return loss


def fit(model: nn.Module, loader: Iterable[Batch], context: Any) -> Tensor:
    return train(model, loader, context.optimizer(model))


def compute_loss(model: nn.Module, batch: Batch) -> dict[str, Tensor]:
    outputs = model(batch[0])
    return {"loss": cross_entropy(outputs, batch[1]), "outputs": outputs, "targets": batch[1]}


def evaluate(model: Callable[[Tensor], Tensor], loader: Iterable[Batch], context: object = None) -> dict[str, float]:
    with torch.no_grad():
        outputs, y = map(torch.cat, zip(*[(model(x), y) for x, y in loader], strict=True))
    return {"accuracy": (outputs.argmax(1) == y).float().mean().item(), "loss": cross_entropy(outputs, y).item()}
