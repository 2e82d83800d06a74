"""The blur of class statistics: its formulas, its secret seed, and what it hides."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from scipy.fft import dct
from scipy.optimize import brentq
from sklearn.datasets import load_digits

from fedgen.geometry import blur
from fedgen.geometry.blur import SecretNoise, blurred_geometry
from fedgen.geometry.frequencies import CosineBasis
from fedgen.geometry.statistics import statistics_of
from fedgen.judging.baselines import sample_gaussians
from fedgen.judging.membership import audit_statistics

DIGITS = torch.tensor(load_digits().images).float()[:, None] / 16, torch.tensor(load_digits().target)


def smooth_images(counts, shape, seed=0):
    """Return flat images whose neighbouring values are correlated, with a mean and a spread for each class."""
    random = torch.Generator().manual_seed(seed)
    y = torch.arange(len(counts)).repeat_interleave(torch.tensor(counts))
    size = torch.Size(shape).numel()
    x = torch.randn(len(y), size, generator=random, dtype=torch.float64).cumsum(1)
    return x * (1 + y[:, None]) + 3 * torch.randn(len(counts), size, generator=random)[y], y


def plain_basis(shape):
    colours, rows, columns = (dct(np.eye(side), norm="ortho", axis=0) for side in shape)
    colour, up, across = np.indices(shape).reshape(3, -1)
    return np.kron(colours, np.kron(rows, columns)), 1000 * colour + np.rint(np.hypot(up, across))


def plain_variance(variances, count, budget):
    def excess(noise):
        return (variances / count**2 / (variances / count + noise)).sum() - budget

    least = 0.01 * variances.mean() / count
    return least if excess(least) <= 0 else brentq(excess, least, 1e12, xtol=1e-30, maxiter=500)


def plain_denoised(exact, noise, prior, count, budget):
    """Add noise to a covariance, and return its difference from `prior` after shrinkage, as eigenvalues and columns."""
    values = np.linalg.eigvalsh(exact).clip(0)
    variance = plain_variance(np.outer(values, values)[np.triu_indices(len(values))], count, budget)
    values, axes = np.linalg.eigh(exact + variance**0.5 * noise - prior)
    return np.sign(values) * np.sqrt((values**2 - 4 * len(values) * variance).clip(0)), axes


def plain_blur(statistics, shape, rank, strength, frequencies):
    """Return the blurred means and covariances, computed with dense matrices."""
    basis, bands = plain_basis(shape)
    counts, noise = statistics.counts.numpy(), SecretNoise(statistics, strength)
    weights = counts / counts.sum()
    covariances = [statistics.covariance(label).numpy() for label in range(len(counts))]
    within = np.average(covariances, 0, weights)

    def by_band(values):
        return np.array([values[bands == band].mean() for band in bands])

    power = by_band(np.diag(basis @ within @ basis.T))
    forward = basis / power[:, None] ** 0.25
    backward = np.linalg.inv(forward)

    variances = np.array([[plain_variance(power**0.5, count, 0.35 / strength)] for count in counts])
    noisy = statistics.means.numpy() @ forward.T + variances**0.5 * noise.normal(len(counts), len(basis)).numpy()
    centre, centre_noise = weights @ noisy, weights**2 @ variances
    signal = by_band(weights @ ((noisy - centre) ** 2 - variances)).clip(0)
    centre *= 1 - centre_noise / np.maximum(by_band(centre**2), centre_noise)
    means = (centre + (noisy - centre) * signal / (signal + variances)) @ backward.T

    kept = np.argsort(-power, kind="stable")[:frequencies]
    forward, backward = forward[kept], backward[:, kept]
    exact = forward @ within @ forward.T
    values, axes = plain_denoised(exact, noise.symmetric(len(kept)).numpy(), 0, counts.sum(), 0.15 / strength)
    common = axes * values.clip(0) @ axes.T
    if (values <= 0).any():
        outside = axes * (values <= 0) @ axes.T
        filling = outside @ np.diag(power[kept] ** 0.5) @ outside
        common += filling * max(np.trace(exact - common), 0) / np.trace(filling)

    blurred = []
    for count, covariance in zip(counts, covariances, strict=True):
        first = np.linalg.eigh(common)[1][:, ::-1][:, : min(2 * rank, max(4, int(1.5 * count**0.5)))]
        matrices = forward @ covariance @ forward.T, noise.symmetric(len(kept)).numpy(), common
        values, axes = plain_denoised(*(first.T @ each @ first for each in matrices), count, 0.5 / strength)
        values, axes = np.linalg.eigh(backward @ (common + first @ axes * values @ axes.T @ first.T) @ backward.T)
        blurred.append(axes[:, -rank:] * values[-rank:].clip(0) @ axes[:, -rank:].T)
    return means, np.stack(blurred)


@pytest.mark.parametrize(
    ("counts", "shape", "rank", "strength", "frequencies"),
    [
        ([12, 300], (3, 4, 5), 3, 1.0, 400),
        ([40, 25, 30], (2, 7, 3), 2, 0.25, 20),
        ([3000], (1, 3, 3), 12, 4.0, 400),
    ],
    ids=["rows-and-matrix", "few-frequencies", "more-axes-than-pixels"],
)
def test_blur_equals_the_plain_reference(monkeypatch, counts, shape, rank, strength, frequencies):
    monkeypatch.setattr(blur, "FREQUENCIES", frequencies)
    statistics = statistics_of(*smooth_images(counts, shape), len(counts)).with_ridge(0.5)
    geometry = blurred_geometry(statistics, shape, rank, strength)
    means, covariances = plain_blur(statistics, shape, rank, strength, frequencies)
    np.testing.assert_allclose(geometry.means, means, atol=1e-4)
    np.testing.assert_allclose(geometry.roots.mT @ geometry.roots, covariances, atol=1e-4 * covariances.max())


@pytest.mark.parametrize("shape", [(1, 1, 1), (3, 2, 7), (4, 5, 1)])
def test_cosine_basis_equals_that_of_scipy(shape):
    matrix = torch.from_numpy(plain_basis(shape)[0])
    torch.testing.assert_close(CosineBasis(shape).coefficients(matrix), torch.eye(len(matrix)).double())
    torch.testing.assert_close(CosineBasis(shape).pixels(torch.eye(len(matrix)).double()), matrix)


def test_the_noise_depends_on_every_exact_statistic_and_the_strength_alone():
    statistics = statistics_of(*smooth_images([5, 30], (1, 3, 3)), 2)
    rows, dense = statistics.scatters
    variants = [
        replace(statistics, counts=statistics.counts + 1),
        replace(statistics, means=statistics.means + 1e-12),
        replace(statistics, scatters=(replace(rows, rows=rows.rows + 1e-12), dense)),
        replace(statistics, scatters=(rows, replace(dense, matrix=dense.matrix + 1e-9))),
        statistics.with_ridge(1e-12),
    ]
    sources = [SecretNoise(each, 1.0) for each in (statistics, *variants)] + [SecretNoise(statistics, 1.001)]
    draws = torch.cat([source.normal(1, 2000) for source in sources])
    assert (draws.corrcoef() - torch.eye(len(draws))).abs().max() < 0.1
    torch.manual_seed(1)
    assert torch.equal(SecretNoise(statistics, 1.0).normal(1, 2000), draws[:1])


def test_smaller_classes_and_a_higher_strength_get_more_noise_and_no_mean_stays_exact():
    shape = (1, 4, 4)
    x, _ = smooth_images([20_020], shape)
    y = (torch.arange(len(x)) >= 20).long()
    statistics = statistics_of(x + 20 * y[:, None] * torch.randn(16), y, 2)
    weak, strong = (
        (blurred_geometry(statistics, shape, 4, strength).means - statistics.means).norm(dim=1) for strength in (1, 30)
    )
    assert strong[0] > weak[0] > 10 * weak[1] > 1e-3


@pytest.mark.parametrize("scale", [1e-6, 1.0, 1e6])
def test_grey_images_in_colour_stay_grey_in_any_units_and_empty_classes_stay_empty(scale):
    x, y = scale * DIGITS[0][:300].expand(-1, 3, -1, -1), DIGITS[1][:300]
    statistics = statistics_of(x.flatten(1), y, 11)
    geometry = blurred_geometry(statistics, (3, 8, 8), 8, 1.0)
    assert geometry.means.view(11, 3, 64).std(1).max() < 0.01 * scale
    assert (geometry.means - statistics.means).square().mean().sqrt() < 0.2 * scale
    assert geometry.roots[:10].norm(dim=2).min() > 0.1 * scale
    assert not geometry.means[10].any()
    assert not geometry.roots[10].any()


@pytest.mark.parametrize("count", [0, 9])
def test_classes_without_variance_have_no_axes(count):
    statistics = statistics_of(torch.ones(count, 4), torch.zeros(count, dtype=torch.int64), 2)
    assert torch.equal(blurred_geometry(statistics, (1, 2, 2), 3, 1.0).roots, torch.zeros(2, 3, 4))


@pytest.mark.release
def test_the_audit_finds_less_as_the_strength_grows():
    x, y = (each[torch.randperm(1797, generator=torch.Generator().manual_seed(0))] for each in DIGITS)
    statistics, aucs = statistics_of(x[:500].flatten(1), y[:500], 10), []
    for strength in (0.01, 1.0, 30.0):
        geometry = blurred_geometry(statistics, (1, 8, 8), 16, strength)
        members, others = (x[:500], y[:500]), (x[500:], y[500:])
        aucs.append(audit_statistics(geometry.means, geometry.roots, members, others, "0123456789", strength).auc)
    assert aucs[0] > 0.65 > aucs[1] > 0.55 > aucs[2]


@pytest.mark.ci
def test_the_gaussian_baseline_has_the_same_blur():
    x, y = smooth_images([30, 30], (1, 6, 6))
    statistics = statistics_of(x, y, 2)
    errors = {"baseline": [], "generator": []}
    for seed in range(10):
        samples, labels = sample_gaussians(x.float().view(-1, 1, 6, 6), y, 4000, seed, blur=5.0)
        errors["baseline"].append(statistics_of(samples.flatten(1), labels, 2).means - statistics.means)
        errors["generator"].append(
            blurred_geometry(statistics, (1, 6, 6), 128, 5 + seed / 1e6).means - statistics.means
        )
    baseline, generator = (float(torch.stack(each).norm()) for each in errors.values())
    assert baseline == pytest.approx(generator, rel=0.15)
