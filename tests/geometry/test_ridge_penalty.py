"""The ridge head chooses its penalty from the statistics."""

import numpy as np
import pytest
import torch

from fedgen.geometry import heads
from fedgen.geometry.heads import ridge
from fedgen.geometry.statistics import statistics_of


def gaussian_classes(samples, features):
    generator = np.random.default_rng(0)
    y = torch.arange(samples) % 4
    return torch.tensor(0.3 * generator.normal(size=(4, features))[y] + generator.normal(size=(samples, features))), y


@pytest.mark.parametrize("samples", [40, 96, 140, 1000])
def test_the_automatic_penalty_is_near_the_best_for_any_number_of_samples(samples):
    x, y = gaussian_classes(3000, 96)
    statistics = statistics_of(x[:samples], y[:samples], 4)

    def accuracy(penalty):
        return (ridge(statistics, penalty)(x[1000:]).argmax(1) == y[1000:]).double().mean()

    assert accuracy("auto") > max(map(accuracy, [0.03, 0.3, 3.0, 30.0])) - 0.03


@pytest.mark.parametrize("features", [8, 80], ids=["dense", "factored"])
def test_it_chooses_as_cross_validation_on_the_samples_does(features):
    x, y = gaussian_classes(40, features)
    centred = x - x.mean(0)
    targets = torch.eye(4).double()[y]
    scatter = centred.T @ centred
    errors = []
    for penalty in heads.CANDIDATE_PENALTIES * scatter.trace() / features:
        smoother = centred @ torch.linalg.solve(scatter + penalty * torch.eye(features), centred.T) + 1 / len(y)
        free_share = (1 - heads.PARAMETER_COST * smoother.trace() / len(y)).clamp_min(0)
        errors.append((targets - smoother @ targets).square().sum() / free_share.square())
    expected = float(heads.CANDIDATE_PENALTIES[torch.stack(errors).argmin()])
    statistics = statistics_of(x, y, 4)
    assert torch.equal(ridge(statistics).weight, ridge(statistics, expected).weight)
