"""Baselines for synthetic samples: one Gaussian per class, and the distances between real samples."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from fedgen.judging.classifiers import nearest
from fedgen.machine.random_generator import isolated_rng, seed_rng

OWN_AXES, SHARED_AXES = 24, 104
"""The principal axes of each class in the Gaussian baseline, and those that all classes share."""

FITTED, POOLED = 1000, 10_000
"""The most samples to which the axes of a class are fitted, and about the most for the shared axes."""


def sample_gaussians(x: Tensor, y: Tensor, count: int, seed: int) -> tuple[Tensor, Tensor]:
    """Draw `count` labelled samples from one Gaussian per class of x[s, ...], y[s], clamped to the range of x.

    A class has its own mean and first principal axes. The covariance that these leave unexplained is pooled over all
    classes, because the later axes of a single class fit its samples rather than its distribution.
    """
    with isolated_rng():
        seed_rng(seed)
        labels, classes = y[torch.randint(len(y), (count,))], y.unique().tolist()
        samples, residuals = x.new_empty(count, x[0].numel()), []
        for label in classes:
            members = (y == label).nonzero()[:, 0]
            rows = x[members[torch.randperm(len(members))[:FITTED]]].flatten(1)
            centred = rows - rows.mean(0)
            deviations, axes = leading_axes(centred, OWN_AXES)
            noise = torch.randn(int((labels == label).sum()), len(axes))
            samples[labels == label] = rows.mean(0) + noise * deviations @ axes
            pooled = centred[: -(-POOLED // len(classes))]
            residuals.append(pooled - pooled @ axes.mT @ axes)
        deviations, axes = leading_axes(torch.cat(residuals), SHARED_AXES)
        samples.addmm_(torch.randn(count, len(axes)) * deviations, axes)
    return samples.clamp_(x.min(), x.max()).view(count, *x.shape[1:]), labels


def leading_axes(centred: Tensor, rank: int) -> tuple[Tensor, Tensor]:
    """Return the standard deviations [r] along the first r <= rank principal axes [r, d] of centred[s, d].

    The decomposition is randomised, and draws from torch's global generator.
    """
    _, values, vectors = torch.svd_lowrank(centred, min(rank + 10, *centred.shape), niter=3)
    return values[:rank] / len(centred) ** 0.5, vectors.mT[:rank]


@dataclass(frozen=True, eq=False)
class Neighbours:
    """The nearest training sample int64[t] of t samples, and RMS distances [t, 2] to the nearest two."""

    index: Tensor
    distances: Tensor

    @classmethod
    def of(cls, x: Tensor, training: Tensor) -> Neighbours:
        """Search at least two training[s, ...] samples for each of x[t, ...]."""
        x, training = x.flatten(1).float(), training.flatten(1).float()
        index = nearest(x, training, 2)
        return cls(index[:, 0], (training[index] - x[:, None]).square().mean(2).sqrt())

    def copies(self, close: float = 0.0) -> float:
        """The fraction at most half as far from the nearest as from the second, or within `close`; blur is neither."""
        return float((self.distances[:, 0] <= (self.distances[:, 1] / 2).clamp_min(close)).double().mean())
