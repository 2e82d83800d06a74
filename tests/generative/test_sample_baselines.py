"""What generated samples are compared with: the Gaussian baseline, real data, an encoder, and the training samples."""

import numpy as np
import pytest
import torch
from scipy.linalg import sqrtm
from sklearn.neighbors import KNeighborsClassifier, NearestNeighbors
from torch import nn

import fedgen
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.fedsyn.exhibits import report_copying
from fedgen.judging.baselines import OWN_AXES, Neighbours, leading_axes, sample_gaussians
from fedgen.server.screen.run_view import end_line

GAN = {"name": "gan", "networks": {"name": "mlp", "hidden": [16]}, "latent": 8}


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("shape", [(300, 64), (64, 64), (40, 784), (5, 3), (1, 8)])
def test_the_leading_axes_have_the_bits_of_svd_lowrank(shape, dtype):
    x = torch.randn(shape, dtype=dtype)
    torch.manual_seed(0)
    deviations, axes = leading_axes(x, OWN_AXES)
    torch.manual_seed(0)
    _, values, vectors = torch.svd_lowrank(x, min(OWN_AXES + 10, *shape), niter=3)
    # On Intel's CPUs, svd_lowrank itself has other last bits for this matrix if MKL's workspace has another address.
    tolerance = 1e-10 if (shape, dtype) == ((40, 784), torch.float64) else 0
    torch.testing.assert_close(deviations, values[:OWN_AXES] / len(x) ** 0.5, rtol=0, atol=tolerance)
    torch.testing.assert_close(axes, vectors.mT[:OWN_AXES], rtol=0, atol=tolerance)
    assert axes.stride() == vectors.mT.stride()  # on which the rounding of later products depends


def test_the_baseline_has_the_mean_and_covariance_of_each_class():
    random = torch.Generator().manual_seed(0)
    y = torch.arange(1200) % 2
    x = torch.randn(1200, 3, generator=random) @ torch.randn(3, 3, generator=random) * (1 + y[:, None]) + y[:, None]
    samples, labels = sample_gaussians(x, y, 40_000, 0)
    for label in (0, 1):
        real, drawn = x[y == label].numpy(), samples[labels == label].numpy()
        np.testing.assert_allclose(drawn.mean(0), real.mean(0), atol=0.1)
        np.testing.assert_allclose(np.cov(drawn.T), np.cov(real.T), atol=0.05 * real.var(0).max())


def test_the_classes_of_the_baseline_share_the_variance_beyond_their_own_axes():
    y = torch.arange(2000) % 2
    x = torch.randn(2000, 40, generator=torch.Generator().manual_seed(0))
    x[:, :OWN_AXES] *= 10 + 10 * y[:, None]
    x[:, OWN_AXES:] *= y[:, None]  # only one class varies there
    samples, labels = sample_gaussians(x, y, 10_000, 0)
    for label in (0, 1):
        variances = samples[labels == label].var(0)
        assert variances[:OWN_AXES].mean() == pytest.approx(100 * (1 + label) ** 2, rel=0.1)
        assert variances[OWN_AXES:].mean() == pytest.approx(0.5, rel=0.1)


@pytest.mark.ci
@pytest.mark.parametrize("shape", [(1,), (1, 8, 8), (3, 17, 22)])
@pytest.mark.parametrize("counts", [[1], [1, 2, 0, 3], [2] * 150, [60, 1]], ids=["one", "few", "many", "skewed"])
def test_the_baseline_fits_any_shape_and_number_of_samples(shape, counts):
    y = torch.arange(len(counts)).repeat_interleave(torch.tensor(counts))
    x = torch.rand(len(y), *shape, generator=torch.Generator().manual_seed(0))
    before = torch.get_rng_state()
    samples, labels = sample_gaussians(x, y, 50, 0)
    assert samples.shape == (50, *shape)
    assert x.min() <= samples.min() <= samples.max() <= x.max()
    assert torch.isin(labels, y).all()
    assert torch.equal(before, torch.get_rng_state())
    assert torch.equal(samples, sample_gaussians(x, y, 50, 0)[0])


@pytest.mark.release
@pytest.mark.parametrize("mode", ["star", "gossip"])
def test_an_untrained_generator_is_reported_to_lose_to_the_baselines(tiny, run_in, mode):
    method = {"name": "fedsyn", "classifiers": ["knn"], "judged": 300}
    tables = {"federation": {"mode": mode}, "tracking": {"report": mode == "star"}}
    experiment = tiny(data={"clients": 5}, model=GAN, training={"method": method}, **tables)
    result, federation = run_in(experiment), Federation(experiment)
    (x, y), data = federation.real, federation.dataset
    real = KNeighborsClassifier(3).fit(x.flatten(1), y).score(data.test_x.flatten(1), data.test_y)
    assert result.metrics["baseline_real_knn_accuracy"] == pytest.approx(real, abs=0.003)
    assert 0.9 < result.metrics["baseline_gaussian_knn_accuracy"] < 1
    assert "loses to one Gaussian per class" in result.message
    assert "TSTR k-NN accuracy" in end_line(result).partition(":")[0]
    for text in [end_line(result), *([result.report.read_text()] if result.report else [])]:
        assert f"real data {100 * result.metrics['baseline_real_knn_accuracy']:.2f} %" in text
        assert f"Gaussian baseline {100 * result.metrics['baseline_gaussian_knn_accuracy']:.2f} %" in text


def test_copies_are_distinguished_from_held_out_and_blurred_samples(federation):
    data = federation.dataset
    noisy = data.x[:200] + 0.01 * torch.randn(200, 1, 8, 8, generator=torch.Generator().manual_seed(0))
    blurred = torch.stack([data.x[data.y == label][:20].mean(0) for label in range(10)])
    held_out = Neighbours.of(data.test_x, data.x)
    distances, _ = NearestNeighbors(n_neighbors=2).fit(data.x.flatten(1)).kneighbors(data.test_x.flatten(1))
    np.testing.assert_allclose(held_out.distances, distances / 8, atol=1e-5)
    assert Neighbours.of(blurred, data.x).copies() == 0
    words, table, pairs = report_copying(noisy, data, shows_real=True)
    assert words.text.startswith("The generator copies training samples: about 100 %")
    assert [row[-1] for row in table.rows] == ["100.0 %", f"{100 * held_out.copies():.1f} %"]
    assert held_out.copies() < 0.02
    assert np.abs(pairs.images[:10].astype(int) - pairs.images[10:]).max() < 15


class Rows(nn.Module):
    """An encoder whose features are the means of an image's rows."""

    def forward(self, x):
        assert 0 <= x.min() <= x.max() <= 1
        return x.mean((1, 3))


@pytest.mark.release
@pytest.mark.parametrize("standardise", [False, True])
def test_the_frechet_distance_is_that_of_the_encoders_features(federation, standardise):
    data = federation.dataset
    real, fake = (data.x[:300], data.y[:300]), (data.x[300:600] ** 2, data.y[300:600])
    found = fedgen.evaluate_samples(
        fake, real, (data.test_x, data.test_y), ["knn"], standardise, encoder=f"{__name__}:Rows"
    )
    one, other = (Rows()(x).double().numpy() for x, _ in (real, fake))
    first, second = np.cov(one.T), np.cov(other.T)
    frechet = ((one.mean(0) - other.mean(0)) ** 2).sum() + np.trace(first + second - 2 * sqrtm(first @ second).real)
    assert found["frechet"] == pytest.approx(frechet / (one**2).mean(), rel=1e-3)


def test_an_encoder_needs_images():
    pair = torch.rand(20, 5), torch.arange(20) % 2
    with pytest.raises(SettingError, match="embeds images"):
        fedgen.evaluate_samples(pair, pair, pair, encoder="patches")


@pytest.mark.release
@pytest.mark.needs("hub")
def test_a_run_measures_distances_with_a_pinned_model_of_the_hub(tiny, run_in):
    encoder = {"name": "facebook/dinov2-small", "size": 14}
    method = {"name": "fedsyn", "classifiers": ["knn"], "judged": 30, "encoder": encoder}
    experiment = tiny(data={"validation": 0.8}, model=GAN, training={"method": method}, federation={"rounds": 1})
    result = run_in(experiment)
    assert result.metrics["precision"] == 0
    assert result.metrics["frechet"] > 0.5
    assert len(Federation(experiment).experiment.training.method.params["encoder"]["revision"]) == 40
