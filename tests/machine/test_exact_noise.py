"""Noise on a grid: its laws, and what somebody sees who knows all data but one."""

from math import log2

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy.special import ive
from scipy.stats import chisquare, kstest
from scipy.stats import skellam as skellam_law

from fedgen.machine import exact_noise
from fedgen.machine.exact_noise import add_noise, discrete_normal, skellam
from fedgen.machine.random_generator import system_words


@pytest.mark.parametrize("deviation", [0.3, 1.0, 63.9, 4096.5, 2.0**28, 1.999 * 2.0**28])
def test_every_magnitude_has_the_probability_of_the_distribution(deviation: float) -> None:
    """By the whole numbers that decide: the chance of a cell, of a place in it, and of keeping it."""
    bits, ends, factors = exact_noise._cells(deviation)
    weights = np.diff([0, *map(int, ends), 1 << 64 - bits])
    random = np.random.default_rng(0)
    cells = np.repeat(np.arange(len(weights)), 5)
    sizes = cells * 2.0**bits + random.integers(0, 1 << bits, len(cells))
    distribution = np.exp(-0.5 * (sizes / deviation) ** 2)
    kept = distribution / np.exp(-0.5 * (cells * 2.0**bits / deviation) ** 2) * factors[cells] / 2.0**63
    assert kept.max() <= 1 + 1e-12
    chances = weights[cells].astype(np.float64) * kept
    sure = distribution > 1e-25
    np.testing.assert_allclose(chances[sure] / chances[0], distribution[sure] / distribution[0], rtol=1e-12)


@pytest.mark.parametrize("deviation", [0.4, 1.0, 5.5])
def test_integers_follow_the_discrete_normal_distribution(deviation: float) -> None:
    found = discrete_normal(deviation, 200_000)
    numbers = np.arange(-200, 201)
    distribution = np.exp(-0.5 * (numbers / deviation) ** 2)
    expected = distribution / distribution.sum() * len(found)
    counts = np.bincount(found.astype(np.int64) + 200, minlength=401)
    often = expected > 10
    rest = len(found) - expected[often].sum()
    assert chisquare([*counts[often], counts[~often].sum() + 1e-9], [*expected[often], rest + 1e-9]).pvalue > 1e-6


def test_noise_on_a_fine_grid_is_normal_and_never_the_same() -> None:
    one, other = (add_noise(torch.zeros(200, 100), 3.0) for _ in range(2))
    assert kstest(one.flatten().numpy() / 3.0 / exact_noise.MORE, "norm").pvalue > 1e-6
    assert abs(float((one * other).mean())) < 0.5
    assert not torch.equal(one, other)


@pytest.mark.parametrize("variance", [1e-9, 0.0026, 0.5, 2.75, 900.0, 5e4])
def test_skellam_probabilities_match_scipy(variance: float) -> None:
    ends = exact_noise._ends(variance)
    found = np.diff([0.0, *(end / 2.0**127 for end in ends)])
    sizes = np.arange(len(ends))
    np.testing.assert_allclose(found, ive(sizes, variance) * np.where(sizes, 2, 1), atol=1e-15)


@pytest.mark.release(unless=["1", "3"])
@pytest.mark.parametrize("parts", [1, 3, 100, 10_000])
def test_skellam_noise_shares_add_up_to_the_full_noise(parts: int) -> None:
    """However small each of them is."""
    whole = 2.5
    total = sum(skellam(system_words(40_000), whole / parts) for _ in range(parts)) if parts < 1000 else None
    if total is None:
        total = skellam(system_words(2_000 * parts), whole / parts).reshape(parts, -1).sum(0)
    numbers = np.arange(-6, 7)
    expected = skellam_law.pmf(numbers, whole / 2, whole / 2) * len(total)
    counts = np.array([(total == number).sum() for number in numbers])
    rest = [len(total) - counts.sum() + 1e-9], [len(total) - expected.sum() + 1e-9]
    assert chisquare([*counts, *rest[0]], [*expected, *rest[1]]).pvalue > 1e-6


def test_further_random_bits_break_ties_of_the_first_word(monkeypatch: pytest.MonkeyPatch) -> None:
    ends = exact_noise._ends(2.0)
    first = ends[3] >> 64
    words = np.array([first << 1, (first << 1) + 1], np.uint64)
    for low, size in ((0, 3), ((1 << 64) - 1, 4)):
        monkeypatch.setattr(exact_noise.secrets, "randbits", lambda bits, low=low: low)
        assert skellam(words, 2.0).tolist() == [size, -size]


@pytest.mark.ci
@given(st.floats(1e-6, 1e6), st.integers(0, 2**32))
@settings(max_examples=100, deadline=None)
def test_noisy_values_lie_on_a_grid_that_does_not_depend_on_the_data(deviation: float, seed: int) -> None:
    """Whatever was there, the same numbers can be sent: multiples of a step that follows from the deviation alone."""
    random = torch.Generator().manual_seed(seed)
    step = 2.0 ** (np.floor(log2(deviation * exact_noise.MORE)) - exact_noise.GRID_BITS)
    for size in (1e-3, 1.0, 1e4):
        sent = add_noise(size * deviation * torch.randn(50, generator=random, dtype=torch.float64), deviation)
        assert torch.equal(sent / step, (sent / step).round())


@pytest.mark.ci
def test_the_sum_of_many_noisy_values_is_exact() -> None:
    """So that it tells no more than the sum of the whole numbers does, in whatever order it was made."""
    parts = torch.stack([add_noise(torch.rand(20, dtype=torch.float64), 0.37) for _ in range(1000)])
    assert torch.equal(parts.sum(0), parts.flip(0).cumsum(0)[-1])


def test_a_standard_deviation_of_zero_adds_no_noise() -> None:
    exact = torch.tensor([0.1, 1e-30])
    assert torch.equal(add_noise(exact, 0.0), exact.double())


def test_simulated_noise_is_repeatable() -> None:
    normal = torch.tensor([1.0, -0.5])
    torch.testing.assert_close(
        add_noise(torch.ones(2), 2.0, normal), torch.tensor([3.002, -0.001]).double(), atol=1e-6, rtol=0
    )


@pytest.mark.parametrize("deviation", [128.0, 4096.5, 2.0**28])
def test_a_proposal_is_accepted_with_the_ratio_of_target_to_proposal_probability(
    deviation: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The coin lies just above that ratio for the last magnitude of a cell, and just below it for the one before."""
    bits, ends, factors = exact_noise._cells(deviation)
    weights = np.diff([0, *map(int, ends)])

    def proposal(cell: int, margin: float) -> list[int]:
        size = ((cell + 1) << bits) - 1
        ratio = np.exp(-0.5 * (size / deviation) ** 2) * weights[0] / weights[cell] * factors[0]
        return [(int(ends[cell]) << bits) - 1, int(ratio * margin) << 1]

    words = np.array([proposal(201, 1 + 1e-12), *[proposal(200, 1 - 1e-12)] * 4], np.uint64).T
    monkeypatch.setattr(exact_noise, "system_words", lambda count: words)
    assert discrete_normal(deviation, 1) == (201 << bits) - 1
