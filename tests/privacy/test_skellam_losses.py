"""What Skellam noise loses exactly, against what the ledger charges: that of Gaussian noise with the same deviation."""

from collections.abc import Iterable

import numpy as np
import pytest
from scipy.special import ive

from fedgen.plugins.tables.schema import Column
from fedgen.plugins.tables.synthetic.counts import Budget, Counting, SumRelease
from fedgen.plugins.tables.synthetic.grid import ColumnGrid
from fedgen.privacy.accountant import epsilon, multiplier_for

FINE, SIZE = 1e-4, 1 << 19
"""Steps of the grid of losses, as parts of epsilon, and how many there are."""

DELTA = 1e-5


def losses(sums: SumRelease, step: float) -> np.ndarray:
    """The law on the grid, after a Fourier transform, of what all sums lose that one row changes by the most.

    Source: V. Doroshenko et al., Connect the dots: tighter discrete approximations of privacy loss distributions, arXiv
    2207.04380 (2022), whose rounding never makes a loss smaller.
    """
    variance = sums.deviation**2
    reach = int(14 * sums.deviation + 45)
    chances = ive(np.abs(np.arange(-reach, reach + 1)), variance)  # exp(-v) I_k(v)
    chances /= chances.sum()
    most = int(sums.most)
    with_row, without = chances[:-most], chances[most:]
    known = (with_row > 1e-290) & (without > 1e-290)
    loss = np.log(with_row[known] / without[known])
    place = np.floor(loss / step).astype(int)
    share = np.expm1(place * step - loss) / np.expm1(-step)
    grid = np.zeros(SIZE)
    np.add.at(grid, place % SIZE, with_row[known] * (1 - share))
    np.add.at(grid, (place + 1) % SIZE, with_row[known] * share)
    return np.fft.rfft(grid) ** sums.changed


def exact_epsilon(released: Iterable[SumRelease], about: float) -> float:
    """Of all sums together."""
    step = FINE * about
    together = np.prod([losses(sums, step) for sums in released], axis=0)
    chances = np.fft.irfft(together, SIZE).clip(0)
    loss = np.fft.fftfreq(SIZE, 1 / SIZE) * step
    low, high = 0.0, 2 * about
    while high - low > 1e-4:
        middle = (low + high) / 2
        over = loss > middle
        lost = (chances[over] * -np.expm1(middle - loss[over])).sum()
        low, high = (middle, high) if lost > DELTA else (low, middle)
    return high


@pytest.mark.ci
def test_exact_losses_are_those_of_gaussian_noise_where_it_is_fine() -> None:
    deviation = 40 * multiplier_for(3.0, DELTA)
    assert exact_epsilon([SumRelease("", 1600, deviation)], 3.0) == pytest.approx(3.0, abs=0.02)


@pytest.mark.ci
@pytest.mark.parametrize("wanted", [0.5, 1.0, 3.0, 10.0])
@pytest.mark.parametrize(
    ("numbers", "names", "open", "digits"),
    [(2, 0, 0, 0), (1, 1, 0, 0), (2, 3, 1, 0), (0, 6, 0, 0), (10, 5, 0, 0), (30, 30, 3, 0), (2, 0, 2, 2), (6, 2, 0, 6)],
)
def test_all_exchanges_lose_no_more_than_the_ledger_says(
    numbers: int, names: int, open: int, digits: int, wanted: float
) -> None:
    """open: columns of numbers without a range.  digits: those of which no schema says how many they have."""
    ranges = [{} if place < open else {"low": 0.0, "high": 100.0} for place in range(numbers)]
    decimals = [None if place < digits else 0 for place in range(numbers)]
    columns = [
        Column(f"n{place}", "feature", decimals=own, **ends)
        for place, (own, ends) in enumerate(zip(decimals, ranges, strict=True))
    ]
    grids = [ColumnGrid.of(column) for column in columns]
    grids += [
        ColumnGrid.of(Column(f"c{place}", "feature", "category", categories=("a", "b", "c"))) for place in range(names)
    ]
    counting = Counting(tuple(grids), 2, Budget(multiplier_for(wanted, DELTA)), undeclared=tuple(columns[:digits]))
    released = [sums for _, sums in counting.released]
    charged = epsilon(sum(1 / sums.multiplier**2 for sums in released) ** -0.5, DELTA)
    assert charged == pytest.approx(wanted, rel=1e-3)
    assert exact_epsilon(released, wanted) <= charged + 1e-3
