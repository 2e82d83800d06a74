"""Krum's fast path, which only bounds the distances, selects the same updates as exact distances in float64."""

from collections.abc import Iterator
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from compiled import needs_kernels
from hypothesis import example, given, settings
from hypothesis import strategies as st
from torch import Tensor

from fedgen.aggregation import distance_bounds, krum
from fedgen.aggregation.base import GramRule, finite_gram, squared_distances
from fedgen.aggregation.distance_bounds import PIECE, Rough, bound_distances, plain
from fedgen.aggregation.krum import Krum, MultiKrum, best_rows, krum_order
from fedgen.contracts import Context
from fedgen.machine.native.library import products
from fedgen.parameters import Array
from fedgen.rows import LocalRows

KINDS = ("apart", "offset", "near", "copies", "one column", "huge", "tiny", "denormal", "mixed", "zeros", "ladder")


def rows_of(kind: str, n: int, d: int, seed: int) -> Tensor:
    draw = np.random.default_rng(seed)
    rows = draw.standard_normal((n, d))
    if kind == "offset":
        rows = 1e3 + rows * draw.uniform(1, 1.01, (n, 1))
    elif kind == "near":
        rows = rows[0] + 10.0 ** draw.uniform(-7, -1) * rows
    elif kind == "copies":
        rows = rows[draw.integers(0, n // 2, n)]
    elif kind == "one column":
        rows = np.tile(rows[0], (n, 1))
        rows[:, draw.integers(d)] += 10.0 ** draw.integers(-6, 3) * draw.integers(0, n, n)
    elif kind == "ladder":  # equal steps: many scores tie but for rounding
        rows = rows[0] + np.arange(n)[:, None] * rows[1]
    elif kind == "mixed":
        rows = rows * 10.0 ** draw.uniform(-30, 18, (n, 1))
    elif kind in ("huge", "tiny", "denormal", "zeros"):
        rows = rows * {"huge": 1e37, "tiny": 1e-25, "denormal": 1e-41, "zeros": 0.0}[kind]
    return torch.from_numpy(rows.astype(np.float32))


@pytest.fixture(autouse=True, scope="module", params=["numpy", pytest.param("kernels", marks=needs_kernels)])
def _multiplied_by(request: pytest.FixtureRequest) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patched:
        if request.param == "numpy":
            patched.setattr(distance_bounds, "missing", lambda: "not asked for")
        yield


@pytest.mark.ci
@needs_kernels
@given(st.integers(1, 30), st.integers(0, 5_000), st.booleans(), st.integers(0, 10_000))
@settings(max_examples=100, deadline=None)
def test_kernels_multiply_as_closely_as_numpy(n: int, d: int, centred: bool, seed: int) -> None:
    draw = np.random.default_rng(seed)
    rows = draw.standard_normal((n, d + 3)).astype(np.float32)[:, 2 : 2 + d]
    centre = rows[-1] if centred else None
    exact = rows.astype(np.float64) - (0 if centre is None else centre)
    lengths = np.linalg.norm(exact, axis=1)
    for multiply in (products, plain):
        error = np.abs(multiply(rows, centre) - exact @ exact.T)
        assert (error <= (PIECE + 2) * 2.0**-24 * 1.01 * np.outer(lengths, lengths)).all()


@needs_kernels
def test_kernels_take_rows_of_any_strides() -> None:
    rows = rows_of("apart", 40, 12, 0).numpy()
    for turned in (rows.T, rows[::-1], rows[:, ::2], rows[:0]):
        np.testing.assert_allclose(products(turned, None), turned @ turned.T, rtol=1e-5, atol=1e-5)


def of_float64(rows: LocalRows) -> Array:
    return squared_distances(finite_gram(rows))


cases = given(st.sampled_from(KINDS), st.integers(5, 12), st.integers(1, 700), st.integers(0, 10_000))


@pytest.mark.ci
@cases
@settings(max_examples=150, deadline=None)
def test_the_distances_of_float64_lie_between_the_bounds(kind: str, n: int, d: int, seed: int) -> None:
    rows = LocalRows(rows_of(kind, n, d, seed), slice=64)
    found = bound_distances(rows, lambda begun: False)
    if found is not None:
        exact = of_float64(rows)
        assert (found.low <= exact).all()
        assert (exact <= found.high).all()


@pytest.mark.ci
@cases
@example("near", 9, 700, 1)
@settings(max_examples=250, deadline=None)
def test_chosen_rows_are_those_of_float64(kind: str, n: int, d: int, seed: int) -> None:
    rows, f = LocalRows(rows_of(kind, n, d, seed), slice=64), (n - 3) // 2
    for count in (1, n - f - 2):
        found = best_rows(rows, f, count)
        assert found is None or set(found.rows) == set(krum_order(of_float64(rows), f)[:count])


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("rule", [Krum(), MultiKrum(), MultiKrum(select=2)])
def test_aggregates_have_the_bits_of_float64(rule: krum.ByScore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(krum, "SLICE", 0)
    monkeypatch.setattr(krum, "best_rows", counted := Counted())
    for kind in KINDS:
        for seed in range(5):
            data = rows_of(kind, 9, 300, seed)
            data[:, :2] = torch.tensor([-0.0, 1e-42])
            rows, weights = LocalRows(data, slice=128), torch.ones(9, dtype=torch.float64)
            context = Context.of_rows(data, 2)
            fast, plain = rule.aggregate(rows, weights, context), GramRule.aggregate(rule, rows, weights, context)
            assert fast.aggregate.view(torch.int32).equal(plain.aggregate.view(torch.int32)), kind
            assert fast.coefficients is not None
            assert plain.coefficients is not None
            assert fast.coefficients.equal(plain.coefficients)
            torch.testing.assert_close(
                fast.diagnostics.scalars["residual"], plain.diagnostics.scalars["residual"], rtol=1e-4, atol=1e-30
            )
    assert counted.settled > 10


class Counted:
    settled = 0

    def __call__(self, rows: LocalRows, f: int, count: int) -> krum.BestRows | None:
        found = best_rows(rows, f, count)
        self.settled += found is not None
        return found


def test_near_ties_are_resolved_without_computing_all_distances(monkeypatch: pytest.MonkeyPatch) -> None:
    """Scores that differ by 1e-5 are open after the first pass; the second tells them from the common neighbours."""
    draw = np.random.default_rng(0)
    data = draw.standard_normal((12, 3_000)).astype(np.float32)
    data[1] = data[0] + np.float32(0.02) * draw.standard_normal(3_000).astype(np.float32)
    data[:2] *= 0.3
    rows = LocalRows(torch.from_numpy(data), slice=1_024)
    asked = Mock(side_effect=distance_bounds.least_of)
    monkeypatch.setattr(krum, "least_of", asked)
    found = best_rows(rows, 2, 1)
    asked.assert_called_once()
    assert found is not None
    assert found.rows.tolist() == krum_order(of_float64(rows), 2)[:1].tolist()


@pytest.mark.parametrize("value", [float("nan"), float("inf"), 3e38])
def test_values_that_float32_cannot_multiply_fall_back_to_float64(value: float) -> None:
    rows = rows_of("apart", 7, 100, 0)
    rows[3, 70] = value
    assert best_rows(LocalRows(rows, slice=64), 2, 1) is None
    assert not bool(Rough(100)(rows.double()).isfinite().any())
