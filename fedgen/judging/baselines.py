"""Baselines for synthetic samples: one Gaussian per class, and the distances between real samples."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from fedgen.geometry.shapes import geometry_of
from fedgen.geometry.statistics import statistics_of
from fedgen.judging.classifiers import nearest

RANK, FITTED = 128, 1000
"""The principal axes of the baseline's Gaussians, and the most samples of a class to which one is fitted."""


def sample_gaussians(x: Tensor, y: Tensor, count: int, seed: int) -> tuple[Tensor, Tensor]:
    """Draw `count` labelled samples from one Gaussian per class of x[s, ...], y[s], clamped to the range of x."""
    random = torch.Generator().manual_seed(seed)
    labels = y[torch.randint(len(y), (count,), generator=random)]
    samples = x.new_empty(count, x[0].numel())
    for label in labels.unique().tolist():
        own = (y == label).nonzero()[:, 0]
        own = own[torch.randperm(len(own), generator=random)[:FITTED]]
        geometry = geometry_of(statistics_of(x[own].flatten(1), torch.zeros_like(own), 1), rank=RANK)
        noise = torch.randn(int((labels == label).sum()), geometry.roots.shape[1], generator=random)
        samples[labels == label] = geometry.means[0] + noise @ geometry.roots[0]
    return samples.clamp_(x.min(), x.max()).view(count, *x.shape[1:]), labels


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
