"""Noise is taken out of the sums of a table before the fit, and relations stay."""

import numpy as np
import pytest
from scipy.stats import spearmanr

from fedgen.plugins.tables.schema import Column, Schema
from fedgen.plugins.tables.synthetic.bins import Pairs
from fedgen.plugins.tables.synthetic.counts import PAIRS, ROWS, SKETCH, Budget, Counting
from fedgen.plugins.tables.synthetic.fit import FitSettings
from fedgen.plugins.tables.synthetic.grid import ColumnGrid
from fedgen.plugins.tables.synthetic.row_sampler import RowGenerator
from fedgen.plugins.tables.synthetic.shrinking import shrink_counts
from fedgen.plugins.tables.synthetic.sketch import ColumnSketch, Intervals
from fedgen.privacy.accountant import multiplier_for


def counted(
    x: np.ndarray, y: np.ndarray, epsilon: float, seed: int, groups: int = 2
) -> tuple[Counting, ColumnSketch, RowGenerator]:
    """Of x[n, columns] from 0 to 200, with noise."""
    columns = [Column(f"n{i}", "feature", first=i, width=1, low=0.0, high=200.0, decimals=0) for i in range(x.shape[1])]
    counting = Counting(tuple(map(ColumnGrid.of, columns)), groups, Budget(multiplier_for(epsilon, 1e-5)))
    random = np.random.default_rng(seed)
    sketch = counting.begin()

    def noisy(sums: np.ndarray, phase: str) -> np.ndarray:
        parts = counting.deviations(phase, len(sums), sketch)
        return np.concatenate([random.normal(sums[part], deviation) for part, deviation in parts])

    for left, phase in ((2, ROWS), (1, SKETCH), (0, SKETCH)):
        sketch = counting.after(sketch, noisy(counting.column_counts(sketch, x), phase), left)
    mixture = counting.mixture(sketch, noisy(counting.pair_sums(sketch, x, y), PAIRS), FitSettings(16), seed)
    return (
        counting,
        sketch,
        RowGenerator(Schema(tuple(columns)), counting.grids, counting.parts(sketch), mixture, x.shape[1]),
    )


def related(rows: int, columns: int, seed: int) -> tuple[np.ndarray, np.ndarray]:
    """Columns with correlations of .49 and -.49, and a label that follows what they have in common."""
    random = np.random.default_rng(seed)
    common = random.normal(size=(rows, 1))
    x = 0.7 * common * (-1) ** np.arange(columns) + 0.71 * random.normal(size=(rows, columns))
    return (100 + 20 * x).round().clip(0, 200), (common[:, 0] + 2 * random.normal(size=rows) > 0).astype(np.int64)


def kept(rows: int, columns: int, epsilon: float, seed: int) -> float:
    """The slope of synthetic on real correlations."""
    x, y = related(rows, columns, seed)
    drawn = counted(x, y, epsilon, seed)[2].ready.drawer.draw(np.tile(y, 10), seed)
    real, synthetic = (spearmanr(each).statistic[np.triu_indices(columns, 1)] for each in (x, drawn))
    return float(real @ synthetic / (real @ real))


@pytest.mark.release
@pytest.mark.parametrize(("columns", "least"), [(5, 0.95), (24, 0.7)])
def test_correlations_of_few_rows_keep_their_size(columns: int, least: float) -> None:
    assert least < np.mean([kept(600, columns, 3.0, seed) for seed in range(4)]) < 1.05


@pytest.mark.ci
def test_many_columns_of_few_rows_are_cut_where_their_rows_are() -> None:
    x, y = related(450, 30, 0)
    counting, sketch, _ = counted(x, y, 1.0, 0)
    codes = [bins.bin_of(places) for bins, places in zip(counting.bins(sketch), counting.places(x), strict=True)]
    assert np.mean([np.bincount(own).max() for own in codes]) < 0.65 * 450


@pytest.mark.parametrize("ordered", [True, False])
def test_shrunk_counts_are_nearer_to_the_true_ones_and_agree(ordered: bool) -> None:
    random = np.random.default_rng(0)
    first = random.integers(0, 6, 3_000)
    pairs = Pairs(3, (6, 6, 5, 1))
    codes = [first, first, random.integers(0, 5, 3_000), np.zeros(3_000, np.int64)]
    sums = pairs.counts(codes, random.integers(0, 3, 3_000))
    true, noisy = pairs.matrices(sums), pairs.matrices(random.normal(sums, 15))
    certain = shrink_counts(noisy, pairs, [ordered] * 4, 15.0)
    assert np.linalg.norm(certain - true) < 0.7 * np.linalg.norm(noisy - true)
    assert np.trace(certain.sum(0)[:6, 6:12]) == pytest.approx(3_000, rel=0.07)
    np.testing.assert_allclose(certain[:, :6, 6:12].sum(2), certain[:, :6, 12:17].sum(2))
    np.testing.assert_allclose(shrink_counts(true, pairs, [ordered] * 4, 1e-3), true, atol=0.01)


def test_noise_at_the_end_of_a_range_is_no_peak() -> None:
    begun = Intervals.begin(np.array([0, 1, 50, 100, 101, 102]))
    rows = (
        begun.counted(np.array([15.0, 200, 200, 60, 15]), 10.0, within=False).without_peaks(10.0, has_missing=True).rows
    )
    assert rows.tolist() == [0, 200, 200, 60, 15]


@pytest.mark.release
@pytest.mark.parametrize(("rows", "columns", "groups"), [(3, 2, 2), (30, 1, 2), (40, 4, 7), (200, 3, 1)])
@pytest.mark.parametrize("epsilon", [0.05, 50.0])
def test_any_table_gives_rows(rows: int, columns: int, groups: int, epsilon: float) -> None:
    """Also where noise makes the number of rows negative, a column has one value, and a group no row."""
    for seed in range(3):
        x, y = related(rows, columns, seed)
        x[:, 0] = x[:, 0] if seed else 7
        mixture = counted(x, y % groups, epsilon, seed, groups)[2].mixture
        assert mixture.distributions.isfinite().all()
        assert (mixture.weights > 0).all()
