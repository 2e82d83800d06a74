"""Drawn rows whose values meet as often as their mixture expects."""

from itertools import combinations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgen.plugins.tables.synthetic.balancing import balance_bins, marks_of

SIZES, NAMED = (4, 9, 3, 20), (True, False, False, True)


def mixture(seed: int, kinds: int = 5) -> tuple[np.ndarray, list[np.ndarray]]:
    random = np.random.default_rng(seed)
    return random.dirichlet(np.full(kinds, 3.0)), [random.dirichlet(np.ones(size), kinds) for size in SIZES]


def by_chance(weights, distributions, rows: int, random: np.random.Generator) -> tuple[np.ndarray, np.ndarray]:
    kinds = random.choice(len(weights), rows, p=weights)
    return np.stack(
        [(random.random((rows, 1)) > distribution.cumsum(1)[kinds, :-1]).sum(1) for distribution in distributions], 1
    ), kinds


def squared_errors(numbers: np.ndarray, weights, distributions) -> float:
    """What swaps are to lower, pair by pair."""
    marks = [marks_of(weights @ distribution, named) for distribution, named in zip(distributions, NAMED, strict=True)]
    total = 0.0
    for i, j in combinations(range(len(distributions)), 2):
        expected = len(numbers) * marks[i].T @ (distributions[i].T * weights) @ distributions[j] @ marks[j]
        total += np.square(marks[i][numbers[:, i]].T @ marks[j][numbers[:, j]] - expected.round()).sum()
    return total


@pytest.mark.ci
@given(st.integers(0, 1_000), st.integers(1, 300), st.integers(1, 20))
@settings(max_examples=60, deadline=None)
def test_every_component_keeps_its_values_and_no_swap_does_harm(seed: int, rows: int, kinds: int) -> None:
    random = np.random.default_rng(seed)
    weights, distributions = mixture(seed, kinds)
    before, of_rows = by_chance(weights, distributions, rows, random)
    after = balance_bins(before, of_rows, weights, distributions, NAMED, random)
    for kind in range(kinds):
        np.testing.assert_array_equal(np.sort(after[of_rows == kind], 0), np.sort(before[of_rows == kind], 0))
    assert squared_errors(after, weights, distributions) <= squared_errors(before, weights, distributions)


@pytest.mark.parametrize("rows", [300, 5_000])
def test_balancing_reduces_spurious_relations_of_columns(rows: int) -> None:
    random = np.random.default_rng(0)
    weights, distributions = mixture(0)
    before, kinds = by_chance(weights, distributions, rows, random)
    after = balance_bins(before, kinds, weights, distributions, NAMED, random)
    assert squared_errors(after, weights, distributions) < squared_errors(before, weights, distributions) / 5


@pytest.mark.release
def test_a_single_row_is_still_a_sample_of_the_mixture() -> None:
    """Also in three columns at once, of which swaps know nothing; the place of a row among the others tells nothing."""
    random = np.random.default_rng(0)
    weights, distributions = mixture(0)
    tables = [
        balance_bins(*by_chance(weights, distributions, 200, random), weights, distributions, NAMED, random)
        for _ in range(100)
    ]
    expected = np.einsum("k,ka,kb,kc->abc", weights, *distributions[:3]).ravel()
    for part in (slice(0, 20), slice(0, 200)):
        rows = np.concatenate([table[part] for table in tables])
        counts = np.bincount(np.ravel_multi_index(rows[:, :3].T, SIZES[:3]), minlength=len(expected))
        assert (np.square(counts - len(rows) * expected) / (len(rows) * expected)).mean() < 1.4
