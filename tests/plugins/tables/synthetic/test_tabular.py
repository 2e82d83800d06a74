"""Counts of tables: places, sketches, bins, pairs, the mixture that is fitted to them, and rows drawn from it."""

from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgen.plugins.tables.dates import SINCE
from fedgen.plugins.tables.formulas import Formula
from fedgen.plugins.tables.hours import HOURS
from fedgen.plugins.tables.rules import Condition
from fedgen.plugins.tables.schema import Column, Schema
from fedgen.plugins.tables.synthetic.bins import Bins, Pairs
from fedgen.plugins.tables.synthetic.counts import PAIRS, ROWS, SKETCH, Budget, Counting
from fedgen.plugins.tables.synthetic.digits import undeclared_columns, with_digits
from fedgen.plugins.tables.synthetic.drawn_schema import drawn_schema, grids_of
from fedgen.plugins.tables.synthetic.fit import MARGINAL_WEIGHT, SIMILARITY_WEIGHT, FitSettings, MixtureTask
from fedgen.plugins.tables.synthetic.grid import ColumnGrid
from fedgen.plugins.tables.synthetic.parts import ColumnParts
from fedgen.plugins.tables.synthetic.pooling import pool_counts
from fedgen.plugins.tables.synthetic.ranks import WEIGHT, Products
from fedgen.plugins.tables.synthetic.row_sampler import MixtureSampler, condition_sampler, spread
from fedgen.plugins.tables.synthetic.sketch import ColumnSketch, Intervals, project_counts

COLOURS = ("blue", "green", "red")


def number(name: str = "n", first: int = 0, **known: object) -> Column:
    width = 1 + bool(known.get("gaps"))
    return Column(name, "feature", "number", first, width, **{"decimals": 0, "low": 0.0, "high": 999.0, **known})


COLOUR = Column("colour", "feature", "category", 1, 3, COLOURS)


def returned(grid: ColumnGrid, x: np.ndarray) -> np.ndarray:
    """Samples x[n, features] from their places."""
    back = np.where(np.isin(np.arange(x.shape[1]), grid.column.first + np.arange(grid.column.width)), 0.0, x)
    grid.put(grid.places(x), back)
    return back


@pytest.mark.ci
@pytest.mark.parametrize("known", [True, False])
@given(st.lists(st.integers(-50_000, 50_000), min_size=1, max_size=50), st.integers(0, 3))
@settings(max_examples=100, deadline=None)
def test_numbers_round_trip_through_grid_positions(known: bool, values: list[int], decimals: int) -> None:
    numbers = np.array(values) / 10**decimals
    ends = {"low": min(numbers), "high": max(numbers)} if known else {"low": None, "high": None}
    grid = ColumnGrid.of(number(decimals=decimals, **ends))
    places = grid.places(numbers[:, None])
    assert (places >= 0).all()
    assert (places < grid.size).all()
    np.testing.assert_allclose(returned(grid, numbers[:, None])[:, 0], numbers, atol=10.0**-decimals / 100)
    edges = grid.begin()
    assert edges[0] == 0
    assert edges[-1] == grid.end
    assert (np.diff(edges) > 0).all()


def test_categories_and_missing_values_round_trip_through_grid_positions() -> None:
    x = np.eye(4)[[3, 1, 2]]
    np.testing.assert_array_equal(returned(ColumnGrid.of(COLOUR), x), x)
    answers = ColumnGrid.of(Column("smokes", "feature", "yes/no", 0, 1, ("no", "yes")))
    np.testing.assert_array_equal(returned(answers, np.array([[1.0], [0.0]])), [[1.0], [0.0]])
    gaps = ColumnGrid.of(Column("n", "feature", "number", 0, 2, decimals=0, low=0, high=9, gaps=True))
    x = np.array([[3.0, 0.0], [5.0, 1.0], [9.0, 0.0]])
    np.testing.assert_array_equal(gaps.places(x), [3, 10, 9])
    np.testing.assert_array_equal(returned(gaps, x)[:, 1], [0, 1, 0])
    assert [gaps.cell(place) for place in (3, 10)] == ["3", "missing"]


@pytest.mark.ci
@given(st.lists(st.tuples(st.integers(0, 99), st.integers(0, 99), st.booleans()), min_size=1, max_size=30))
@settings(max_examples=100, deadline=None)
def test_numbers_round_trip_through_residuals_of_a_formula(rows: list[tuple[int, int, bool]]) -> None:
    """Also where the other column has none."""
    other = number("a", high=99.0, gaps=True)
    column = number("b", 2, high=99.0, near=Formula.read("a * 0.9 + 3"))
    grid = ColumnGrid.of(column, {"a": other})
    x = np.array([[49.5 if missing else a, missing, b] for a, b, missing in rows], float)
    np.testing.assert_array_equal(returned(grid, x), x)
    assert grid.words == "the distance of b to a * 0.9 + 3"


def test_many_rows_of_one_value_are_found_in_a_wide_range() -> None:
    """As zeros of a capital gain: they get a bin of their own, others share some."""
    random = np.random.default_rng(0)
    values = np.where(random.random(5_000) < 0.7, 7_298, random.integers(0, 99_999, 5_000)).astype(float)
    counting = Counting((ColumnGrid.of(number(high=99_999.0)),), 1, Budget(0.0))
    (intervals,) = counting.sketch_of(values[:, None]).columns
    assert intervals.rows.sum() == pytest.approx(5_000)
    bins = Bins.of(intervals, intervals.rows, False, 8, 20)
    alone = bins.number == bins.bin_of(np.array([7_298]))[0]
    assert bins.width[alone & (bins.share > 0)].tolist() == [1]
    assert bins.size < 20


def test_each_of_a_few_values_has_a_bin_of_its_own() -> None:
    """However few bins other numbers of so few rows have."""
    random = np.random.default_rng(0)
    x = np.stack([random.choice([0, 10, 20, 40], 300), random.integers(0, 100, 300)], 1).astype(float)
    dose = number(high=40.0, step=10.0)
    counting = Counting((ColumnGrid.of(dose), ColumnGrid.of(number("age", 1, high=99.0))), 2, Budget(1.5))
    dose_bins, age_bins = counting.bins(counting.sketch_of(x))
    assert dose_bins.size == 4
    assert age_bins.size < 6


def test_a_range_is_kept_if_few_rows_are_spread_over_it() -> None:
    """No interval has more rows than there is noise, and together they have many."""
    random = np.random.default_rng(0)
    grid = ColumnGrid.of(number())
    intervals = Intervals.begin(grid.begin())
    exact = intervals.counts(grid.places(np.arange(0.0, 1_000, 2)[:, None]))
    ends = []
    for _ in range(20):
        kept = np.flatnonzero(intervals.counted(exact + random.normal(0, 15, len(exact)), 15.0, within=True).rows)
        ends.append([intervals.start[kept[0]], intervals.start[kept[-1]]])
    first, last = np.mean(ends, 0)
    assert first < 100
    assert last > 900


def ends(values: Callable[[np.random.Generator], np.ndarray], high: float, noise: float) -> np.ndarray:
    """[100, 2]: the last place that rows seem to have in a range, in as many plays, and the largest number."""
    grid = ColumnGrid.of(number(high=high))
    found = []
    for seed in range(100):
        random = np.random.default_rng(seed)
        numbers = values(random).round()
        intervals = Intervals.begin(grid.begin())
        counts = intervals.counts(grid.places(numbers[:, None])) + random.normal(0, noise, len(intervals.start))
        last = np.flatnonzero(intervals.counted(counts, noise, within=True).rows > -np.inf)[-1]
        found.append([intervals.start[last] + intervals.width[last] - 1, numbers.max()])
    return np.array(found)


@pytest.mark.ci
def test_noise_far_from_all_rows_is_not_taken_for_rows() -> None:
    """Visits of 600 people, 10 at most where 50 would be allowed."""
    last, largest = ends(lambda random: random.poisson(random.integers(18, 90, 600) / 20), 50.0, 5.0).T
    assert (last > 1.5 * largest).mean() <= 0.05
    assert (last >= 6).mean() > 0.95


@pytest.mark.ci
def test_the_last_rows_of_a_tail_are_not_spread_over_the_rest_of_the_range() -> None:
    """With some noise they make a stretch that reaches from the others to the end."""
    grid = ColumnGrid.of(number(high=400.0))
    far = []
    for seed in range(400):
        random = np.random.default_rng(seed)
        stays = random.gamma(1.5, 20, 3_000).round()
        intervals = Intervals.begin(grid.begin(24))
        counts = intervals.counts(grid.places(stays[:, None])) + random.normal(0, 15, len(intervals.start))
        rows = intervals.counted(counts, 15.0, within=True).likely(3_000)
        far.append(rows[intervals.start > 1.2 * stays.max()].sum() > 1)
    assert np.mean(far) < 0.015


@pytest.mark.ci
@pytest.mark.parametrize("at_once", [0, 150])
def test_noise_does_not_pile_up_at_the_shortest_durations(at_once: int) -> None:
    """They last up to three days, and are counted by single seconds at first; some may take no time at all."""
    start = number(high=1e7)
    end = number("end", 1, high=1e7, near=Formula.read(start.name), above=True)
    counting = Counting((ColumnGrid.of(start), ColumnGrid.of(end, {start.name: start})), 1, Budget(2.0))
    short = []
    for seed in range(10):
        random = np.random.default_rng(seed)
        seconds = np.append(np.zeros(at_once), random.integers(600, 3 * 86_400, 1_500 - at_once))
        x = random.integers(0, 9e6, (1_500, 1)) + np.outer(seconds, [0, 1])
        sketch = counting.begin()
        for left in reversed(range(3)):
            counts = counting.column_counts(sketch, x)
            sketch = counting.after(sketch, counts + random.normal(0, counting.sketch_noise, len(counts)), left)
        short.append(sketch.columns[1].likely(1_500)[sketch.columns[1].start < 60].sum())
    assert np.mean(short) == pytest.approx(at_once, abs=8)


def test_missing_values_are_not_an_end_of_a_range() -> None:
    """Stays of up to two months, of which some have not ended."""
    random = np.random.default_rng(0)
    stays = np.append(random.poisson(7, 2_700), np.full(300, 1_000))
    intervals = Intervals.begin(np.append(np.arange(0, 1_001, 10), 1_001))
    counts = intervals.counts(stays) + random.normal(0, 5, len(intervals.start))
    counted = intervals.counted(counts, 5.0, within=True, has_missing=True)
    for each in (counted, counted.with_tails(3_000, 5.0, has_missing=True)):
        held = each.likely(3_000)
        assert held[10:-1].sum() == 0
        assert held[-1] == pytest.approx(300, abs=20)


def test_a_tail_that_noise_hides_is_restored() -> None:
    """Of visits, which become fewer, and not of ages, which end after a few that are rarer."""
    random = np.random.default_rng(0)
    visits = random.poisson(random.integers(18, 90, 6_000) / 20)
    ages = random.choice(np.arange(18, 90), 6_000, p=np.repeat([1.0, 0.7], [60, 12]) / 68.4)
    lasts = []
    for values in (visits, ages):
        intervals = Intervals.begin(np.arange(111))
        counts = intervals.counts(values) + random.normal(0, 5, 110)
        counted = intervals.counted(counts, 5.0, within=True)
        whole = counted.with_tails(6_000, 5.0)
        assert whole.likely(6_000).sum() == pytest.approx(6_000)
        lasts.append([np.flatnonzero(each.likely(6_000) > 0.5)[-1] for each in (counted, whole)])
    (short, long), (end, still) = lasts
    assert short < long <= visits.max() + 2
    assert end == still == 89


@pytest.mark.ci
def test_a_long_tail_is_preserved() -> None:
    """Prices of which one in a hundred is above 200."""
    last, _ = ends(lambda random: np.exp(random.normal(3.2, 0.9, 6_000)).clip(1, 2_000), 2_000.0, 5.0).T
    assert np.median(last) > 250
    assert last.min() > 150


@pytest.mark.ci
@given(st.lists(st.integers(-50, 500), min_size=1, max_size=20), st.integers(0, 1_000))
@settings(max_examples=100, deadline=None)
def test_projected_counts_add_up_and_are_the_nearest(counts: list[int], total: int) -> None:
    found = project_counts(np.array(counts, float), total)
    assert (found >= 0).all()
    assert found.sum() == pytest.approx(total, abs=1e-6)
    others = np.random.default_rng(0).dirichlet(np.ones(len(counts)), 20) * total
    assert (np.linalg.norm(found - counts) <= np.linalg.norm(others - counts, axis=1) + 1e-6).all()


def test_pair_counts_are_those_of_a_loop_over_rows() -> None:
    random = np.random.default_rng(1)
    pairs = Pairs(2, (3, 1, 4))
    codes = [random.integers(0, size, 50) for size in pairs.sizes]
    group = random.integers(0, 2, 50)
    plain = np.zeros((2, 8, 8))
    for row in range(50):
        for i, j in pairs.of_columns:
            plain[group[row], pairs.offsets[i] + codes[i][row], pairs.offsets[j] + codes[j][row]] += 1
    counts = pairs.counts(codes, group)
    assert len(counts) == pairs.size
    np.testing.assert_array_equal(pairs.matrices(counts), plain)
    one = pairs.counts([code[:1] for code in codes], group[:1])
    assert (one**2).sum() == len(pairs.of_columns)  # what a budget takes for the sensitivity


def test_noise_of_all_exchanges_is_that_of_the_budget() -> None:
    """1 / m^2 = sum of (sensitivity / deviation)^2, also where every participant adds all of the noise."""
    grids = (
        ColumnGrid.of(number()),
        ColumnGrid.of(number(high=1e6)),
        ColumnGrid.of(COLOUR),
        ColumnGrid.of(number(low=None)),
    )
    for copies in (1, 9):
        for ranked in (True, False):
            counting = Counting(grids, 2, Budget(2.0, copies), ranked=ranked)
            spent = sum(1 / sums.multiplier**2 for _, sums in counting.released)
            assert spent * copies == pytest.approx(1 / 2.0**2)


def test_a_row_changes_the_sums_by_what_the_budget_says() -> None:
    random = np.random.default_rng(0)
    x = np.concatenate([random.integers(0, 1000, (500, 1)), np.eye(3)[random.integers(0, 3, 500)]], 1)
    x = np.concatenate([x, random.integers(0, 1000, (500, 2))], 1)
    grids = (
        ColumnGrid.of(number()),
        ColumnGrid.of(COLOUR),
        ColumnGrid.of(number("m", 4)),
        ColumnGrid.of(number("o", 5, low=None)),
    )
    counting = Counting(grids, 2, Budget(1.0))
    sketch = counting.begin()
    label = random.integers(0, 2, 500)
    for left, phase in ((2, ROWS), (1, SKETCH), (0, SKETCH)):
        counts = sketch.counts(counting.places(x)) - sketch.counts(counting.places(x[1:]))
        assert np.abs(counts).max() == 1
        assert counts.sum() == (4 if left < 2 else 2)
        for asked_with in (sketch, None):
            assert sum(sums.changed for sums in counting.sums(phase, asked_with)) == counts.sum()
        sketch = counting.after(sketch, sketch.counts(counting.places(x)), left)
    changes = np.abs(counting.pair_sums(sketch, x, label) - counting.pair_sums(sketch, x[1:], label[1:]))
    size = counting.pairs(sketch).size
    assert changes[:size].sum() == counting.of_pairs.changed
    assert (changes[size:] > 0).sum() <= counting.of_ranks.changed
    assert changes[size:].max() <= counting.of_ranks.most
    assert [part for part, _ in counting.deviations(PAIRS, len(changes))] == [slice(0, size), slice(size, len(changes))]


def drawer() -> MixtureSampler:
    """Of rows whose number is above 500 where they are red, and below where they are not."""
    random = np.random.default_rng(2)
    colour = random.integers(0, 3, 4_000)
    values = np.where(colour == 2, random.integers(500, 1_000, 4_000), random.integers(0, 500, 4_000))
    x = np.concatenate([values[:, None], np.eye(3)[colour]], 1)
    counting = Counting((ColumnGrid.of(number()), ColumnGrid.of(COLOUR)), 2, Budget(0.0))
    sketch = counting.sketch_of(x)
    sums = counting.pair_sums(sketch, x, (random.random(4_000) < 0.25).astype(np.int64))
    mixture = counting.mixture(sketch, sums, FitSettings(8, 200), 0)
    bins = counting.parts(sketch)
    distributions = [
        label_distribution.double().numpy()
        for label_distribution in mixture.distributions.split([own.size for own in bins], 2)
    ]
    return MixtureSampler(counting.grids, bins, mixture.weights.double().numpy(), distributions, 4)


@pytest.mark.ci
def test_rows_have_the_relations_that_were_counted() -> None:
    x = drawer().draw(np.zeros(2_000, np.int64), 0)
    np.testing.assert_array_equal(x[:, 1:].sum(1), 1)
    red = x[:, 3] == 1
    assert red.mean() == pytest.approx(1 / 3, abs=0.04)
    assert ((x[:, 0] >= 500) == red).mean() > 0.92
    label_distribution = drawer().label_distribution
    assert label_distribution[1] / label_distribution.sum() == pytest.approx(0.25, abs=0.02)


@pytest.mark.release
def test_few_rows_have_each_value_nearly_as_often_as_expected() -> None:
    whole = drawer()
    reds = {
        even: [replace(whole, even=even).draw(np.zeros(60, np.int64), seed)[:, 3].sum() for seed in range(200)]
        for even in (True, False)
    }
    assert np.mean(reds[True]) == pytest.approx(np.mean(reds[False]), abs=1)
    assert np.std(reds[True]) < np.std(reds[False]) / 3
    alone = np.concatenate([whole.draw(np.zeros(1, np.int64), seed) for seed in range(2_000)])
    assert alone[:, 3].mean() == pytest.approx(np.mean(reds[True]) / 60, abs=0.04)
    assert ((alone[:, 0] >= 500) == (alone[:, 3] == 1)).mean() > 0.92


def test_labels_are_interleaved_within_a_bin() -> None:
    """Else a classifier finds stretches of numbers in which one label prevails."""
    wide = Bins(np.array([0]), np.array([1_000]), np.array([0]), np.array([1.0]))
    labels = np.arange(400) % 2
    numbers = MixtureSampler([ColumnGrid.of(number())], [wide], np.ones((2, 1)), [np.ones((2, 1, 1))], 1).draw(
        labels, 0
    )[:, 0]
    assert np.abs(np.cumsum(labels[numbers.argsort()] - 0.5)).max() <= 1


def mixture_of(x: np.ndarray, labels: np.ndarray, high: float = 9.0) -> MixtureSampler:
    """Of integers from 0 on, without noise."""
    grids = tuple(ColumnGrid.of(number(f"n{first}", first, high=high)) for first in range(x.shape[1]))
    counting = Counting(grids, labels.max() + 1, Budget(0.0))
    sketch = counting.sketch_of(x)
    mixture = counting.mixture(sketch, counting.pair_sums(sketch, x, labels), FitSettings(64), 0)
    bins = counting.parts(sketch)
    distributions = [
        label_distribution.double().numpy()
        for label_distribution in mixture.distributions.split([own.size for own in bins], 2)
    ]
    return MixtureSampler(grids, bins, mixture.weights.double().numpy(), distributions, x.shape[1])


@pytest.mark.release
def test_few_drawn_rows_match_the_real_correlations_better_than_random_ones() -> None:
    """Those of 400 rows that are drawn one by one are off by .05."""
    random = np.random.default_rng(0)
    x = random.integers(0, 10, (20_000, 4)).astype(np.float64)
    fitted = mixture_of(x, np.arange(20_000) % 2)
    pairs = np.triu_indices(4, 1)
    errors = [(np.corrcoef(fitted.draw(np.arange(400) % 2, seed).T) - np.corrcoef(x.T))[pairs] for seed in range(10)]
    assert np.sqrt(np.square(errors).mean()) < 0.025


@pytest.mark.release
def test_the_fit_adds_no_relations_to_uninformative_labels() -> None:
    """Both labels have the same rows, of which one has three times as many."""
    random = np.random.default_rng(0)
    x = (3 * random.normal(size=(1_000, 1)) + 2 * random.normal(size=(1_000, 6)) + 4.5).round().clip(0, 9)
    fitted = mixture_of(np.tile(x, (4, 1)), np.repeat([0, 0, 0, 1], 1_000))
    likely = np.prod(
        [
            label_distribution[..., column]
            for label_distribution, column in zip(fitted.distributions, x.astype(int).T, strict=True)
        ],
        0,
    )
    first, second = (fitted.weights[..., None] * likely).sum(1)
    assert np.log(first / second).std() < 0.6  # 1.5 with kinds that labels do not share


@pytest.mark.release
def test_each_of_many_labels_keeps_its_own_numbers() -> None:
    """Without noise; the rarest has some dozen rows, which no rows in other bins are added to."""
    random = np.random.default_rng(0)
    shares = 1 / np.arange(1, 21) ** 1.3
    labels = random.choice(20, 4_000, p=shares / shares.sum())
    heights = random.uniform(200, 800, 20)[labels] + random.normal(0, 60, 4_000)
    x = np.stack([heights, random.uniform(0, 999, 4_000)], 1).round().clip(0, 999)
    fitted = mixture_of(x, labels, high=999.0)
    both = [(fitted.draw(np.full(500, label), 0)[:, 0], x[labels == label, 0]) for label in range(20)]
    assert np.mean([abs(drawn.mean() - real.mean()) for drawn, real in both]) < 10  # about 8, by the CPU
    assert np.mean([drawn.std() / real.std() for drawn, real in both]) < 1.2


@pytest.mark.release
def test_labels_keep_relations_in_which_they_differ() -> None:
    random = np.random.default_rng(0)
    labels = random.integers(0, 2, 4_000)
    hidden = random.normal(size=(4_000, 1)) * np.stack([np.ones(4_000), 2 * labels - 1, labels], 1)
    x = (2 * hidden + 1.5 * random.normal(size=(4_000, 3)) + 4.5).round().clip(0, 9)
    fitted = mixture_of(x, labels)
    for label in (0, 1):
        drawn = fitted.draw(np.full(2_000, label), 0)
        np.testing.assert_allclose(np.corrcoef(drawn.T), np.corrcoef(x[labels == label].T), atol=0.04)


@pytest.mark.ci
@given(st.lists(st.integers(0, 3), min_size=1, max_size=60), st.integers(0, 100))
@settings(max_examples=100, deadline=None)
def test_numbers_are_spread_over_the_rows_of_each_cell(cells: list[int], percent: int) -> None:
    cells = np.array(cells)
    aims = evenly(cells)
    assert ((aims >= 0) & (aims < 1)).all()
    for cell in np.unique(cells):
        own = aims[cells == cell]
        assert abs((own < percent / 100).sum() - percent / 100 * len(own)) <= 1 + 1e-9


@pytest.mark.release
@pytest.mark.parametrize(
    ("condition", "holds"),
    [
        (Condition("colour", "=", values=("red",)), lambda x: x[:, 3] == 1),
        (Condition("colour", "!=", values=("red",)), lambda x: x[:, 3] == 0),
        (Condition("n", ">=", values=(700.0,)), lambda x: x[:, 0] >= 700),
        (Condition("n", "<", values=(20.0,)), lambda x: x[:, 0] < 20),
        (Condition("n", "<=", values=(20.5,)), lambda x: x[:, 0] <= 20),
        (Condition("n", "=", values=(123.0,)), lambda x: x[:, 0] == 123),
    ],
)
def test_conditioned_rows_match_those_of_a_large_filtered_sample(condition: Condition, holds: object) -> None:
    whole = drawer()
    x = condition_sampler(whole, [condition]).draw(np.zeros(2_000, np.int64), 0)
    assert holds(x).all()
    many = whole.draw(np.zeros(200_000, np.int64), 1)
    others = many[holds(many)]
    np.testing.assert_allclose(x[:, 1:].mean(0), others[:, 1:].mean(0), atol=0.1)


def test_one_byzantine_client_barely_changes_median_pooling() -> None:
    honest = np.random.default_rng(0).poisson(50, (5, 20)).astype(float)
    lied = honest.copy()
    lied[2] = 1_000 * honest[2][::-1]
    plain = honest.sum(0)
    assert np.abs(pool_counts(lied, "median") - plain).max() < 0.3 * plain.max()
    assert pool_counts(lied, "bounded").sum() < 1.3 * plain.sum()
    np.testing.assert_allclose(pool_counts(honest, "bounded"), plain)
    assert pool_counts(lied, "sum").sum() > 100 * plain.sum()


@pytest.mark.parametrize("cut", [[], [[0, 0, 1, 2], [0, 1], [0, 0, 1, 2, 3]]])
def test_gradients_match_autograd(cut: list[list[int]]) -> None:
    generator = torch.Generator().manual_seed(0)
    pairs = Pairs(2, (3, 2, 4))
    counts = pairs.matrices(np.random.default_rng(0).poisson(9, pairs.size).astype(float))
    parts = [ColumnParts(np.array(own), np.full(len(own), 1 / len(own)), np.ones(own[-1] + 1)) for own in cut]
    bins = np.array([0, 0, 1, 2, 3, 4, 5, 5, 6, 7, 8]) if cut else np.arange(9)
    scores, sums = torch.randn(len(bins), 2, generator=generator), torch.randn(2, 2, 2, generator=generator)
    products = Products(scores, sums + sums.mT, torch.full((2, 2), 4.0))
    task = replace(MixtureTask.of(counts, 2.0, pairs, parts), products=products)
    unknowns = [torch.randn(2, 5, len(bins), generator=generator), torch.randn(2, 5, generator=generator)]
    for unknown in unknowns:
        unknown.requires_grad_()
    column = np.repeat(np.arange(3), pairs.sizes)[bins]
    distributions = torch.cat([unknowns[0][..., column == number].softmax(2) for number in range(3)], 2)
    weights = unknowns[1].softmax(1) * task.rows[:, None]
    binned = distributions @ torch.eye(9)[bins]
    expected = (binned * weights[..., None]).mT @ binned
    upper = task.between.triu()
    loss = ((torch.from_numpy(counts) - expected).square() / (expected.detach() + 5) * upper).sum()
    means = distributions @ products.scores
    rank_errors = ((means * weights[..., None]).mT @ means - products.sums)[:, 0, 1]
    loss += WEIGHT * (rank_errors.square() / (4 + 1 + task.rows**2 / 2000)).sum()
    rows = (distributions * weights[..., None]).sum(1, keepdim=True)
    shares = weights[..., None] / task.rows[:, None, None]
    loss += (
        SIMILARITY_WEIGHT * 2 * (shares * distributions * (distributions * task.rows[:, None, None] / rows).log()).sum()
    )
    loss += MARGINAL_WEIGHT * ((rows[:, 0] - task.of_parts).square() / (task.of_parts + 1)).sum()
    assert float(task.of_parts.sum()) == pytest.approx(3 * float(task.rows.sum()))
    (loss / upper.sum()).backward()
    mixture = task.mixture(*(unknown.detach() for unknown in unknowns))
    torch.testing.assert_close(mixture.distributions, distributions.detach())
    for slope, unknown in zip(task.gradients(mixture), unknowns, strict=True):
        torch.testing.assert_close(slope, unknown.grad, rtol=1e-3, atol=1e-5)


def evenly(cells: np.ndarray) -> np.ndarray:
    return spread(cells, np.random.default_rng(0))


def test_rare_categories_that_noise_hides_are_sometimes_drawn() -> None:
    intervals, rows = Intervals.begin(np.arange(5)), np.array([900.0, 800, 40, 0])
    places = Bins.of(intervals, rows, True, 8, 100, unseen=20).draw_values(np.full(4_000, 2), evenly)
    assert (places == 3).mean() == pytest.approx(20 / 80, abs=0.03)
    assert not (Bins.of(intervals, rows, True, 8, 100).draw_values(np.full(99, 2), evenly) == 3).any()


def test_a_count_is_averaged_with_that_of_its_parent_interval() -> None:
    """Of an interval in two parts, which must hold what it holds, and of one that was counted again."""
    begun = Intervals.begin(np.array([0, 4, 5]))
    once = begun.counted(np.array([90.0, 6.0]), 1.0, within=False).refine(45)
    assert once.start.tolist() == [0, 2, 4]
    twice = once.counted(np.array([30.0, 30.0, 10.0]), 1.0, within=False)
    assert twice.rows.tolist() == [40, 40, 8]
    back = ColumnSketch.of(ColumnSketch((twice, begun), 7.0).tensors())
    assert (back.total, back.size) == (7, 2)
    np.testing.assert_array_equal(back.columns[0].rows, twice.rows)


def test_a_larger_request_reports_its_privacy_cost() -> None:
    """A server may send any intervals, in any phase."""
    counting = Counting((ColumnGrid.of(number()), ColumnGrid.of(COLOUR), ColumnGrid.of(number("m", 4))), 2, Budget(1.0))
    every = ColumnSketch(tuple(Intervals.begin(grid.begin()) for grid in counting.grids))
    for phase in (ROWS, SKETCH):
        rows, columns = counting.sums(phase, every)
        assert (rows, columns.changed) == (counting.of_rows, 3)
        (first, deviation), (rest, other) = counting.deviations(phase, every.size, every)
        assert (first, rest) == (slice(0, 1), slice(1, every.size))
        assert (deviation, other) == (rows.deviation, columns.deviation)


def test_large_sums_are_sent_exactly() -> None:
    """A sum of products of ranks grows by 16 a row, and single precision has whole numbers up to 2^24 alone."""
    counting = Counting((ColumnGrid.of(number()), ColumnGrid.of(number("m", 4))), 2, Budget(1.0))
    few, many = (ColumnSketch(counting.begin().columns, rows) for rows in (1e5, 1.1e6))
    assert (counting.dtype(few), counting.dtype(many)) == (torch.float32, torch.float64)
    assert counting.dtype(counting.begin()) == torch.float64  # nobody knows yet


def test_undeclared_decimal_places_are_counted() -> None:
    """One row changes one count for each column, with noise of its own in the ledger."""
    random = np.random.default_rng(0)
    seconds, minutes = random.integers(0, 86_400, 500) / 3600, random.integers(0, 1440, 500) / 60
    price, share = random.integers(1, 10_000, 500) / 100, random.random(500)
    x = np.stack([seconds, minutes, price, share], 1).astype(np.float32)
    columns = [
        Column(name, "feature", kind, place, 1, unit=unit, decimals=None if kind == "number" else 1)
        for place, (name, kind, unit) in enumerate(
            [("at", "date", HOURS), ("to", "date", HOURS), ("price", "number", ""), ("share", "number", "")]
        )
    ]
    schema = Schema((*columns, Column("label", "target", "category", categories=("no", "yes"))), declared=True)
    grids = grids_of(drawn_schema(schema, private=True))
    counting = Counting(grids, 2, Budget(1.0), undeclared=undeclared_columns(schema))
    sketch = counting.begin()
    counts = counting.column_counts(sketch, x)
    assert len(counts) == counting.asked(sketch)
    changes = np.abs(counts - counting.column_counts(sketch, x[1:]))
    assert [changes[0], changes[1:].sum()] == [sums.changed for sums in counting.sums(ROWS, sketch)] == [1, 8]
    spent = sum(1 / sums.multiplier**2 for _, sums in counting.released)
    assert spent == pytest.approx(1, rel=1e-9)
    digits = counting.after(sketch, counts, 2).digits
    assert digits == (2, 1, 2, 7)
    written = with_digits(schema, dict(zip(["at", "to", "price", "share"], digits, strict=True)))
    assert [column.decimals for column in written.columns[:4]] == [2, 1, 2, None]
    declared = tuple(replace(column, decimals=1, declared=True) for column in columns)
    assert not undeclared_columns(replace(schema, columns=declared))


@pytest.mark.ci
def test_no_row_is_an_outlier_if_the_range_is_unknown() -> None:
    """Days of a year, of which noise once made some of the year -784."""
    random = np.random.default_rng(0)
    days = Column("day", "feature", "date", 0, 1, unit=SINCE, decimals=1)
    x = 24 + random.random((400, 1))
    for noise in (np.random.default_rng(seed) for seed in range(40)):
        counting = Counting((ColumnGrid.of(days), ColumnGrid.of(COLOUR)), 2, Budget(2.0))
        sketch = counting.begin()
        for left in (2, 1, 0):
            counts = sketch.counts([counting.grids[0].places(x), random.integers(0, 3, 400)])
            noisy = counts + noise.normal(0, counting.sketch_noise, len(counts))
            sketch = counting.after(sketch, np.rint(noisy), left)
        held = sketch.columns[0].likely(sketch.total) > 0
        starts = (sketch.columns[0].start[held] - counting.grids[0].origin) * counting.grids[0].step
        assert starts.min() > 0
        assert starts.max() < 60


def test_intervals_without_rows_are_kept_whole() -> None:
    """An attack can cancel all counts, and without noise the size of a part is then 0."""
    empty = Intervals.begin(np.array([0, 10, 20])).counted(np.zeros(2), 0.0, within=False).refine(0.0)
    assert (empty.start.tolist(), empty.width.tolist()) == ([0, 10], [10, 10])
