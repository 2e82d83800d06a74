"""Baselines for synthetic samples: one Gaussian per class, and the distances between real samples.

They are computed on the device of the samples. Their normal numbers and orders come from the host's generator.
"""

from dataclasses import dataclass, replace

import torch
from torch import Tensor

from fedgen.geometry.blur import blurred_geometry
from fedgen.geometry.shapes import geometry_of
from fedgen.geometry.statistics import Scatter, Statistics
from fedgen.judging.classifiers import nearest
from fedgen.machine.device import on_host
from fedgen.machine.random_generator import isolated_rng, seed_rng

OWN_AXES, SHARED_AXES = 24, 104
"""The principal axes of each class in the Gaussian baseline, and those that all classes share."""

FITTED, POOLED = 1000, 10_000
"""The most samples to which the axes of a class are fitted, and about the most for the shared axes."""


def sample_gaussians(x: Tensor, y: Tensor, count: int, seed: int, blur: float = 0.0) -> tuple[Tensor, Tensor]:
    """Draw `count` labelled samples from one Gaussian per class of x[s, ...], y[s], clamped to the range of x.

    With a `blur`, the Gaussians are blurred like the class statistics of a generator.
    """
    with isolated_rng():
        seed_rng(seed)
        labels = y[torch.randint(len(y), (count,))]
        samples = _sample_blurred(x, y, labels, blur) if blur else _sample_exact(x, y, labels)
    return samples.clamp_(x.min(), x.max()).view(count, *x.shape[1:]), labels


def _sample_exact(x: Tensor, y: Tensor, labels: Tensor) -> Tensor:
    """Draw a row for each label. A class has its own mean and first principal axes.

    The covariance that these leave unexplained is pooled over all classes, because the later axes of a single class fit
    its samples rather than its distribution.
    """
    classes = y.unique().tolist()
    samples, residuals = x.new_empty(len(labels), x[0].numel()), []
    for label in classes:
        members = (y == label).nonzero()[:, 0]
        rows = x[members[torch.randperm(len(members))[:FITTED]]].flatten(1)
        centred = rows - rows.mean(0)
        deviations, axes = leading_axes(centred, OWN_AXES)
        noise = _draw_normal(int((labels == label).sum()), axes)
        samples[labels == label] = rows.mean(0) + noise * deviations @ axes
        pooled = centred[: -(-POOLED // len(classes))]
        residuals.append(pooled - pooled @ axes.mT @ axes)
    deviations, axes = leading_axes(torch.cat(residuals), SHARED_AXES)
    return samples.addmm_(_draw_normal(len(labels), axes) * deviations, axes)


def _sample_blurred(x: Tensor, y: Tensor, labels: Tensor, blur: float) -> Tensor:
    gaussians = fit_gaussians(x, y, y.bincount(), OWN_AXES + SHARED_AXES, blur)
    samples = x.new_empty(len(labels), x[0].numel())
    for label, (mean, axes) in enumerate(zip(gaussians.means, gaussians.axes, strict=True)):
        samples[labels == label] = mean + _draw_normal(int((labels == label).sum()), axes) @ axes
    return samples


def _draw_normal(count: int, axes: Tensor) -> Tensor:
    """Draw [count, r] standard normal coordinates along axes[r, d]."""
    return torch.randn(count, len(axes)).to(axes.device)


@dataclass(frozen=True, eq=False)
class Gaussians:
    """The means[C, d] and principal axes[C, r, d] of classes. An axis is as long as the deviation along it."""

    means: Tensor
    axes: Tensor


def fit_gaussians(x: Tensor, y: Tensor, counts: Tensor, rank: int, blur: float) -> Gaussians:
    """Fit a Gaussian to each class of x[s, ...] and y[s], and blur it as if the class had counts[C] samples."""
    statistics = sampled_statistics(x, y, counts)
    if blur:
        geometry = blurred_geometry(statistics, x.shape[1:], rank, blur)
    else:
        scatters = tuple(Scatter(scatter.rows.double()) for scatter in statistics.scatters)
        geometry = geometry_of(replace(statistics, scatters=scatters), rank=rank, size=rank)
    return Gaussians(geometry.means.to(x.device), geometry.roots.to(x.device))


def sampled_statistics(x: Tensor, y: Tensor, counts: Tensor) -> Statistics:
    """Estimate the statistics of counts[C] samples like x[s, ...] and y[s]. A class that y lacks is empty.

    A scatter has the float32 rows of at most `FITTED` samples, in an order from torch's global generator.
    """
    counts = counts * (y.bincount(minlength=len(counts)) > 0)
    means, scatters = x.new_zeros(len(counts), x[0].numel(), dtype=torch.float64), []
    for label, count in enumerate(counts.tolist()):
        rows = x[(y == label) & bool(count)].flatten(1)
        means[label] = rows.sum(0) / max(len(rows), 1)
        fitted = rows[torch.randperm(len(rows))[:FITTED]] - means[label].float()
        scatters.append(Scatter(fitted).scaled(count / max(len(fitted), 1)))
    return Statistics(on_host(counts).double(), means, tuple(scatters))


def leading_axes(centred: Tensor, rank: int) -> tuple[Tensor, Tensor]:
    """Return the standard deviations [r] along the first r <= rank principal axes [r, d] of centred[s, d].

    This is the randomised subspace iteration of `torch.svd_lowrank`, except that it starts from numbers of the host's
    global generator on every device. Otherwise a GPU would get other axes, and shift all later draws of the host.
    """
    is_wide = len(centred) < centred.shape[1]
    tall = centred.mT if is_wide else centred
    start = torch.randn(tall.shape[1], min(rank + 10, *tall.shape), dtype=tall.dtype).to(tall.device)
    basis = torch.linalg.qr(tall @ start).Q
    for _ in range(3):
        basis = torch.linalg.qr(tall @ torch.linalg.qr(tall.mT @ basis).Q).Q
    left, values, right = torch.linalg.svd(basis.mT @ tall, full_matrices=False)
    axes = (basis @ left).mT if is_wide else right
    return values[:rank] / len(centred) ** 0.5, axes[:rank]


@dataclass(frozen=True, eq=False)
class Neighbours:
    """The nearest training sample int64[t] of t samples, and RMS distances [t, 2] to the nearest two, on the host."""

    index: Tensor
    distances: Tensor

    @classmethod
    def of(cls, x: Tensor, training: Tensor) -> Neighbours:
        """Search at least two training[s, ...] samples for each of x[t, ...], on the device of the former."""
        x, training = x.flatten(1).to(training.device, torch.float32), training.flatten(1).float()
        index = nearest(x, training, 2)
        return cls(on_host(index[:, 0]), on_host((training[index] - x[:, None]).square().mean(2).sqrt()))

    def copies(self, close: float = 0.0) -> float:
        """The fraction at most half as far from the nearest as from the second, or within `close`; blur is neither."""
        return float((self.distances[:, 0] <= (self.distances[:, 1] / 2).clamp_min(close)).double().mean())
