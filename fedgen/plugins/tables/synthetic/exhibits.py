"""The report items of a table generator: its columns beside the real ones, and the pairs that differ most."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import ceil, floor, log10

import numpy as np
from torch import Tensor

from fedgen.contracts.method import EvalData
from fedgen.data.round_ranges import round_bounds
from fedgen.exhibits import Curve, Curves, Heatmap, ReportItem, Table, Text
from fedgen.files.categories import MIN_CATEGORY_ROWS
from fedgen.generative.labels import draw_labels
from fedgen.parameters import Array
from fedgen.plugins.tables.cells import cells_of
from fedgen.plugins.tables.synthetic.lost_relations import WEAKEST, lost_relations, weakest_tested
from fedgen.plugins.tables.synthetic.row_sampler import RowGenerator
from fedgen.plugins.tables.synthetic.similarity import (
    MAX_EVALUATED,
    MAX_TRAINING_ROWS,
    TableEvaluator,
    are_days,
    in_numbers,
    is_numeric,
    likeness,
    subsample,
)

SECTION = "Synthetic rows"
MAX_COLUMNS, MAX_PAIRS, MAX_CATEGORIES = 6, 8, 8
"""The maximum numbers of plotted columns, of pairs in the table, and of categories in a plot."""
MAX_NAMED = 20
"""The maximum number of lost relations that are described."""


@dataclass(frozen=True)
class RowEvaluator:
    """Evaluates a table generator on rows that are sampled with `seed`."""

    table: TableEvaluator
    seed: int

    def metrics(self, learned: RowGenerator, eval_data: EvalData) -> dict[str, float]:
        drawn = self._sample_table(learned, min(len(eval_data.real_y), MAX_EVALUATED))
        alike = self.table.similarity(self._real(eval_data.real_x, eval_data.real_y), drawn) if eval_data.first else {}
        return {**alike, **self.table.tstr(drawn, self._real(eval_data.x, eval_data.y))}

    def notes(self, learned: RowGenerator, x: Tensor, y: Tensor) -> list[str]:
        """Describe each relation of two columns of x[s, ...], y[s] that the generator has lost."""
        if not len(y):
            return []
        # Draw many rows, so that none seems lost through sampling noise.
        lost = [*map(str, lost_relations(self._real(x, y), self._sample_table(learned, MAX_TRAINING_ROWS)))]
        more = len(lost) - MAX_NAMED
        return [*lost[:MAX_NAMED], *([f"{more:,} further relations of columns were lost"] if more > 0 else [])]

    def exhibits(
        self, learned: RowGenerator, x: Tensor, y: Tensor, words: str, shows_real: bool
    ) -> Sequence[ReportItem]:
        drawn = self._sample_table(learned, min(len(y), MAX_EVALUATED))
        return [*exhibits_of(self._real(x, y), drawn, self.table.label, words, self.notes(learned, x, y), shows_real)]

    def _real(self, x: Tensor, y: Tensor) -> dict[str, Array]:
        return self.table.table(*subsample(x, y))

    def _sample_table(self, learned: RowGenerator, count: int) -> dict[str, Array]:
        labels = draw_labels(learned.label_distribution, count, self.seed, learned.even)
        return cells_of(learned.schema, learned.ready.draw_values(labels, self.seed).numpy(), labels.numpy())


def exhibits_of(
    real: Mapping[str, Array], drawn: Mapping[str, Array], label: str, words: str, lost: Sequence[str], shows_real: bool
) -> Iterator[ReportItem]:
    """Yield the report items. `words` describes the privacy of the release, and `lost` the lost relations.

    Unless `shows_real`, the plots have rounded ranges, and no bin or category of only a few real rows.
    """
    min_rows = 1 if shows_real else MIN_CATEGORY_ROWS
    similarity = likeness(real, drawn, label)
    numbers, others = in_numbers(real, drawn)

    # The texts explain the score and its limits, and name the relations that were lost.
    plots = (
        "The plots show real rows, also single ones."
        if shows_real
        else f"The plots omit bins and categories of fewer than {min_rows} real rows."
    )
    words += (
        " Quality is the mean similarity of columns and of pairs that depend on each other, where 1 means identical. "
        f"{plots}\n\nQuality does not measure weak relations, relations among three columns, rare values, or whether "
        "rows copy real individuals."
    )
    if (weakest := weakest_tested(len(real[label]))) > WEAKEST:
        words += f" With so few rows, the loss of a relation weaker than {min(weakest, 1):.2f} could not be tested."
    yield Text("rows-words", "Synthetic rows", words, section=SECTION)
    if lost:
        first = "These relations of columns are weaker in the synthetic rows by a third or more; 1 is the strongest."
        yield Text("rows-lost", "Relations that were lost", "\n\n".join([first, *lost]), section=SECTION)

    # The plots and the table show the columns and the pairs that are least alike.
    worst_columns = sorted(similarity.columns, key=similarity.columns.__getitem__)[:MAX_COLUMNS]
    for index, name in enumerate(worst_columns):
        plot: Callable[[str, str, Array, Array, float, int], ReportItem | None]
        if are_days(real[name]):
            plot = _plot_days
        elif is_numeric(numbers[name]):
            plot = _plot_numbers
        else:
            plot = _plot_categories
        if item := plot(f"rows-column-{index}", name, numbers[name], others[name], similarity.columns[name], min_rows):
            yield item

    pairs = similarity.worst_pairs[:MAX_PAIRS]
    yield Table(
        "rows-pairs",
        "Pairs of columns that differ most",
        ("column", "with", "likeness"),
        tuple((*pair, f"{similarity.shared[pair]:.3f}") for pair in pairs),
        caption="1 minus the total variation distance between the joint distributions; numbers are divided into ten "
        "bins.",
        section=SECTION,
    )


def _plot_numbers(figure: str, name: str, real: Array, drawn: Array, score: float, min_rows: int) -> Curves | None:
    """Plot the histograms of a numeric column over the range of nearly all values."""
    if (central := _central_range(real, min_rows)) is None:
        return None
    low, high = central
    digit = 10.0 ** (floor(log10(high - low or 1)) - 6)
    offsets = np.rint((np.unique(real[(real >= low) & (real <= high)]) - low) / digit).astype(np.int64)
    step = int(np.gcd.reduce(offsets)) * digit or 1.0
    if min_rows > 1:  # the ends are cells, so widen them to round numbers, in whole steps
        first, last = round_bounds(low, high)
        low, high = low - step * round((low - first) / step), high + step * round((last - high) / step)
    steps = round((high - low) / step) + 1
    width = ceil(steps / 24)  # every bin spans the same number of grid steps
    edges = low + step * (width * np.arange(1 + ceil(steps / width)) - 0.5)
    return _plot_histograms(
        figure, f"{name}: likeness {score:.3f}", name, (real, drawn), edges, (edges[1:] + edges[:-1]) / 2, min_rows
    )


def _plot_days(figure: str, name: str, real: Array, drawn: Array, score: float, min_rows: int) -> Curves | None:
    """Plot the histograms of days since 1970 by month, or by year for a long range."""
    if (central := _central_range(real, min_rows)) is None:
        return None
    first, last = (np.datetime64(int(day), "D").astype("datetime64[M]") for day in central)
    unit = "Y" if last - first > 60 else "M"
    starts = np.arange(first.astype(f"datetime64[{unit}]"), last.astype(f"datetime64[{unit}]") + 2)
    edges = starts.astype("datetime64[D]").astype(np.float64)
    which = "month" if unit == "M" else "year"
    title = f"{name} by {which}: likeness {score:.3f}"
    return _plot_histograms(
        figure, title, f"{which}s from {starts[0]} on", (real, drawn), edges, np.arange(len(edges) - 1.0), min_rows
    )


def _central_range(real: Array, min_rows: int) -> tuple[float, float] | None:
    """Return the range of nearly all values, with `min_rows` rows at or beyond each end; None if there are too few."""
    known = np.sort(real[np.isfinite(real)])
    if len(known) < 2 * min_rows - 1:
        return None
    low, high = np.quantile(known, [0.005, 0.995], method="nearest")
    return float(max(low, known[min_rows - 1])), float(min(high, known[-min_rows]))


def _plot_histograms(
    figure: str, title: str, x_label: str, both: tuple[Array, Array], edges: Array, places: Array, min_rows: int
) -> Curves:
    """Plot the real and the synthetic histogram between `edges`, at the x positions `places`.

    Bins of fewer than `min_rows` real rows are drawn as empty.
    """
    known = [np.asarray(each, np.float64)[np.isfinite(np.asarray(each, np.float64))] for each in both]
    counts = [np.histogram(each.clip(edges[0], edges[-1]), edges)[0] for each in known]
    counts[0][counts[0] < min_rows] = 0
    shares = [count / max(len(each), 1) for count, each in zip(counts, known, strict=True)]
    return Curves(
        figure,
        title,
        tuple(Curve(what, places, 100 * share) for what, share in zip(("real", "synthetic"), shares, strict=True)),
        x_label=x_label,
        y_label="rows (%)",
        steps=True,
        section=SECTION,
    )


def _plot_categories(figure: str, name: str, real: Array, drawn: Array, score: float, min_rows: int) -> Heatmap | None:
    """Plot the frequencies of the most common categories; None if none has `min_rows` real rows."""
    cells = [np.asarray(each).astype(np.str_) for each in (real, drawn)]
    names, counts = np.unique(cells[0], return_counts=True)
    order = np.argsort(-counts, kind="stable")[:MAX_CATEGORIES]
    shown = names[order[counts[order] >= min_rows]]
    if not len(shown):
        return None
    shares = np.array([[100 * (each == category).mean() for each in cells] for category in shown])
    return Heatmap(
        figure,
        f"{name}: likeness {score:.3f}",
        {"": shares},
        row_names=tuple(map(str, shown)),
        column_names=("real", "synthetic"),
        x_label="rows (%)",
        written=True,
        section=SECTION,
    )
