"""The similarity of two tables: by column, by pair of columns, and for a classifier trained on one."""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import combinations
from math import nan

import numpy as np
from numpy.typing import NDArray
from threadpoolctl import threadpool_limits
from torch import Tensor

from fedgen.basics.scaling import Scaling
from fedgen.errors import SettingError, suggest
from fedgen.parameters import Array
from fedgen.plugins.tables.cells import cells_of
from fedgen.plugins.tables.hours import hours_of, lengths_of
from fedgen.plugins.tables.schema import Schema

DAY = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}([ T][0-9:.]+)?")

BINS = 10
"""The number of bins of a numeric column."""

STRONG_CORRELATION, STRONG_ASSOCIATION = 0.5, 0.3
"""The thresholds for a dependent pair: Pearson's r for numbers, and Cramer's V for others."""

MAX_GROUP_FRACTION, MIN_GROUP_FRACTION = 0.05, 0.005
"""The largest and the smallest fraction of the rows in a small group."""

Pair = tuple[str, str]


@dataclass(frozen=True)
class TableLikeness:
    """The similarity scores of two tables, from 0 to 1.

    Attributes:
        columns: 1 - the Kolmogorov-Smirnov distance for numbers, or 1 - the total variation for categories.
        pairs: 1 - half the difference of correlations, or 1 - the joint total variation with `BINS` bins per table.
        shared: 1 - the joint total variation of every pair, with the bins of the real table for both.
        strong: The pairs that depend on each other in the real table.
        groups: 1 - the total variation of the labels, for each small group of rows with a common category.
    """

    columns: Mapping[str, float]
    pairs: Mapping[Pair, float]
    shared: Mapping[Pair, float]
    strong: frozenset[Pair]
    groups: Mapping[Pair, float]

    @property
    def metrics(self) -> dict[str, float]:
        """The summary metrics. Quality is the mean of column_shapes and pair_trends, as in SDMetrics."""
        shapes = _mean(self.columns.values())
        trends = _mean(score for pair, score in self.pairs.items() if pair in self.strong or not self.strong)
        return {
            "quality": shapes if np.isnan(trends) else (shapes + trends) / 2,
            "column_shapes": shapes,
            "pair_trends": trends,
            "all_pairs_shared_edges": _mean(self.shared.values()),
            "least_alike_column": min(self.columns.values()),
            "least_alike_pair": min(self.shared.values(), default=nan),
            "small_groups": _mean(self.groups.values()),
        }

    @property
    def worst_pairs(self) -> list[Pair]:
        """All pairs by their score with shared edges, the least alike first."""
        return sorted(self.shared, key=self.shared.__getitem__)


def likeness(real: Mapping[str, Array], synthetic: Mapping[str, Array], label: str | None = None) -> TableLikeness:
    """Compare two tables {column: cells[n]} with the same columns. The real one decides which are numeric.

    Source: SDMetrics 0.32 (DataCebo), KSComplement, TVComplement, CorrelationSimilarity, ContingencySimilarity.
    """
    check_columns(real, synthetic)
    real, synthetic = in_numbers(real, synthetic)
    numeric = {name for name, cells in real.items() if is_numeric(cells)}

    # Each column becomes (real, synthetic). As in SDMetrics, `codes` bins each table by its own range. That hides a
    # shift or a change of scale, so `shared` bins both by the range of the real table.
    both = {name: _both(name, cells, synthetic[name], name in numeric) for name, cells in real.items()}
    codes = {name: _encode_both(*cells, name in numeric, shared=False) for name, cells in both.items()}
    shared = {name: _encode_both(*cells, name in numeric, shared=True) for name, cells in both.items()}

    # Two numeric columns are compared by their correlation, and any other pair by its joint distribution. Index 0 is
    # the real table, which alone decides whether a pair depends on each other.
    pairs: dict[Pair, float] = {}
    with_shared_bins: dict[Pair, float] = {}
    strong: set[Pair] = set()
    for pair in combinations(both, 2):
        first, second = pair
        with_shared_bins[pair] = 1 - _total_variation(*_joint(shared[first], shared[second]))
        if numeric >= {*pair}:
            correlations = [_correlation(each, other) for each, other in zip(both[first], both[second], strict=True)]
            pairs[pair] = 1 - abs(correlations[0] - correlations[1]) / 2
            depends = abs(correlations[0]) > STRONG_CORRELATION
        else:
            counts = _joint(codes[first], codes[second])
            pairs[pair] = 1 - _total_variation(*counts)
            depends = _association(counts[0]) > STRONG_ASSOCIATION
        if depends:
            strong.add(pair)

    columns = {name: _likeness(*cells, name in numeric) for name, cells in both.items()}
    # A constant column has no correlation, so its numeric pairs have no score.
    defined = {pair: score for pair, score in pairs.items() if not np.isnan(score)}
    groups = {} if label is None else dict(_groups(real, synthetic, label, numeric))
    return TableLikeness(columns, defined, with_shared_bins, frozenset(strong), groups)


def check_columns(real: Mapping[str, Array], other: Mapping[str, Array]) -> None:
    """Raise SettingError if the tables have different columns or no rows."""
    for name in real.keys() ^ other.keys():
        lacking = other if name in real else real
        which = "synthetic" if lacking is other else "real"
        raise SettingError(f"the {which} table has no column {name!r}: {suggest(name, lacking)}")
    if not real or not min(len(next(iter(table.values()))) for table in (real, other)):
        raise SettingError("a table without rows cannot be evaluated")


def in_numbers(real: Mapping[str, Array], other: Mapping[str, Array]) -> tuple[dict[str, Array], dict[str, Array]]:
    """Convert the real table's date columns to days since 1970, and its time columns to hours, in both tables."""
    timed = {name: read for name, cells in real.items() if (read := _reader(cells)) is not None}
    tables = [
        {name: timed[name](cells) if name in timed else np.asarray(cells) for name, cells in each.items()}
        for each in (real, other)
    ]
    return tables[0], tables[1]


def _reader(cells: Array) -> Callable[[Array], Array] | None:
    """Return the converter of dates, times or durations to numbers, or None for other cells."""
    if are_days(cells):
        return days
    return _hours if hours_of(_first_texts(cells)) is not None else None


def are_days(cells: Array) -> bool:
    """Return whether cells are datetime64 values or ISO dates, with or without a time."""
    some = [cell for cell in _first_texts(cells).tolist() if cell]
    return np.asarray(cells).dtype.kind == "M" or (bool(some) and all(map(DAY.fullmatch, some)))


def _first_texts(cells: Array) -> Array:
    """Return the distinct texts among the first cells."""
    cells = np.asarray(cells)
    return np.unique(cells[:1000].astype(np.str_)) if cells.dtype.kind in "UO" else np.array([], np.str_)


def _hours(cells: Array) -> Array:
    texts = np.asarray(cells).astype(np.str_)
    lengths = lengths_of({*texts.tolist()})
    return np.array([lengths.get(text, nan) for text in texts.tolist()])


def days(cells: Array) -> Array:
    """Convert dates to days since 1970, with NaN where missing."""
    cells = np.asarray(cells)
    known = cells if cells.dtype.kind == "M" else np.where(cells.astype(np.str_) == "", "NaT", cells.astype(np.str_))
    seconds = known.astype("datetime64[s]")
    return np.where(np.isnat(seconds), np.nan, seconds.astype(np.float64) / 86400)


def is_numeric(cells: Array) -> bool:
    return np.asarray(cells).dtype.kind in "iuf"


def _both(name: str, real: Array, synthetic: Array, numeric: bool) -> tuple[Array, Array]:
    """Convert a column of both tables to float64 or to texts. Raises SettingError if only the real one is numeric."""
    if not numeric:
        return np.asarray(real).astype(np.str_), np.asarray(synthetic).astype(np.str_)
    try:
        return np.asarray(real, np.float64), np.asarray(synthetic, np.float64)
    except ValueError as error:
        raise SettingError(f"column {name!r} has numbers in the real table, and others in the synthetic one") from error


Codes = tuple[NDArray[np.int64], NDArray[np.int64], int]
"""A column's codes in both tables, and the number of possible codes."""


def _encode_both(real: Array, synthetic: Array, numeric: bool, shared: bool) -> Codes:
    """Encode a column of both tables by category or by bin. With `shared`, both use the bins of the real table."""
    if not numeric:
        names, codes = np.unique(np.concatenate([real, synthetic]), return_inverse=True)
        return codes[: len(real)], codes[len(real) :], len(names)
    own = [np.digitize(each, _edges(real if shared else each)) for each in (real, synthetic)]
    return own[0], own[1], BINS + 2


def _edges(values: Array) -> Array:
    known = values[np.isfinite(values)]
    edges: Array = np.histogram_bin_edges(known if len(known) else np.zeros(1), BINS)
    return edges


def _counts(codes: Codes) -> tuple[Array, Array]:
    real, synthetic, size = codes
    return np.bincount(real, minlength=size) / len(real), np.bincount(synthetic, minlength=size) / len(synthetic)


def _joint(first: Codes, second: Codes) -> tuple[Array, Array]:
    """Return the joint distribution of two columns in both tables."""
    first_real, first_synthetic, first_size = first
    second_real, second_synthetic, size = second
    real, synthetic = (
        np.bincount(codes, minlength=first_size * size).reshape(-1, size) / len(codes)
        for codes in (first_real * size + second_real, first_synthetic * size + second_synthetic)
    )
    return real, synthetic


def _total_variation(real: Array, synthetic: Array) -> float:
    return float(np.abs(real - synthetic).sum() / 2)


def _likeness(real: Array, synthetic: Array, numeric: bool) -> float:
    """Return 1 - the Kolmogorov-Smirnov distance, or 1 - the total variation of categories, without missing cells."""
    known = [cells[np.isfinite(cells) if numeric else cells != ""] for cells in (real, synthetic)]
    if not all(map(len, known)):
        return 0.0 if numeric else float(len(known[0]) == len(known[1]))
    if not numeric:
        return 1 - _total_variation(*_counts(_encode_both(known[0], known[1], numeric=False, shared=False)))
    steps = np.concatenate(known)
    reached = [np.searchsorted(np.sort(cells), steps, "right") / len(cells) for cells in known]
    return 1 - float(np.abs(reached[0] - reached[1]).max())


def _correlation(first: Array, second: Array) -> float:
    """Return Pearson's r, or NaN for a constant column."""
    known = np.isfinite(first) & np.isfinite(second)
    if known.sum() < 2 or not first[known].std() or not second[known].std():
        return nan
    return float(np.corrcoef(first[known], second[known])[0, 1])


def _association(counts: Array) -> float:
    """Return Cramer's V of a joint distribution."""
    counts = counts[counts.any(1)][:, counts.any(0)]
    if min(counts.shape) < 2:
        return 0.0
    return float(np.sqrt(mean_square(counts) / (min(counts.shape) - 1)))


def mean_square(counts: Array) -> float:
    """Return the mean square contingency, chi^2 / n, of a joint distribution."""
    expected = counts.sum(1, keepdims=True) * counts.sum(0)
    return float(((counts - expected) ** 2 / expected).sum())


def _groups(
    real: Mapping[str, Array], synthetic: Mapping[str, Array], label: str, numeric: set[str]
) -> Iterator[tuple[Pair, float]]:
    """Yield ((column, category), similarity of its rows' labels); 0 if the synthetic table has no such row."""
    if label not in real:
        raise SettingError(f"label: there is no column {label!r}: {suggest(label, real)}")
    if label in numeric:
        return
    labels = [np.asarray(table[label]).astype(np.str_) for table in (real, synthetic)]
    for name in real.keys() - numeric - {label}:
        cells = [np.asarray(table[name]).astype(np.str_) for table in (real, synthetic)]
        names, counts = np.unique(cells[0], return_counts=True)
        for category in names[
            (counts <= MAX_GROUP_FRACTION * len(cells[0])) & (counts >= MIN_GROUP_FRACTION * len(cells[0]))
        ]:
            own, other = (each[among == category] for each, among in zip(labels, cells, strict=True))
            score = 1 - _total_variation(*_counts(_encode_both(own, other, False, True))) if len(other) else 0.0
            yield (name, str(category)), score


def _mean(scores: Iterable[float]) -> float:
    values = [*scores]
    return float(np.mean(values)) if values else nan


MAX_CATEGORIES = 255
"""The maximum number of categories that the classifier treats as unordered. More are ordered alphabetically."""


def transfer_score(train: Mapping[str, Array], test: Mapping[str, Array], label: str) -> float:
    """Train gradient boosting on `train`, and return its one-vs-rest mean AUC on `test`, or R^2 for numbers.

    A table with a single label scores 0.5, or 0 for numbers.
    """
    import sklearn.ensemble  # noqa: F401 - its library must be loaded before it can be limited

    with threadpool_limits(1, "openmp"):  # more threads wait for one another longer than they compute
        return _fit_and_score(train, test, label)


def _fit_and_score(train: Mapping[str, Array], test: Mapping[str, Array], label: str) -> float:
    from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
    from sklearn.metrics import r2_score, roc_auc_score

    numbers = is_numeric(test[label])
    if len(np.unique(train[label])) < 2:
        return 0.0 if numbers else 0.5
    columns = [name for name in test if name != label]
    coded = [_category_codes(train[name], test[name]) for name in columns]
    categorical = [0 < size <= MAX_CATEGORIES for _, _, size in coded]
    x, test_x = (np.stack([codes[part] for codes in coded], 1).astype(np.float64) for part in (0, 1))
    x[:, np.isnan(x).all(0)] = 0  # scikit-learn cannot bin a column without a value
    if numbers:
        regressor = HistGradientBoostingRegressor(random_state=0, categorical_features=categorical)
        return float(r2_score(test[label], regressor.fit(x, train[label]).predict(test_x)))
    y, test_y, classes = _category_codes(train[label], test[label])
    classifier = HistGradientBoostingClassifier(random_state=0, categorical_features=categorical).fit(x, y)
    probabilities = np.zeros((len(test_y), classes))
    probabilities[:, classifier.classes_] = classifier.predict_proba(test_x)
    present = np.unique(test_y)
    if len(present) == 2:
        return float(roc_auc_score(test_y == present[1], probabilities[:, present[1]]))
    return float(np.mean([roc_auc_score(test_y == number, probabilities[:, number]) for number in present]))


def _category_codes(train: Array, test: Array) -> tuple[Array, Array, int]:
    """Encode a column of both tables as numbers, and return its number of categories (0 if it is numeric)."""
    if is_numeric(test):
        return np.asarray(train, np.float64), np.asarray(test, np.float64), 0
    cells = np.concatenate([np.asarray(each).astype(np.str_) for each in (train, test)])
    names, codes = np.unique(cells, return_inverse=True)
    return codes[: len(train)], codes[len(train) :], len(names)


LOWER_IS_BETTER = {
    **dict.fromkeys(("quality", "column_shapes", "pair_trends", "all_pairs_shared_edges"), False),
    **dict.fromkeys(("least_alike_column", "least_alike_pair", "small_groups", "tstr_auc"), False),
}

MAX_EVALUATED, MAX_TRAINING_ROWS = 250_000, 50_000
"""The maximum numbers of rows that are compared, and that a classifier is trained on."""


@dataclass(frozen=True)
class TableEvaluator:
    """Evaluates rows with this schema, whose samples were scaled by `scaling`."""

    schema: Schema
    scaling: Scaling | None

    @property
    def label(self) -> str:
        return next(column.name for column in self.schema.columns if column.role == "target")

    def table(self, x: Tensor, y: Tensor) -> dict[str, Array]:
        """Decode scaled samples to {column: cells}."""
        x = x.cpu() if self.scaling is None else self.scaling.restored(x.cpu())
        return cells_of(self.schema, x.numpy(), y.cpu().numpy())

    def similarity(self, real: Mapping[str, Array], drawn: Mapping[str, Array]) -> dict[str, float]:
        """Return the finite similarity metrics of two tables."""
        metrics = likeness(real, drawn, self.label).metrics
        return {name: value for name, value in metrics.items() if np.isfinite(value)}

    def tstr(self, drawn: Mapping[str, Array], test: Mapping[str, Array]) -> dict[str, float]:
        """Return the score of a classifier that is trained on synthetic rows and tested on real ones (TSTR)."""
        some = {name: cells[:MAX_TRAINING_ROWS] for name, cells in drawn.items()}
        return {"tstr_auc": transfer_score(some, test, self.label)}


def subsample(x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
    """Return at most `MAX_EVALUATED` evenly spaced samples."""
    step = -(-len(y) // MAX_EVALUATED)
    return x[::step], y[::step]


def evaluate_tables(synthetic: object, real: object, test: object, label: str | None) -> dict[str, float]:
    """Compute the metrics of `fedgen.evaluate_samples` for tables."""
    known, drawn = table_of("real", real), table_of("synthetic", synthetic)
    metrics = likeness(known, drawn, label).metrics
    if test is None:
        return metrics
    if label is None:
        raise SettingError("test rows need a label: the column that is predicted")
    rows = table_of("test", test)
    check_columns(known, rows)
    return {**metrics, "tstr_auc": transfer_score(drawn, rows, label), "trtr_auc": transfer_score(known, rows, label)}


def table_of(name: str, data: object) -> dict[str, Array]:
    """Convert a table or a pandas frame to {column: cells}."""
    if not isinstance(data, Iterable) or not hasattr(data, "keys") or not hasattr(data, "__getitem__"):
        raise SettingError(f"{name} must be a table {{column: cells}} or a pandas frame; got {type(data).__name__}")
    table = {str(column): _cells(np.asarray(data[column])) for column in data}
    if len({len(cells) for cells in table.values()}) > 1:
        raise SettingError(f"{name}: every column must have as many cells as the others")
    return table


def _cells(cells: Array) -> Array:
    """Replace the missing objects of pandas with NaN or ""."""
    if cells.dtype.kind != "O":
        return cells
    missing = ("nan", "NaT", "<NA>")  # as pandas writes them
    known = np.array([cell is not None and str(cell) not in missing for cell in cells.tolist()], np.bool_)
    if known.any() and all(isinstance(cell, int | float) for cell in cells[known].tolist()):
        return np.where(known, cells, np.nan).astype(np.float64)
    return np.where(known, cells, "").astype(np.str_)
