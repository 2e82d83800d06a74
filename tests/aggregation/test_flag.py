"""The Flag Aggregator: its Gram form against the paper's algorithm, and how its forms behave under attack."""

from itertools import pairwise

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from plain_flag import plain_flag

from fedgen.aggregation.flag import Flag
from fedgen.aggregation.voices import Voices


def draw_updates(n, d, seed):
    return np.random.default_rng(seed).normal(size=(n, d)) + 0.5


@pytest.mark.ci
@given(
    n=st.integers(2, 12),
    d=st.integers(13, 40),
    form=st.sampled_from(["unit", "paper"]),
    length=st.sampled_from(["median", "unit"]),
    iterations=st.sampled_from([1, 2, 5]),
    seed=st.integers(0, 999),
)
@settings(max_examples=100)
def test_the_gram_form_equals_the_singular_value_form(n, d, form, length, iterations, seed):
    updates = draw_updates(n, d, seed)
    parameters = {"form": form, "length": length, "iterations": iterations}
    aggregate = Flag(**parameters)(updates).aggregate
    np.testing.assert_allclose(aggregate, plain_flag(updates, **parameters), rtol=1e-9, atol=1e-9)


@pytest.mark.ci
@given(
    n=st.integers(2, 8),
    d=st.integers(9, 30),
    regularisation=st.sampled_from([0.5, 4.0]),
    pairs=st.sampled_from(["paper", "code"]),
    seed=st.integers(0, 99),
)
@settings(max_examples=100)
def test_the_two_forms_also_agree_with_pairwise_regularisation(n, d, regularisation, pairs, seed):
    updates = draw_updates(n, d, seed)
    parameters = {"regularisation": regularisation, "pairs": pairs, "iterations": 1}
    aggregate = Flag(**parameters)(updates).aggregate
    np.testing.assert_allclose(aggregate, plain_flag(updates, **parameters), rtol=1e-6, atol=1e-6)


def test_the_objective_never_rises_from_one_iteration_to_the_next():
    updates = draw_updates(12, 40, seed=9)
    objectives = []
    for iterations in range(1, 8):
        explained_variances = Flag(iterations=iterations)(updates).diagnostics.by_row["value"]
        objectives.append(float((1 - explained_variances).clamp_min(0).sqrt().sum()))
    assert all(later <= earlier + 1e-9 for earlier, later in pairwise(objectives))


def test_a_huge_update_dominates_the_paper_form_but_not_the_unit_form():
    updates = draw_updates(9, 20, seed=8)
    updates[0] *= 1e6
    largest_honest_norm = np.linalg.norm(updates[1:], axis=1).max()
    assert np.linalg.norm(Flag(form="paper")(updates, f=1).aggregate) > 1e3 * largest_honest_norm
    assert np.linalg.norm(Flag(form="unit")(updates, f=1).aggregate) < largest_honest_norm


@pytest.mark.parametrize(("noise_scale", "max_ratio"), [(0.1, 0.6), (100.0, 0.1)])
def test_uniform_noise_shifts_the_weighted_form_less_than_the_unit_form(noise_scale, max_ratio):
    generator = torch.Generator().manual_seed(0)
    updates = 0.02 * (torch.randn(2000, generator=generator) + 3 * torch.randn(15, 2000, generator=generator))
    updates[:3] = noise_scale * torch.rand(3, 2000, generator=generator)
    unit_shift = Flag(form="unit")(updates, f=3).aggregate.mean()
    weighted_shift = Flag(form="weighted")(updates, f=3).aggregate.mean()
    assert abs(weighted_shift) < max_ratio * unit_shift


@pytest.mark.parametrize("parameters", [{}, {"rank": 2, "length": "unit"}, {"iterations": 3, "form": "paper"}])
def test_the_rank_and_the_iterations_are_those_of_the_singular_value_form(parameters):
    updates = draw_updates(8, 20, seed=3)
    np.testing.assert_allclose(Flag(**parameters)(updates).aggregate, plain_flag(updates, **parameters), atol=1e-9)


def test_the_weighted_form_leaves_excluded_updates_out_of_its_subspace_and_its_norm():
    updates = draw_updates(10, 30, seed=4)
    updates[:2] *= 1e3
    shares = Voices()(updates, f=2).diagnostics.by_row["voice"].numpy()
    assert (shares > 0).tolist() == [False] * 2 + [True] * 8
    norms = np.linalg.norm(updates[2:], axis=1)
    directions = updates[2:] / norms[:, None]
    basis = np.linalg.svd(directions)[2][:6]
    expected = np.median(norms) * (shares[2:] @ directions) @ basis.T @ basis
    np.testing.assert_allclose(Flag(form="weighted")(updates, f=2).aggregate, expected, atol=1e-8)
