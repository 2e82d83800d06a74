"""The fast paths of the rules that search among subsets choose the rows of their plain forms, with bounded work."""

from itertools import combinations
from unittest.mock import patch

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgen import aggregate
from fedgen.aggregation import dnc, vertex_cover


def draw_rows(count, columns=200, seed=0):
    return np.random.default_rng(seed).normal(size=(count, columns))


def chosen_by(rule, rows, **parameters):
    return aggregate(rows, rule, **parameters).coefficients.nonzero().flatten().tolist()


@pytest.mark.ci
@settings(max_examples=100)
@given(st.integers(1, 10), st.sampled_from([0.1, 0.3, 0.5, 0.8]), st.integers(0, 999))
def test_a_cover_is_found_exactly_if_there_is_one(nodes, density, seed):
    upper = np.triu(np.random.default_rng(seed).random((nodes, nodes)) < density, 1)
    edges = upper | upper.T
    subsets = (rest for size in range(1, nodes + 1) for rest in combinations(range(nodes), size))
    least = nodes - max(len(rest) for rest in subsets if not edges[np.ix_(rest, rest)].any())
    budgets = range(-1, nodes)
    assert [vertex_cover.has_cover(edges, budget) for budget in budgets] == [budget >= least for budget in budgets]


def test_mda_branches_rarely_among_many_similar_updates():
    with patch.object(vertex_cover, "_reduce", wraps=vertex_cover._reduce) as branches:
        assert len(chosen_by("mda", draw_rows(300), f=60)) == 240
    assert branches.call_count < 1000


@pytest.mark.parametrize("rows", [draw_rows(130), draw_rows(130, columns=2), np.eye(130)], ids=["wide", "flat", "tied"])
def test_dnc_needs_only_the_leading_eigenvector(rows):
    centred = rows - rows.mean(0)
    inner = centred @ centred.T
    vector = dnc._leading_eigenvector(inner)
    np.testing.assert_allclose(inner @ vector, np.linalg.eigvalsh(inner)[-1] * vector, atol=1e-9)
    assert np.linalg.norm(vector) == pytest.approx(1)


@given(st.integers(7, 25), st.integers(1, 3), st.integers(2, 40), st.integers(0, 999))
def test_smea_prunes_no_better_subset(count, f, columns, seed):
    rows = draw_rows(count, columns, seed)
    left = [*range(count)]
    for _ in range(f):
        left = min(combinations(left, len(left) - 1), key=lambda kept: np.linalg.eigvalsh(np.cov(rows[[*kept]].T))[-1])
    assert chosen_by("smea", rows, f=f, subsets=1) == [*left]


def test_smea_decomposes_few_subsets():
    with patch("numpy.linalg.eigvalsh", wraps=np.linalg.eigvalsh) as decompositions:
        chosen_by("smea", draw_rows(120), f=4)
    shapes = [call.args[0].shape for call in decompositions.call_args_list]
    assert 0 < sum(shape[0] for shape in shapes if shape[-1] > 100) < 4 * 120 / 2
