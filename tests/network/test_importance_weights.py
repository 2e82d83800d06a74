"""Under selection by size, a client's weight is its samples divided by its probability of being selected."""

import numpy as np
import pytest
import torch

from fedgen import Experiment, registry
from fedgen.federation import Federation

COUNTS = torch.tensor([5, 10, 20, 40, 80, 160, 320])


@pytest.mark.parametrize("cohort", [1, 3, 6])
def test_the_probabilities_match_draws_without_replacement(cohort):
    draw, shares = np.random.default_rng(0), (COUNTS.double() / COUNTS.sum()).numpy()
    drawn = [draw.choice(len(COUNTS), cohort, replace=False, p=shares) for _ in range(4000)]
    frequencies = np.bincount(np.concatenate(drawn), minlength=len(COUNTS)) / len(drawn)
    probabilities = registry.find("selection", "by_size").probabilities(COUNTS, cohort)
    assert float(probabilities.sum()) == pytest.approx(cohort)
    np.testing.assert_allclose(probabilities, frequencies, atol=0.07)


def weights_of(cohort, **tables):
    data = {"clients": 40, "partition": {"name": "dirichlet", "alpha": 0.1}}
    federation = Federation(Experiment(data=data, federation={"selection": "by_size", "cohort": cohort}, **tables))
    weights, counts = federation.run_info.weights.double(), federation.counts.double()
    return weights / weights.sum(), counts / counts.sum()


def test_weights_are_about_equal_in_a_small_cohort():
    weights, shares = weights_of(2)
    assert weights.max() < 1.2 * weights.min()
    assert shares.max() > 5 * shares.min()


def test_weights_follow_the_samples_if_all_take_part():
    torch.testing.assert_close(*weights_of(1.0))


@pytest.mark.parametrize("tables", [{"aggregation": {"weights": "samples"}}, {"training": {"method": "scaffold"}}])
def test_written_weights_and_methods_that_remember_all_clients_keep_the_samples(tables):
    torch.testing.assert_close(*weights_of(2, **tables))
