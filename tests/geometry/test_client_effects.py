"""Removing client effects from pooled statistics, against a plain solution of the mixed model."""

import numpy as np
import pytest
import torch

from fedgen.geometry import client_effects as effects
from fedgen.geometry.client_effects import fit_effects, remove_client_effects
from fedgen.geometry.heads import lda
from fedgen.geometry.statistics import pooled, statistics_of

CLASSES = 6
FEATURES = 24


def clients_with_domains(domain_size, seed=0):
    """Return the statistics of six clients with three classes each, and test samples of all classes in all domains."""
    generator = np.random.default_rng(seed)
    centres = 0.6 * generator.normal(size=(CLASSES, FEATURES))
    domains = domain_size * generator.normal(size=(CLASSES, FEATURES))

    def draw(client, y):
        return centres[y] + domains[client] + generator.normal(size=(len(y), FEATURES))

    uploads = []
    for client in range(CLASSES):
        y = np.repeat((client + np.arange(3)) % CLASSES, [150, 10, 10])
        uploads.append(statistics_of(draw(client, y), y, CLASSES))
    test_y = np.arange(1800) % CLASSES
    return uploads, draw(np.arange(1800) // 300, test_y), torch.tensor(test_y)


def correct(uploads):
    counts = torch.stack([upload.counts for upload in uploads])
    return remove_client_effects(pooled(uploads), counts, torch.stack([upload.means for upload in uploads]))


def gain_of_correction(domain_size):
    uploads, x, y = clients_with_domains(domain_size)
    plain, corrected = ((lda(pool)(x).argmax(1) == y).double().mean() for pool in (pooled(uploads), correct(uploads)))
    return corrected - plain


def test_a_head_stops_using_the_domain_as_a_cue_for_the_class():
    assert gain_of_correction(domain_size=1.0) > 0.2


def test_label_skew_alone_costs_at_most_half_a_point():
    assert gain_of_correction(domain_size=0.0) > -0.005


@pytest.mark.parametrize(("clients", "classes"), [(7, 3), (3, 8)])
def test_the_fit_equals_that_of_the_full_equations(clients, classes):
    generator = torch.Generator().manual_seed(clients)
    counts = torch.randint(0, 4, (clients, classes), generator=generator).double() * 5
    counts[0] = counts[:, 0] = 7
    means = torch.randn(clients, classes, 5, generator=generator).double() + torch.arange(clients)[:, None, None]
    means *= counts[..., None] > 0
    client, label = counts.nonzero().unbind(1)
    design = torch.cat([torch.ones(len(label), 1), torch.eye(classes)[label], torch.eye(clients)[client]], 1).double()
    sizes = [1, classes, clients]
    variances = torch.full((3,), effects.INITIAL_VARIANCE).double()
    for _ in range(effects.ITERATIONS):
        weights = 1 / (variances[2] + 1 / counts[client, label])
        prior = torch.cat([torch.zeros(1), 1 / variances[:2]]).repeat_interleave(torch.tensor(sizes))
        covariance = (design.T * weights @ design + prior.diag()).inverse()
        solution = covariance @ design.T * weights @ means[client, label]
        centre, class_effects, client_effects = solution.split(sizes)
        interactions = (variances[2] * weights)[:, None] * (means[client, label] - design @ solution)
        freedom = [part.sum() for part in (1 - prior * covariance.diagonal()).split(sizes)[1:]]
        freedom.append((variances[2] * weights * (1 - weights * (design @ covariance @ design.T).diagonal())).sum())
        squares = torch.stack([part.square().sum() for part in (class_effects, client_effects, interactions)])
        variances = (squares / 2.0 / torch.stack(freedom)).clamp_min(effects.SMALLEST_VARIANCE)
    fitted = fit_effects(counts, means, sample_variance=2.0)
    torch.testing.assert_close(fitted.class_means, centre + class_effects, atol=1e-6, rtol=0)
    torch.testing.assert_close(fitted.client_effects, client_effects, atol=1e-6, rtol=0)


def test_the_largest_system_does_not_grow_with_the_clients(monkeypatch):
    sizes = set()
    invert = torch.linalg.inv_ex
    monkeypatch.setattr(torch.linalg, "inv_ex", lambda matrix: sizes.add(len(matrix)) or invert(matrix))
    fit_effects(torch.ones(1000, 3).double(), torch.randn(1000, 3, 2).double(), sample_variance=1.0)
    assert sizes == {4}


@pytest.mark.parametrize("labels", [[[0, 0], [1, 1]], [[0], [0]]], ids=["no shared class", "single samples"])
def test_the_pool_is_unchanged_if_nothing_can_be_estimated(labels):
    generator = np.random.default_rng(0)
    uploads = [statistics_of(generator.normal(size=(len(y), 3)), y, 2) for y in labels]
    assert torch.equal(correct(uploads).means, pooled(uploads).means)


def test_empty_clients_and_classes_change_nothing():
    generator = np.random.default_rng(0)
    samples = [(generator.normal(size=(20, 3)) + client, np.arange(20) % 2) for client in range(3)]
    expected = correct([statistics_of(x, y, 2) for x, y in samples])
    padded = correct([statistics_of(x, y, 3) for x, y in [*samples, (np.zeros((0, 3)), np.zeros(0, int))]])
    torch.testing.assert_close(padded.means, torch.cat([expected.means, torch.zeros(1, 3)]))
    torch.testing.assert_close(padded.covariance(0), expected.covariance(0))
