"""Classifiers that evaluate synthetic samples by training on them, and their scores.

They compute on the device of the samples, and start from the same weights and batches on every device.
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import adaptive_avg_pool2d, cross_entropy, max_pool2d, one_hot

from fedgen.judging.cache import ResultCache
from fedgen.machine.device import HOST, on_host, to_device_of
from fedgen.machine.products import linear
from fedgen.machine.random_generator import isolated_rng, seed_rng
from fedgen.models.builtin.logistic_mlp_cnn import Cnn, Mlp
from fedgen.parameters import Array
from fedgen.training.optimizers import Adam

FITS = ResultCache(16)
"""The last trained classifiers, as the test set, the validation set and the report are scored with the same one."""


@dataclass(frozen=True, eq=False)
class Scores:
    """The test accuracy, overall and per class as float64[classes]; NaN for a class without test samples.

    >>> scores = Scores.of(torch.tensor([0, 0, 1, 1]), torch.tensor([0, 0, 0, 1]), classes=3)
    >>> scores.accuracy, scores.per_class[1].item(), round(scores.worst_class, 3)
    (0.75, 1.0, 0.667)
    """

    accuracy: float
    per_class: Tensor

    @classmethod
    def of(cls, predicted: Tensor, y: Tensor, classes: int) -> Scores:
        """Score predicted[s] against y[s]; all NaN without samples. The scores are on the host."""
        predicted, y = on_host(predicted), on_host(y)
        right = predicted == y
        hits, counts = (torch.bincount(each, minlength=classes).double() for each in (y[right], y))
        return cls(float(right.double().mean()), hits / counts)

    @property
    def worst_class(self) -> float:
        """The least accuracy of a class that the test set has; NaN if it has none."""
        accuracies = self.per_class[~self.per_class.isnan()]
        return float(accuracies.min()) if len(accuracies) else torch.nan


class Classifier(ABC):
    """Trains on one set of samples and predicts the labels of another; the same inputs give the same labels."""

    def accuracy(
        self, train_x: Tensor, train_y: Tensor, test_x: Tensor, test_y: Tensor, classes: int, seed: int = 0
    ) -> Scores:
        """Train on train_x float32[s, ...] and train_y int64[s], and score the test set; NaN if s is 0."""
        if not len(train_x):
            return Scores(torch.nan, torch.full((classes,), torch.nan, dtype=torch.float64))
        return Scores.of(self.predict(train_x, train_y, test_x, classes, seed), test_y, classes)

    @abstractmethod
    def predict(self, train_x: Tensor, train_y: Tensor, test_x: Tensor, classes: int, seed: int) -> Tensor:
        """Train on at least one sample, and predict the labels int64[t] of test_x[t, ...]."""


@dataclass(frozen=True, eq=False)
class UniformScaling:
    """(x - mean) / size, with one size for all features, so that a nearly constant one is not magnified."""

    mean: Tensor
    size: float

    @classmethod
    def of(cls, x: Tensor) -> UniformScaling:
        """Measure x[s, ...], s >= 1. The size is the root mean square deviation, or 1 if nothing varies."""
        mean = x.mean(0, dtype=torch.float64).float()
        size = float(torch.linalg.vector_norm(x - mean, dtype=torch.float64)) / max(1, x.numel()) ** 0.5
        return cls(mean, size or 1.0)

    def __call__(self, x: Tensor) -> Tensor:
        scaled: Tensor = (x - self.mean) / self.size
        return scaled


@dataclass(frozen=True, kw_only=True)
class LogisticRegression(Classifier):
    """Softmax regression over the classes of the training samples; convex, so independent of the seed.

    L-BFGS minimises mean_i -log softmax(W z_i + b)[y_i] + penalty / 2 |W|^2 from 0, for the flat scaled samples z,
    until the relative improvement is below `tolerance`.
    """

    penalty: float = 1e-2
    iterations: int = 100
    tolerance: float = 1e-6

    def predict(self, train_x: Tensor, train_y: Tensor, test_x: Tensor, classes: int, seed: int) -> Tensor:
        train = train_x.flatten(1)
        scaling = UniformScaling.of(train)
        seen, y = train_y.unique(return_inverse=True)
        weight, bias = FITS.get(self, (train, y), lambda: self.fitted(scaling(train), y, len(seen)))
        predicted: Tensor = seen[torch.addmm(bias, scaling(test_x.flatten(1)), weight.mT).argmax(1)]
        return predicted

    def fitted(self, z: Tensor, y: Tensor, classes: int) -> tuple[Tensor, Tensor]:
        """Fit weight[classes, d] and bias[classes] to z[s, d] and y[s], in which every class occurs."""
        from scipy.optimize import minimize  # its import takes as long as that of many parts

        objective = _Objective(z, y, classes, self.penalty)
        start = np.zeros(classes * (z.shape[1] + 1))
        options = {"maxiter": self.iterations, "gtol": 1e-6, "ftol": self.tolerance}
        solution = minimize(objective, start, jac=True, method="L-BFGS-B", options=options)
        return objective.parts(solution.x)


@dataclass(frozen=True, eq=False)
class _Objective:
    """The loss and its gradient at a flat vector of weight and bias."""

    z: Tensor
    y: Tensor
    classes: int
    penalty: float

    def parts(self, flat: Array) -> tuple[Tensor, Tensor]:
        whole = to_device_of(flat, self.z).to(self.z.dtype).view(self.classes, -1)
        return whole[:, :-1], whole[:, -1]

    def __call__(self, flat: Array) -> tuple[float, Array]:
        weight, bias = self.parts(flat)
        log = torch.addmm(bias, self.z, weight.mT).log_softmax(1)
        loss = -log.gather(1, self.y[:, None]).mean(dtype=torch.float64)
        errors = log.exp_()
        errors[torch.arange(len(errors), device=errors.device), self.y] -= 1
        errors /= len(errors)
        gradients = torch.cat([torch.addmm(weight, errors.mT, self.z, beta=self.penalty), errors.sum(0)[:, None]], 1)
        value = loss + self.penalty / 2 * weight.double().square().sum()
        return float(value), on_host(gradients).double().numpy().ravel()


CELLS = 1 << 22
"""The maximum number of distances in memory at a time."""

SPARE = 8
"""The extra candidates that are compared exactly, so that rounding of the fast distances seldom decides."""


def blocks(x: Tensor, width: int) -> tuple[Tensor, ...]:
    """Split x[s, ...] so that each block times `width` has about `CELLS` values at most."""
    cut: tuple[Tensor, ...] = x.split(max(1, CELLS // max(1, width)))
    return cut


def nearest(x: Tensor, among: Tensor, k: int) -> Tensor:
    """Return int64[s, k], the k <= n rows of among[n, d] nearest to each of x[s, d], by distance and then index."""
    centre = among.mean(0)  # differences from it are small where the samples are far from 0
    rows = among - centre
    sizes = rows.square().sum(1)
    neighbours = []
    for block in blocks(x, len(among)):
        order_of = linear(-2 * (block - centre), rows, sizes)  # |x - row|^2 less |x|^2
        candidates = order_of.topk(min(k + SPARE, len(among)), largest=False).indices.sort(1).values
        size = max(1, min(64, CELLS // 8 // (candidates.shape[1] * x.shape[1])))  # so that it stays in the cache
        for some, close in zip(block.split(size), candidates.split(size), strict=True):
            distances = among[close].double().sub_(some.double()[:, None]).square_().sum(-1)
            neighbours.append(close.gather(1, distances.sort(dim=1, stable=True).indices[:, :k]))
    return torch.cat(neighbours)


@dataclass(frozen=True, kw_only=True)
class KnnClassifier(Classifier):
    """The Euclidean k-NN classifier, like scikit-learn's. A tied vote goes to the lowest class."""

    k: int = 3

    def predict(self, train_x: Tensor, train_y: Tensor, test_x: Tensor, classes: int, seed: int) -> Tensor:
        if not len(test_x):
            return train_y[:0]
        near = nearest(test_x.flatten(1), train_x.flatten(1), min(self.k, len(train_x)))
        return one_hot(train_y[near], classes).sum(1).argmax(1)


SMALLEST = 8
"""The minimum image side for a convolutional classifier."""

LARGEST_SIDE = 32
"""The height and width to which images shrink for a convolutional classifier, whose cost grows with their pixels."""


def shrink(x: Tensor, largest_side: int) -> Tensor:
    """Average images x[s, c, h, w] down to at most this height and width, unless it is 0. Other samples stay."""
    if x.dim() != 4 or not 0 < largest_side < max(x.shape[2:]):
        return x
    return adaptive_avg_pool2d(x, (min(x.shape[2], largest_side), min(x.shape[3], largest_side)))


@dataclass(frozen=True, eq=False)
class Fitted:
    """A trained network with the scaling and the size of its inputs."""

    scaling: UniformScaling
    module: nn.Sequential
    largest_side: int = 0

    def outputs(self, x: Tensor) -> Tensor:
        """Return the logits float32[s, classes] of x[s, ...]."""
        return self.features_and_outputs(x)[1]

    def features(self, x: Tensor) -> Tensor:
        """Return the inputs float64[s, hidden] of the last layer."""
        return self.features_and_outputs(x)[0]

    def features_and_outputs(self, x: Tensor) -> tuple[Tensor, Tensor]:
        body, head = self.module[:-1], self.module[-1]
        with torch.no_grad():
            blocks = (self.scaling(shrink(block, self.largest_side)) for block in x.split(1000))
            features = [body(to_channels_last(block)) for block in blocks]
            return torch.cat(features).double(), torch.cat([head(block) for block in features])


class MaxPooling(nn.Module):
    """2 x 2 max pooling with torch's results and gradients, but faster on a CPU if the maps are not channels-last.

    The convolutions of images with one channel give such maps, and would round differently in the other format.
    """

    def forward(self, x: Tensor) -> Tensor:
        if x.device != HOST or not x.is_contiguous():
            return max_pool2d(x, 2)
        if not x.requires_grad:  # no indices are needed
            rows = torch.maximum(x[:, :, :-1:2], x[:, :, 1::2])
            return torch.maximum(rows[..., :-1:2], rows[..., 1::2])
        _, indices = max_pool2d(to_channels_last(x.detach()), 2, return_indices=True)
        return x.flatten(2).gather(2, indices.contiguous().flatten(2)).view(indices.shape)


@dataclass(frozen=True, kw_only=True)
class NetworkClassifier(Classifier):
    """A CNN for images of at least 8 x 8, otherwise an MLP, trained by `steps` Adam steps with a linear decay."""

    steps: int = 1000
    batch_size: int = 64
    hidden: int = 64
    lr: float = 1e-3
    largest_side: int = LARGEST_SIDE

    def predict(self, train_x: Tensor, train_y: Tensor, test_x: Tensor, classes: int, seed: int) -> Tensor:
        train = partial(self.fitted, train_x, train_y, classes, seed)
        return FITS.get((self, classes, seed), (train_x, train_y), train).outputs(test_x).argmax(1)

    def fitted(self, x: Tensor, y: Tensor, classes: int, seed: int) -> Fitted:
        """Train on x[s, ...] and y[s], s >= 1, from an initialisation that the seed determines."""
        x = shrink(x, self.largest_side)
        scaling = UniformScaling.of(x)
        shape = tuple(x.shape[1:])
        side = min(shape[1:]) if len(shape) == 3 else 0
        if side < SMALLEST:
            network: Cnn | Mlp = Mlp(hidden=(2 * self.hidden, self.hidden))
        else:
            depth = max(2, (side // SMALLEST).bit_length())
            channels = tuple(min(16 << layer, 128) for layer in range(depth))
            network = Cnn(channels=channels, hidden=self.hidden, padding=1)
        with isolated_rng():
            seed_rng(seed)
            module = network.module(shape, classes)
        assert isinstance(module, nn.Sequential)
        module = nn.Sequential(*(MaxPooling() if type(each) is nn.MaxPool2d else each for each in module))
        module.to(x.device)
        if classes > 1:  # else every gradient is zero
            self._train(module, to_channels_last(scaling(x)), y, seed)
        return Fitted(scaling, module, self.largest_side)

    def _train(self, module: nn.Sequential, x: Tensor, y: Tensor, seed: int) -> None:
        parameters = list(module.parameters())
        row = torch.cat([tensor.detach().flatten() for tensor in parameters])[None]
        views = row[0].split([tensor.numel() for tensor in parameters])
        for parameter, view in zip(parameters, views, strict=True):
            parameter.data = view.view_as(parameter)
        adam = Adam(lr=self.lr)
        state = adam.state(row)
        for step, batch in enumerate(to_device_of(self._batches(len(x), seed), x)):
            with torch.enable_grad():
                gradients = torch.autograd.grad(cross_entropy(module(x[batch]), y[batch]), parameters)
            whole = torch.cat([tensor.flatten() for tensor in gradients])[None]
            adam.scaled(1 - step / self.steps).step(row, whole, state)

    def _batches(self, samples: int, seed: int) -> Tensor:
        """Draw the sample indices int64[steps, batch], reshuffled in every epoch."""
        size = min(self.batch_size, samples)
        generator = torch.Generator().manual_seed(seed)
        epochs = -(-self.steps * size // samples)
        order = torch.cat([torch.randperm(samples, generator=generator) for _ in range(epochs)])
        return order[: self.steps * size].view(self.steps, size)


def to_channels_last(x: Tensor) -> Tensor:
    return x.contiguous(memory_format=torch.channels_last) if x.dim() == 4 else x
