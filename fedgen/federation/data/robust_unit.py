"""The centre and the unit of targets under a loss with a threshold.

The quartiles give them, so that outliers do not. But if most targets are nearly equal, as with rainfall, the quartiles
measure only the noise of that crowd, and the far values are what the model must learn. The two cases can have the same
distribution, so the inputs help to tell them apart.
"""

from math import sqrt

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.scaling import Scaling
from fedgen.contracts.dataset import FAR
from fedgen.lazy_samples import map_chunks, subset

MOST_OUTLIERS = 0.11
"""The share of far values above which they are unlikely to be outliers."""

MOST_SAMPLES, MOST_FEATURES = 2000, 1024
"""The size of the inputs that are tested for whether they predict a target."""

TOKEN_BUCKETS = 256
"""The number of counts that describe a sequence of tokens."""


def robust_scaling(x: Tensor, y: Tensor, tests_any_inputs: bool = True) -> Scaling:
    """Return the statistics [outputs] of targets y[s, outputs] with the inputs x[s, ...].

    Unless it `tests_any_inputs`, it looks only at rows of floats, as the stored runs of version 0.12 did.
    """
    is_tested = tests_any_inputs or (x.dim() == 2 and x.is_floating_point())
    quartiles, median = Scaling.of_quartiles(y), y.median(0).values
    mean, deviation = quartiles.mean.clone(), quartiles.deviation.clone()
    for output, targets in enumerate(y.T):
        distances = (targets - median[output]).abs()
        are_most_equal = np.quantile(targets.numpy(), 0.25) == np.quantile(targets.numpy(), 0.75)
        is_far = distances > (0 if are_most_equal else FAR * deviation[output])
        if is_far.any() and (are_most_equal or _are_signal(x if is_tested else None, targets, is_far)):
            mean[output] = median[output]
            deviation[output] = distances[is_far].median() * is_far.double().mean().sqrt()  # a robust root mean square
    return Scaling(mean, deviation)


def _are_signal(x: Tensor | None, targets: Tensor, is_far: Tensor) -> bool:
    """Return whether two of three signs hold: many values are far, the inputs tell which, and explain no others."""
    are_many = bool(is_far.double().mean() > MOST_OUTLIERS)
    if x is None:
        return are_many
    rows = slice(0, None, -(-len(x) // MOST_SAMPLES))
    x, targets, is_far = map_chunks(_features_of, subset(x, rows)), targets[rows], is_far[rows]
    are_predicted = _is_predictable(x, is_far.double())
    if are_many == are_predicted:
        return are_many
    from scipy.stats import rankdata  # which takes a second

    return not _is_predictable(x[~is_far], torch.from_numpy(rankdata(targets[~is_far])))


def _features_of(x: Tensor) -> Tensor:
    """Return float64[s, d] for inputs x[s, ...] of any shape. Tokens are counted, as their numbers have no order."""
    rows = x.reshape(len(x), -1)
    if x.dtype != torch.int64:
        return rows[:, :MOST_FEATURES].to(torch.float64, copy=True)
    counts = torch.zeros(len(x), TOKEN_BUCKETS, dtype=torch.float64)
    return counts.scatter_add(1, rows % TOKEN_BUCKETS, torch.ones_like(rows, dtype=counts.dtype))


def _is_predictable(x: Tensor, values: Tensor) -> bool:
    """Return whether a ridge regression or the nearest neighbour predicts values[s] from x[s, d], beyond chance.

    Each sample is predicted from the others.
    """
    if len(x) < 2 or not values.std() > 0:
        return False
    x, values = Scaling.of(x).scaled(x).double(), values - values.mean()
    neighbours = torch.cdist(x, x).fill_diagonal_(torch.inf).argmin(1)
    features = torch.cat([x, x.abs() - x.abs().mean(0)], 1)
    ridge = features.shape[1] * torch.eye(features.shape[1], dtype=x.dtype)
    solution = torch.linalg.solve(features.T @ features + ridge, features.T)
    leverage = (features * solution.T).sum(1)
    fitted = (features @ (solution @ values) - leverage * values) / (1 - leverage)
    chance = max(0.2, 4 / sqrt(len(x)))
    return any(torch.corrcoef(torch.stack([each, values]))[0, 1] > chance for each in (fitted, values[neighbours]))
