"""Blurs the class statistics of images, so that they hardly show which images they were computed from.

Take a statistic of n samples with the sampling variance v / n. Released with noise of variance s^2, it adds

    (v / n^2) / (v / n + s^2)

to mu^2, the squared distance between the best scores of members and of non-members; the AUC is Phi(mu / sqrt 2). The
noise is chosen so that mu^2 adds up to 1 / strength. Shrinkage then removes as much of the noise as it can.

This predicts the risk of an average sample of a Gaussian class. It is not differential privacy: no sample is clipped,
and the size of the noise depends on the data.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from fedgen.geometry.frequencies import CosineBasis
from fedgen.geometry.shapes import NEGLIGIBLE, Geometry, geometry_of
from fedgen.geometry.statistics import Scatter, Statistics
from fedgen.machine.device import on_host

FREQUENCIES = 400
"""The number of cosine coefficients, those with the most variance, in which covariances are estimated."""

MEANS_SHARE, COMMON_SHARE, CLASS_SHARE = 0.35, 0.15, 0.5
"""The shares of mu^2 for a class's mean, the common covariance, and a class's difference from that."""

LEAST_NOISE = 0.01
"""The least variance of the noise, as a fraction of the mean sampling variance, so that no statistic stays exact."""


def blurred_geometry(statistics: Statistics, shape: tuple[int, ...], rank: int, strength: float) -> Geometry:
    """Return blurred means and `rank` principal axes of each class of images of this shape, with zeros for empty ones.

    The counts are on the host, the other statistics on any device, and `strength` is positive. Equal arguments on
    one kind of device give equal results.
    """
    labels = statistics.counts.nonzero()[:, 0].tolist()
    counts = statistics.counts[labels]
    device = statistics.means.device
    weights = (counts / counts.sum()).to(device)
    scatters = [statistics.scatter(label) for label in labels]
    if not any(scatter.trace > 0 for scatter in scatters):  # there is no variance by which to measure noise
        return geometry_of(statistics, rank=rank, size=rank)
    noise = SecretNoise(statistics, strength)
    spectrum = Spectrum.of(scatters, float(counts.sum()), CosineBasis(shape))

    means = torch.zeros(statistics.classes, statistics.features, device=device)
    means[labels] = _blur_means(statistics.means[labels], counts, weights, spectrum, noise).float()

    within = sum(map(spectrum.project, scatters), torch.zeros(()))
    common = _blur_common_covariance(within / counts.sum(), float(counts.sum()), spectrum, noise)
    axes = torch.zeros(statistics.classes, rank, statistics.features, device=device)
    for label, scatter, count in zip(labels, scatters, counts.tolist(), strict=True):
        covariance = _blur_class_covariance(spectrum.project(scatter) / count, count, common, rank, noise)
        own_axes = spectrum.principal_axes(covariance, rank)
        axes[label, : len(own_axes)] = own_axes
    return Geometry(statistics.counts.float(), means, axes, torch.zeros(statistics.classes))


class SecretNoise:
    """Calibrates and draws noise, whose seed is a hash of the exact statistics and the strength.

    A run therefore repeats, although nobody can subtract the noise by knowing the run's seed. Other statistics or
    another strength get independent noise, because two multiples of the same noise would cancel.
    """

    def __init__(self, statistics: Statistics, strength: float) -> None:
        digest = hashlib.sha256(np.float64(strength).tobytes())
        tensors = [statistics.counts, statistics.means]
        for scatter in statistics.scatters:
            tensors += [scatter.rows, torch.tensor([scatter.isotropic], dtype=torch.float64)]
            tensors += [] if scatter.matrix is None else [scatter.matrix]
        for tensor in tensors:
            digest.update(on_host(tensor).numpy().tobytes())
        self._random = np.random.default_rng(int.from_bytes(digest.digest()))  # torch would keep 32 bits of the seed
        self._strength, self._device = strength, statistics.means.device

    def variance_for(self, variances: Tensor, count: float, share: float) -> float:
        """Return the least s^2 at which statistics with these v[k] add at most share / strength to mu^2."""
        variances = on_host(variances)  # every step of the search reads a number
        budget = share / self._strength
        low = LEAST_NOISE * float(variances.mean()) / count
        high = max(low, float(variances.sum()) / count**2 / budget)  # enough even without sampling variance
        for _ in range(40):
            middle = low**0.5 * high**0.5
            leak = float((variances / (variances + count * middle)).sum()) / count
            low, high = (middle, high) if leak > budget else (low, middle)
        return high

    def variance_for_covariance(self, covariance: Tensor, count: float, share: float) -> float:
        """Return that s^2 for covariance[k, k]. In its eigenbasis, entry (i, j) has v = value_i value_j."""
        values = on_host(torch.linalg.eigvalsh(covariance)).clamp_min(0)
        row, column = torch.triu_indices(len(values), len(values))
        return self.variance_for(values[row] * values[column], count, share)

    def normal(self, rows: int, columns: int) -> Tensor:
        return torch.from_numpy(self._random.standard_normal((rows, columns))).to(self._device)

    def symmetric(self, size: int) -> Tensor:
        """Draw a symmetric matrix with variance 1 off its diagonal. Rotations leave its distribution unchanged."""
        entries = self.normal(size, size)
        symmetric: Tensor = (entries + entries.mT) / 2**0.5
        return symmetric


@dataclass(frozen=True)
class Spectrum:
    """The coordinates in which noise is added: cosine coefficients, divided by the fourth root of their variance.

    This is half a whitening, with which white noise does the least harm for a given mu^2. The variances are averages
    over bands of all classes' samples, and are so few that they get no noise.

    Attributes:
        basis: The transform of the images.
        variances: [d], the within-class variance of each coordinate, which is the root of its coefficient's.
        kept: int64[k], the coordinates in which covariances are estimated.
        waves: [k, d], their images, of unit length.
    """

    basis: CosineBasis
    variances: Tensor
    kept: Tensor
    waves: Tensor

    @classmethod
    def of(cls, scatters: Sequence[Scatter], count: float, basis: CosineBasis) -> Spectrum:
        power = scatters[0].rows.new_zeros(scatters[0].size, dtype=torch.float64)
        for scatter in scatters:
            power += basis.coefficients(scatter.rows).square().sum(0) + scatter.isotropic
            if scatter.matrix is not None:
                power += basis.coefficients(basis.coefficients(scatter.matrix).mT).diagonal()
        power = basis.band_means(power / count)
        power = power.clamp_min(NEGLIGIBLE * power.max())  # such as the colours of grey images
        kept = power.argsort(descending=True, stable=True)[:FREQUENCIES]
        waves = basis.pixels(torch.nn.functional.one_hot(kept, len(power)).double())
        return cls(basis, power.sqrt(), kept, waves)

    def coordinates(self, pixels: Tensor) -> Tensor:
        return self.basis.coefficients(pixels) / self.variances.sqrt().to(pixels)

    def pixels(self, coordinates: Tensor) -> Tensor:
        return self.basis.pixels(coordinates * self.variances.sqrt())

    def project(self, scatter: Scatter) -> Tensor:
        """Return a scatter of pixels in the kept coordinates, [k, k]."""
        rows = self.basis.coefficients(scatter.rows)[:, self.kept].double()
        matrix = None if scatter.matrix is None else self.waves @ scatter.matrix @ self.waves.mT
        return Scatter(rows, matrix, scatter.isotropic).dense() / self._entry_scales

    def principal_axes(self, covariance: Tensor, rank: int) -> Tensor:
        """Return the first axes [r <= rank, d] in pixels of covariance[k, k], each as long as its deviation."""
        values, axes = _eigenpairs(covariance * self._entry_scales)
        return values[:rank, None].clamp_min(0).sqrt() * axes[:rank] @ self.waves

    @property
    def _entry_scales(self) -> Tensor:
        deviations = self.variances[self.kept].sqrt()
        return torch.outer(deviations, deviations)


def _blur_means(means: Tensor, counts: Tensor, weights: Tensor, spectrum: Spectrum, noise: SecretNoise) -> Tensor:
    """Add noise to means[C, d]. Then shrink them towards their centre, and that towards 0, by Wiener filters."""
    variances = [[noise.variance_for(spectrum.variances, count, MEANS_SHARE)] for count in counts.tolist()]
    noise_variances = torch.tensor(variances, dtype=torch.float64).to(means.device)
    noisy = spectrum.coordinates(means) + noise_variances.sqrt() * noise.normal(*means.shape)

    centre, centre_noise = weights @ noisy, weights.square() @ noise_variances
    centre_signal = spectrum.basis.band_means(centre.square() - centre_noise).clamp_min(0)
    centre = centre * centre_signal / (centre_signal + centre_noise)

    offsets = noisy - centre
    signal = spectrum.basis.band_means(weights @ ((noisy - weights @ noisy).square() - noise_variances)).clamp_min(0)
    return spectrum.pixels(centre + offsets * signal / (signal + noise_variances))


def _blur_common_covariance(
    covariance: Tensor, count: float, spectrum: Spectrum, noise: SecretNoise
) -> tuple[Tensor, Tensor]:
    """Return the eigenvalues [k] and axes [k, k] of the blurred covariance[k, k] of all classes.

    The variance that the noise hides is spread over the remaining directions, in proportion to the spectrum.
    """
    variance = noise.variance_for_covariance(covariance, count, COMMON_SHARE)
    values, axes = _shrink_eigenvalues(covariance + variance**0.5 * noise.symmetric(len(covariance)), variance)
    is_found = values > 0
    found = axes[is_found].mT * values[is_found] @ axes[is_found]
    outside = axes[~is_found].mT @ axes[~is_found]
    filling = outside * spectrum.variances[spectrum.kept] @ outside
    if not is_found.all():
        filling *= (covariance.trace() - found.trace()).clamp_min(0) / filling.trace()
    return _eigenpairs(found + filling)


def _blur_class_covariance(
    covariance: Tensor, count: float, common: tuple[Tensor, Tensor], rank: int, noise: SecretNoise
) -> Tensor:
    """Return the common covariance [k, k], plus the class's blurred difference from it along the first common axes.

    m axes release m^2 / 2 numbers, so m grows with the root of the count.
    """
    values, axes = common
    size = min(2 * rank, max(4, int(1.5 * count**0.5)))
    first = axes[:size]
    own = first @ covariance @ first.mT
    variance = noise.variance_for_covariance(own, count, CLASS_SHARE)
    noisy = own + variance**0.5 * first @ noise.symmetric(len(covariance)) @ first.mT  # whatever signs the axes have
    changes, directions = _shrink_eigenvalues(noisy - values[:size].diag(), variance)
    directions = directions @ first
    return axes.mT * values @ axes + directions.mT * changes @ directions


def _shrink_eigenvalues(matrix: Tensor, variance: float) -> tuple[Tensor, Tensor]:
    """Return the eigenpairs of the best estimate of a low-rank matrix[k, k] whose entries have noise of this variance.

    The noise alone has eigenvalues up to e = 2 sqrt(k variance). An eigenvalue l shrinks to sqrt(l^2 - e^2), or to 0.
    """
    values, axes = _eigenpairs(matrix)
    return values.sign() * (values.square() - 4 * len(values) * variance).clamp_min(0).sqrt(), axes


def _eigenpairs(matrix: Tensor) -> tuple[Tensor, Tensor]:
    """Return the descending eigenvalues [k] of a symmetric matrix, and its eigenvectors as rows [k, k]."""
    values, vectors = torch.linalg.eigh(matrix)
    return values.flip(0), vectors.mT.flip(0)
