"""Builds and draws one heat map, whose last column has the worst value of each row."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from fedgen.server.compare.plots.scales import MAX_TEXT_LENGTH, Scale
from fedgen.server.compare.runs import averaged_runs
from fedgen.server.compare.table import Row
from fedgen.server.compare.table_notes import states_in
from fedgen.server.drawing.canvas import PIECES, Canvas, TextLine, breadth, wrap_name
from fedgen.server.drawing.plot import GAP, LINE_HEIGHT, Plot, PlotFrame, name_axis, room
from fedgen.server.formatting import is_share

FAINT, FULL = 0.06, 0.7
"""Opacity of the worst and the best value of a heat map; text stays readable on both."""

ROW, HEAD = 36, 27
"""The heights of a row and of the space above the column names, in SVG units."""

MIN_COLUMN_WIDTH = 44
"""The minimum width of a column."""

WORST_COLUMN_GAP = 5
"""The space before the column that has the worst value of each row."""

WORST = "worst"


@dataclass(frozen=True)
class HeatMap:
    """A heat map values[rows, columns] of the settings `down` and `across`. `words` has texts for some cells."""

    values: NDArray[np.float64]
    rows: Sequence[str]
    columns: Sequence[str]
    worst_at: int
    down: str
    across: str
    words: Mapping[tuple[int, int], str]


def build_heat_map(
    grid: Mapping[tuple[str, str], Row], metric: str, lower_is_better: bool | None, down: Scale, across: Scale
) -> HeatMap:
    """Build a heat map from {(row, column): row}. A cell without a value makes its row's worst value a bound.

    If `lower_is_better` is None, no value is the worst.
    """
    names = list(down.words.values())
    columns = list(dict.fromkeys(column for _, column in grid))
    factor = 100 if is_share(metric) else 1
    values = np.full((len(names), len(columns)), np.nan)
    words = {}
    for (name, column), row in grid.items():
        place = names.index(name), columns.index(column)
        if metric in row.estimates:
            values[place] = factor * row.estimates[metric].mean
        else:
            unusable = [run for run in row.runs if not run.is_usable]
            words[place] = "no value" if averaged_runs(row.runs) else states_in(unusable)
    worst_at = len(columns)
    if len(columns) > 1 and lower_is_better is not None:
        worst = (np.fmax if lower_is_better else np.fmin).reduce(values, axis=1)
        is_bound = np.isnan(values).any(1) & ~np.isnan(worst)
        for number in np.flatnonzero(is_bound).tolist():
            words[number, worst_at] = f"{'≥' if lower_is_better else '≤'} {_format_cell(worst[number])}"
        values = np.column_stack([values, worst])
        columns.append(WORST)
    return HeatMap(values, names, columns, worst_at, down.heading, across.heading, words)


def draw_heat_map(heat_map: HeatMap, worst_and_best: tuple[float, float], width: float) -> Canvas:
    """Draw a heat map of at least this width, with colours from faint for the worst value to full for the best."""
    worst, best = worst_and_best
    values = heat_map.values
    worst_at = heat_map.worst_at
    columns = len(heat_map.columns)
    span = (best - worst) or 1.0  # all values may be equal
    opacities = FAINT + (FULL - FAINT) * np.clip((values - worst) / span, 0, 1)

    # 1. Lay out the canvas. All columns have one width, which fits every cell and every unbreakable piece of a name.
    down = name_axis(heat_map.rows, downwards=True, most=len(heat_map.rows), length=MAX_TEXT_LENGTH)
    across = name_axis(heat_map.columns, most=columns, length=MAX_TEXT_LENGTH)
    left = max(room(down), breadth(heat_map.down) + 2 * GAP)
    pieces = [piece for column in heat_map.columns for piece in PIECES.findall(column)]
    numbers = [_format_cell(value) for value in values[~np.isnan(values)]]
    widest = max(map(breadth, [*pieces, *numbers, *heat_map.words.values()]))
    separation = WORST_COLUMN_GAP if worst_at < columns else 0  # between the values and the worst of each row
    cell = max((width - left - separation) / columns, MIN_COLUMN_WIDTH, widest + 2 * GAP)
    heads = [wrap_name(column, cell - GAP) for column in heat_map.columns]
    top = HEAD + LINE_HEIGHT * max(map(len, heads))
    canvas = Canvas(left + cell * columns + separation, top + ROW * len(heat_map.rows) + GAP)
    plot = Plot(canvas, PlotFrame(left, top, left + cell * columns, canvas.height - GAP), across, down)

    # 2. Colour the cells. Positions in the plot count columns, so the gap is converted to a fraction of one.
    plot.raster(opacities[:, :worst_at])
    if separation:
        plot.raster(opacities[:, worst_at:], worst_at + separation / cell)

    # 3. Name the rows and columns. A wrapped name grows upwards from its last line.
    plot.name_y(colour="ink")
    canvas.add(TextLine(left - GAP, top - 9, heat_map.down, "muted", "end"))  # in the corner, as in a table
    canvas.add(TextLine(left + cell * worst_at / 2, HEAD - 9, heat_map.across, "muted", "middle"))
    for column, lines in enumerate(heads):
        middle = left + cell * (column + 0.5) + (separation if column == worst_at else 0)
        for line, words in enumerate(reversed(lines)):
            canvas.add(TextLine(middle, top - 9 - line * LINE_HEIGHT, words, "ink", "middle"))

    # 4. Write the values, or the words that stand for them.
    for (row, column), value in np.ndenumerate(values):
        words = heat_map.words.get((row, column), "" if np.isnan(value) else _format_cell(value))
        shift = separation / cell if column == worst_at else 0.0
        plot.text(column + shift, row, words, "muted" if np.isnan(value) else "ink")
    return canvas


def _format_cell(value: float) -> str:
    return f"{value:.1f}" if 1 <= abs(value) < 1000 else f"{value:.3g}"
