"""Losses of the stacked engine: per-sample values and their gradient, for a whole block."""

from collections.abc import Callable
from functools import partial

import numpy as np

from fedgen.evaluation import losses
from fedgen.evaluation.losses import WeighedCrossEntropy
from fedgen.models.base.flat_model import PerSample
from fedgen.parameters import Array

Objective = Callable[[Array, Array], tuple[Array, Array]]
"""(outputs[n, b, ...], targets[n, b, ...]) -> (losses[n, b], d losses / d outputs [n, b, ...])."""


def cross_entropy(outputs: Array, targets: Array) -> tuple[Array, Array]:
    """Return log sum exp(o) - o_target, and its gradient softmax(o) - onehot."""
    shifted = outputs - outputs.max(-1, keepdims=True)
    exponentials = np.exp(shifted)
    sums = exponentials.sum(-1, keepdims=True)
    n, b = targets.shape
    place = np.arange(n)[:, None], np.arange(b)[None, :], targets
    values = np.log(sums[..., 0]) - shifted[place]
    gradient = np.divide(exponentials, sums, out=exponentials)
    gradient[place] -= 1
    return values, gradient


def weighted_entropy(weights: Array, smoothing: float, outputs: Array, targets: Array) -> tuple[Array, Array]:
    """Return sum_c a_c (-log p_c), and its gradient p sum_c a_c - a, with the weights a of `WeighedCrossEntropy`."""
    shifted = outputs - outputs.max(-1, keepdims=True)
    exponentials = np.exp(shifted)
    sums = exponentials.sum(-1, keepdims=True)
    onehot = targets[..., None] == np.arange(outputs.shape[-1])
    if 1 < len(weights) < outputs.shape[-1]:  # the trial allows that only with `WeighedCrossEntropy.pads_weights`
        weights = np.pad(weights, (0, outputs.shape[-1] - len(weights)))
    shares = weights * ((1 - smoothing) * onehot + smoothing / outputs.shape[-1]).astype(outputs.dtype)
    values = (shares * (np.log(sums) - shifted)).sum(-1)
    return values, exponentials / sums * shares.sum(-1, keepdims=True) - shares


def mean_squared_error(outputs: Array, targets: Array) -> tuple[Array, Array]:
    difference = outputs - targets.reshape(outputs.shape).astype(np.float32)
    return _mean(difference * difference), 2 * difference / _size(difference)


def absolute_error(outputs: Array, targets: Array) -> tuple[Array, Array]:
    difference = outputs - targets.reshape(outputs.shape).astype(np.float32)
    return _mean(np.abs(difference)), np.sign(difference) / _size(difference)


def huber(outputs: Array, targets: Array) -> tuple[Array, Array]:
    """Return the mean of r^2 / 2 for r <= 1, else r - 1/2, and its gradient clip(o - y)."""
    difference = outputs - targets.reshape(outputs.shape).astype(np.float32)
    clipped = np.clip(difference, -1, 1)
    return _mean(clipped * (difference - clipped / 2)), clipped / _size(difference)


def binary_cross_entropy(outputs: Array, targets: Array) -> tuple[Array, Array]:
    """Return the mean of max(o, 0) - o y + log(1 + e^-|o|), and its gradient sigmoid(o) - y."""
    small = np.exp(-np.abs(outputs))
    values = np.maximum(outputs, 0) - outputs * targets + np.log1p(small)
    sigmoid = np.where(outputs >= 0, 1, small) / (1 + small)
    return _mean(values), (sigmoid - targets) / _size(outputs)


def one_logit_cross_entropy(outputs: Array, targets: Array) -> tuple[Array, Array]:
    return binary_cross_entropy(outputs, targets.reshape(outputs.shape).astype(np.float32))


def _mean(values: Array) -> Array:
    means: Array = values.reshape(*values.shape[:2], -1).mean(-1)
    return means


def _size(values: Array) -> np.float32:
    return np.float32(values[0, 0].size)


OBJECTIVES: dict[PerSample, Objective] = {
    losses.cross_entropy: cross_entropy,
    losses.mean_squared_error: mean_squared_error,
    losses.absolute_error: absolute_error,
    losses.huber: huber,
    losses.binary_cross_entropy: binary_cross_entropy,
    losses.one_logit_cross_entropy: one_logit_cross_entropy,
}
"""Loss -> its stacked form; by identity, as a user's loss may have any name."""


def objective_of(loss: PerSample) -> Objective | None:
    if isinstance(loss, WeighedCrossEntropy):
        return partial(weighted_entropy, np.array(loss.weights, np.float32), loss.smoothing)
    return OBJECTIVES.get(loss)
