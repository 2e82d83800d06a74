"""Distances between two sets of features: precision, recall, density, coverage, Frechet distance and KID."""

from dataclasses import dataclass

import torch
from torch import Tensor

from fedgen.judging.classifiers import blocks

ROUNDING = 1e-12
"""The tolerance of a squared distance at a ball's radius, relative to |x|^2 + |y|^2."""


@dataclass(frozen=True, eq=False)
class Balls:
    """Closed balls around points float64[s, f] that reach the k-th nearest other point; `radii` are squared."""

    points: Tensor
    radii: Tensor
    k: int

    @classmethod
    def around(cls, points: Tensor, k: int) -> Balls:
        """Build the balls of points[s, f], with k limited to s - 1."""
        points = points.double()
        k = min(k, max(0, len(points) - 1))
        centred = points - points.mean(0)
        radii = [
            _squares(block, centred).topk(k + 1, largest=False).values[:, -1]  # the nearest is the sample itself
            for block in blocks(centred, len(points))
            if len(block)
        ]
        return cls(points, torch.cat([points.new_zeros(0), *radii]).clamp_min(0), k)


def overlap(real: Balls, fake: Balls) -> dict[str, float]:
    """Compute precision, recall, density and coverage; all NaN if a set is empty.

    Precision is the fraction of fake samples in a real ball, and recall the reverse. Density is the mean number of real
    balls around a fake sample, over max(k, 1). Coverage is the fraction of real balls that hold a fake sample.

    Source: T. Kynkaanniemi et al., NeurIPS 2019, equations 1 and 2; M. F. Naeem et al., ICML 2020, equations 3 and 4.
    """
    if not len(real.points) or not len(fake.points):
        return dict.fromkeys(("precision", "recall", "density", "coverage"), torch.nan)
    centre = real.points.mean(0)
    others = fake.points - centre
    sizes = others.square().sum(1)
    holders = others.new_zeros(len(others))
    recalled, covered = 0, 0
    block_radii = blocks(real.radii, len(others))
    for block, radii in zip(blocks(real.points - centre, len(others)), block_radii, strict=True):
        slack = ROUNDING * (block.square().sum(1)[:, None] + sizes)
        distances = _squares(block, others) - slack
        in_real = distances <= radii[:, None]
        holders += in_real.sum(0)
        covered += int(in_real.any(1).sum())
        recalled += int((distances <= fake.radii).any(1).sum())
    return {
        "precision": float((holders > 0).double().mean()),
        "recall": recalled / len(real.points),
        "density": float(holders.mean()) / max(1, real.k),
        "coverage": covered / len(real.points),
    }


def _squares(x: Tensor, y: Tensor) -> Tensor:
    return torch.addmm(y.square().sum(1), x, y.mT, alpha=-2).add_(x.square().sum(1)[:, None])


@dataclass(frozen=True, eq=False)
class FeatureGaussian:
    """The float64 mean and covariance of features, with divisor n - 1."""

    mean: Tensor
    covariance: Tensor

    @classmethod
    def of(cls, features: Tensor) -> FeatureGaussian:
        """Fit features[s, f]. One sample has covariance 0, and none has the mean NaN."""
        features = features.double()
        mean = features.mean(0)
        centred = features - mean
        return cls(mean, centred.mT @ centred / max(1, len(features) - 1))


def frechet_distance(first: FeatureGaussian, second: FeatureGaussian) -> float:
    """Return |m1 - m2|^2 + tr(S1 + S2 - 2 (S1^1/2 S2 S1^1/2)^1/2), or NaN if a set is empty.

    Values are comparable only between features of the same classifier.
    Source: D. Dowson, B. Landau, The Frechet distance between multivariate normal distributions, 1982, equation 4.
    """
    between = (first.mean - second.mean).square().sum()
    if not bool(between.isfinite()):
        return float(between)
    values, vectors = torch.linalg.eigh(first.covariance)
    root = vectors * values.clamp_min(0).sqrt() @ vectors.mT
    product = root @ second.covariance @ root
    overlap = torch.linalg.eigvalsh((product + product.mT) / 2).clamp_min(0).sqrt().sum()
    distance = between + first.covariance.trace() + second.covariance.trace() - 2 * overlap
    return float(distance.clamp_min(0))


def within(features: Tensor) -> float:
    """Average k(x, y) = (x . y / f + 1)^3 over distinct pairs of features[s, f]; NaN with fewer than two."""
    samples, width = features.shape
    own = float((features.square().sum(1) / width + 1).pow(3).sum())
    pairs = samples * (samples - 1)
    return (_total(features, features) - own) / pairs if pairs else torch.nan


def kernel_distance(real_within: float, real: Tensor, fake: Tensor) -> float:
    """Return the unbiased KID over all pairs, given `within(real)`. It may be negative, and is NaN below two samples.

    Source: M. Binkowski, D. Sutherland, M. Arbel, A. Gretton, Demystifying MMD GANs, ICLR 2018, section 4.
    """
    pairs = len(real) * len(fake)
    return real_within + within(fake) - 2 * (_total(real, fake) / pairs if pairs else torch.nan)


def _total(first: Tensor, second: Tensor) -> float:
    width = first.shape[1]
    return sum(float((block @ second.mT / width + 1).pow_(3).sum()) for block in blocks(first, len(second)))


def label_law(y: Tensor, classes: int) -> Tensor:
    """Return the class frequencies float64[classes] of y[s]; NaN without samples."""
    return torch.bincount(y, minlength=classes).double() / len(y)


def total_variation(first: Tensor, second: Tensor) -> float:
    """Return half the sum of |p - q|, from 0 for equal distributions to 1 for disjoint ones.

    >>> total_variation(torch.tensor([0.5, 0.5, 0.0]), torch.tensor([0.5, 0.0, 0.5]))
    0.5
    """
    return float((first - second).abs().sum() / 2)
