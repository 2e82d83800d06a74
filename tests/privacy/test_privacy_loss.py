"""Epsilon of releases that are made of a share of the units, against dp-accounting and against what must hold."""

from collections.abc import Sequence
from math import log1p, sqrt
from time import process_time

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgen.privacy.accountant import Sampled, compose_epsilon, epsilon, epsilon_of_losses, multiplier_for
from fedgen.privacy.ledger import PrivacyCost

OF_DP_ACCOUNTING = {
    (0.5, 0.01, 10, 1e-05): 4.3606, (0.5, 0.01, 10, 1e-09): 8.75829, (0.5, 0.1, 100, 1e-05): 31.371,
    (0.5, 0.1, 100, 1e-09): 46.1623, (0.7, 0.01, 1000, 1e-05): 4.61829, (0.7, 0.01, 1000, 1e-09): 7.83959,
    (1, 0.01, 1000, 1e-05): 1.82824, (1, 0.01, 1000, 1e-09): 2.98959, (1, 0.01, 10000, 1e-05): 6.18774,
    (1, 0.01, 10000, 1e-09): 8.76544, (1, 0.1, 100, 1e-05): 7.0466, (1, 0.1, 100, 1e-09): 10.834,
    (1, 0.5, 20, 1e-05): 15.1233, (1, 0.5, 20, 1e-09): 21.4668, (1, 0.001, 100000, 1e-05): 1.63803,
    (1, 0.001, 100000, 1e-09): 2.42702, (2, 0.05, 1000, 1e-05): 3.69974, (2, 0.05, 1000, 1e-09): 5.34886,
    (2, 0.5, 50, 1e-05): 9.47359, (2, 0.5, 50, 1e-09): 13.2734, (4, 0.1, 500, 1e-05): 2.34072,
    (4, 0.1, 500, 1e-09): 3.4288, (4, 0.9, 10, 1e-05): 3.01136, (4, 0.9, 10, 1e-09): 4.34642,
    (10, 0.3, 1000, 1e-05): 4.14487, (10, 0.3, 1000, 1e-09): 5.8738, (0.3, 0.02, 5, 1e-05): 15.9862,
    (0.3, 0.02, 5, 1e-09): 28.8794, (1.3, 0.0001, 1000, 1e-05): 0.00690643, (1.3, 0.0001, 1000, 1e-09): 0.0145326,
    (50, 0.2, 10000, 1e-05): 1.55569, (50, 0.2, 10000, 1e-09): 2.29499, (0.8, 0.99, 3, 1e-05): 10.9845,
    (0.8, 0.99, 3, 1e-09): 14.8112, (0.6, 0.004, 15000, 1e-05): 10.3847, (0.6, 0.004, 15000, 1e-09): 15.5156,
}  # fmt: skip
"""(multiplier, rate, times, delta) -> epsilon by dp-accounting 0.6.0, in an environment of its own:

from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent, SelfComposedDpEvent
from dp_accounting.pld import PLDAccountant
accountant = PLDAccountant(value_discretization_interval=1e-4)  # 2e-6 for the rate of 0.0001
accountant.compose(SelfComposedDpEvent(PoissonSampledDpEvent(rate, GaussianDpEvent(multiplier)), times))
accountant.get_epsilon(delta)
"""


@pytest.mark.parametrize("case", OF_DP_ACCOUNTING, ids=str)
def test_sampling_amplifies_as_dp_accounting_has_it(case: tuple[float, float, int, float]) -> None:
    multiplier, rate, times, delta = case
    found = compose_epsilon((PrivacyCost("steps", multiplier, rate=rate, times=times),), delta)
    assert found == pytest.approx(OF_DP_ACCOUNTING[case], rel=2e-3)


def test_different_releases_compose_as_in_dp_accounting() -> None:
    """1,000 of (1.0, 0.01), one of (2.0, 1) and 7 of (4.0, 0.3)."""
    entries = (
        PrivacyCost("a", 1.0, rate=0.01, times=1000),
        PrivacyCost("b", 2.0),
        PrivacyCost("c", 4.0, rate=0.3, times=7),
    )
    assert compose_epsilon(entries, 1e-5) == pytest.approx(2.905117, rel=2e-3)


@pytest.mark.ci
@given(st.floats(0.3, 30), st.floats(1e-3, 1), st.integers(1, 300), st.sampled_from([1e-3, 1e-6, 1e-12]))
@settings(max_examples=10, deadline=None)
def test_subsampling_lowers_epsilon_and_a_higher_rate_or_count_never_does(
    multiplier: float, rate: float, times: int, delta: float
) -> None:
    def cost(share: float, count: int) -> float:
        return compose_epsilon((PrivacyCost("steps", multiplier, rate=share, times=count),), delta)

    found = cost(rate, times)
    assert found <= epsilon(multiplier / sqrt(times), delta) * 1.001 + 1e-9
    assert found <= cost(min(1.0, rate * 1.5), times) * 1.001 + 1e-9
    assert found <= cost(rate, times + 1) * 1.001 + 1e-9


def test_one_subsampled_release_matches_the_closed_form() -> None:
    """epsilon' = log(1 + q (e^epsilon - 1)) at delta q (Balle, Barthe and Gaboardi 2018, theorem 8)."""
    spent = epsilon(1.0, 1e-5)
    found = compose_epsilon((PrivacyCost("a mean", 1.0, rate=0.1),), 1e-6)
    assert found == pytest.approx(log1p(0.1 * (2.718281828459045**spent - 1)), rel=1e-3)


@pytest.mark.parametrize(("wanted", "rate", "times"), [(1.0, 0.01, 500), (8.0, 0.2, 30), (300.0, 0.5, 10)])
def test_the_multiplier_of_many_releases_meets_the_target(wanted: float, rate: float, times: int) -> None:
    multiplier = multiplier_for(wanted, 1e-5, rate, times)
    assert compose_epsilon((PrivacyCost("steps", multiplier, rate=rate, times=times),), 1e-5) <= wanted
    assert compose_epsilon((PrivacyCost("steps", multiplier * 0.99, rate=rate, times=times),), 1e-5) > wanted


@pytest.mark.ci
@given(
    st.lists(
        st.tuples(st.floats(0.2, 10), st.integers(-50, 0).map(lambda tenths: 10 ** (tenths / 10)), st.integers(1, 6)),
        min_size=1,
        max_size=3,
    ),
    st.sampled_from([1e-2, 1e-4, 1e-7]),
)
@settings(max_examples=20, deadline=None)
def test_epsilon_is_between_those_of_losses_rounded_down_and_up(
    releases: list[tuple[float, float, int]], delta: float
) -> None:
    widths = [times * (1 + 14 * deviation) / deviation**2 for deviation, _, times in releases]
    step = max(sum(widths) / 2**14, 1e-3)
    found = epsilon_of_losses(releases, delta)
    least, most = (_plainly(releases, delta, step, up) for up in (False, True))
    assert least - step <= found <= most * 1.002 + step


def _plainly(releases: Sequence[tuple[float, float, int]], delta: float, step: float, up: bool) -> float:
    """Every loss is rounded to a multiple of the step, and their laws are convolved."""
    found = []
    for leaves in (True, False):
        distributions = []
        for deviation, rate, times in releases:
            part = Sampled(deviation, rate, times, leaves)
            edges = np.linspace(-7 * deviation, 1 + 7 * deviation, 20_001)
            masses = np.exp(part.log_density((edges[1:] + edges[:-1]) / 2)) * (edges[1] - edges[0])
            losses = np.sort(np.stack([part.losses(edges[1:]), part.losses(edges[:-1])]), 0) / step
            places = (np.ceil(losses[1]) if up else np.floor(losses[0])).astype(int)
            distributions += [(places.min(), np.bincount(places - places.min(), masses))] * times
        size = sum(len(distribution) for _, distribution in distributions)
        together = np.prod([np.fft.rfft(distribution, size) for _, distribution in distributions], 0)
        summed = np.fft.irfft(together, size).clip(0)
        losses = step * (sum(first for first, _ in distributions) + np.arange(size))
        low, high = 0.0, max(step, losses[-1])
        for _ in range(20):
            middle = (low + high) / 2
            above = (summed * -np.expm1(np.minimum(middle - losses, 0))).sum() > delta
            low, high = (middle, high) if above else (low, middle)
        found.append(low)
    return max(found)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("wanted", "delta", "rate", "times", "multiplier"),
    [
        (2.0, 1e-7, 1e-5, 1_000, 0.3962),
        (1.0, 1e-9, 1e-5, 10_000, 0.5249),
        (8.0, 1e-5, 1e-6, 100, 0.1793),
        (0.5, 1e-12, 1e-3, 100_000, 4.133),
        (0.1, 1e-6, 1e-5, 1_000_000, 0.6885),
        (50.0, 1e-5, 1e-5, 10, 0.1003),
    ],
)
def test_noise_is_calibrated_in_seconds_at_small_sampling_rates(
    wanted: float, delta: float, rate: float, times: int, multiplier: float
) -> None:
    """Multipliers by a grid of losses with steps of a thousandth of a typical one, which took minutes."""
    began = process_time()
    assert multiplier_for(wanted, delta, rate, times) == pytest.approx(multiplier, rel=2e-3)
    assert process_time() - began < 10
