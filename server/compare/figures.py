"""Figures of many runs: curves with bands, and heat maps over two settings."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedgen.server.compare.metric_curves import MetricCurve, curve_of
from fedgen.server.compare.notes import states_in
from fedgen.server.compare.scales import MAX_TEXT_LENGTH, NO_SIDES, Axis, Scale, Sides, leading, sort_rows
from fedgen.server.compare.table import SPREADS, Row, RunTable, Spread, deviations
from fedgen.server.drawing.canvas import LINES, WIDTH, Canvas, TextLine, breadth
from fedgen.server.drawing.chart import COLUMN, Chart
from fedgen.server.drawing.curves import DASHED, SOLID, CurveLine, curves, spread_of
from fedgen.server.drawing.plot import GAP, LINE_HEIGHT, MARKERS, ROUND, Plot, PlotFrame, name_axis, room
from fedgen.server.store.costs import COSTS, IN_BYTES
from fedgen.server.words import is_share, metric_label

MAX_NAME_LENGTH = 100
"""The maximum length of a file name."""


class Panel(NamedTuple):
    """The settings that all runs of a figure share, as text for its caption and for its file name."""

    words: str = ""
    in_file: str = ""


def panels(table: RunTable, others: Sequence[Scale]) -> dict[Panel, list[Row]]:
    """Group the rows into panels by their values on these axes."""
    rows_by_panel: dict[Panel, list[Row]] = {}
    for row in table.rows:
        words = ", ".join(f"{scale.name} {scale.of(row)}" for scale in others)
        rows_by_panel.setdefault(Panel(words, ", ".join(scale.in_file(row) for scale in others)), []).append(row)
    return rows_by_panel


def name_chart(name: str, caption: str, panel: Panel) -> tuple[str, str]:
    """Return the file name and the caption of a panel's chart."""
    in_file = re.sub(r"[^\w.]+", "-", panel.in_file)[:MAX_NAME_LENGTH]
    return (f"{name}-{in_file}", f"{caption}: {panel.words}") if panel.words else (name, caption)


FAINT, FULL = 0.06, 0.7
"""Opacity of the worst and the best value of a heat map; text stays readable on both."""
ROW, HEAD = 36, 27
"""The heights of a row and of the space above the column names, in SVG units."""
MIN_COLUMN_WIDTH = 44
"""The minimum width of a column."""
WORST_COLUMN_GAP = 5
"""The space before the column that has the worst value of each row."""

WORST = "worst"
PIECES = re.compile(r"[^ _]*[ _]?")
"""Splits a name into the pieces between which a line may break."""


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


def heat_maps(table: RunTable, metric: str, axes: Sequence[Scale]) -> Iterator[Chart]:
    """Yield a heat map for each combination of the other settings, on one colour scale, with each row's worst value."""
    lower = table.lower_is_better(metric)
    factor = 100 if is_share(metric) else 1
    known = [factor * row.estimates[metric].mean for row in table.rows if metric in row.estimates]
    if not known or len(axes) < 2:
        return
    down, across, *others = axes
    scale = (max(known), min(known)) if lower else (min(known), max(known))
    caption = f"{metric_label(metric)} by {down.name} and {across.name}"
    for number, (panel, rows) in enumerate(panels(table, others).items(), 1):
        places = {(down.of(row), across.of(row)): row for row in sort_rows(rows, axes)}
        names = list(down.words.values())
        columns = list(dict.fromkeys(at for _, at in places))
        if len(columns) > 1 and len(places) <= max(len({at for at, _ in places}), len(columns)):
            continue  # not a grid: one setting follows from the other, for example by validation
        grid = {(names.index(name), columns.index(column)): row for (name, column), row in places.items()}
        heat_map = _heat_map(grid, metric, lower, (names, columns), (down.heading, across.heading))
        note = "Mean over the seeds." if any(len(row.runs) > 1 for row in rows) else ""
        name, full_caption = name_chart(f"{metric}-map-{number}", caption, panel)
        canvas, on_paper = (_draw(heat_map, scale, width) for width in (WIDTH, COLUMN))
        yield Chart(name, full_caption, canvas, note=note, on_paper=on_paper)


def _heat_map(
    grid: Mapping[tuple[int, int], Row],
    metric: str,
    lower: bool,
    labels: tuple[Sequence[str], Sequence[str]],
    settings: tuple[str, str],
) -> HeatMap:
    """Build a heat map from {(row, column): row}. A cell without a value makes its row's worst value a bound."""
    names, columns = labels
    factor = 100 if is_share(metric) else 1
    values = np.full((len(names), len(columns)), np.nan)
    words = {}
    for place, row in grid.items():
        if metric in row.estimates:
            values[place] = factor * row.estimates[metric].mean
        else:
            words[place] = "no value" if any(run.is_usable for run in row.runs) else states_in(row.runs)
    if len(columns) > 1:
        bound = (np.fmax if lower else np.fmin).reduce(values, axis=1)
        for number in np.flatnonzero(np.isnan(values).any(1) & ~np.isnan(bound)).tolist():
            words[number, len(columns)] = f"{'≥' if lower else '≤'} {_format_cell(bound[number])}"
        values = np.column_stack([values, bound])
    worst = [WORST] if len(columns) > 1 else []
    return HeatMap(values, names, [*columns, *worst], len(columns), *settings, words)


def _draw(heat_map: HeatMap, scale: tuple[float, float], width: float) -> Canvas:
    """Draw a heat map of at least this width, with colours from faint to full between `scale` = (worst, best)."""
    worst, best = scale
    values = heat_map.values
    worst_at = heat_map.worst_at
    columns = len(heat_map.columns)
    opacities = FAINT + (FULL - FAINT) * np.clip((values - worst) / ((best - worst) or 1.0), 0, 1)
    down = name_axis(heat_map.rows, downwards=True, most=len(heat_map.rows), length=MAX_TEXT_LENGTH)
    across = name_axis(heat_map.columns, most=columns, length=MAX_TEXT_LENGTH)
    left = max(room(down), breadth(heat_map.down) + 2 * GAP)
    pieces = [piece for column in heat_map.columns for piece in PIECES.findall(column)]
    numbers = [_format_cell(value) for value in values[~np.isnan(values)]]
    widest = max(map(breadth, [*pieces, *numbers, *heat_map.words.values()]))
    separation = WORST_COLUMN_GAP if worst_at < columns else 0  # between the values and the worst of each row
    cell = max((width - left - separation) / columns, MIN_COLUMN_WIDTH, widest + 2 * GAP)
    heads = [_wrap_name(column, cell - GAP) for column in heat_map.columns]
    top = HEAD + LINE_HEIGHT * max(map(len, heads))
    canvas = Canvas(left + cell * columns + separation, top + ROW * len(heat_map.rows) + GAP)
    plot = Plot(canvas, PlotFrame(left, top, left + cell * columns, canvas.height - GAP), across, down)
    plot.raster(opacities[:, :worst_at])
    if separation:
        plot.raster(opacities[:, worst_at:], worst_at + separation / cell)
    plot.name_y(colour="ink")
    canvas.add(TextLine(left - GAP, top - 9, heat_map.down, "muted", "end"))  # in the corner, as in a table
    canvas.add(TextLine(left + cell * worst_at / 2, HEAD - 9, heat_map.across, "muted", "middle"))
    for column, lines in enumerate(heads):
        for line, words in enumerate(reversed(lines)):
            middle = left + cell * (column + 0.5) + separation * (column == worst_at)
            canvas.add(TextLine(middle, top - 9 - line * LINE_HEIGHT, words, "ink", "middle"))
    for (row, column), value in np.ndenumerate(values):
        words = heat_map.words.get((row, column), "" if np.isnan(value) else _format_cell(value))
        at = column + separation / cell * (column == worst_at)
        plot.text(at, row, words, "muted" if np.isnan(value) else "ink")
    return canvas


def _wrap_name(name: str, width: float) -> list[str]:
    lines = [""]
    for piece in PIECES.findall(name):
        if lines[-1] and breadth((lines[-1] + piece).rstrip()) > width:
            lines.append("")
        lines[-1] += piece
    return [line.rstrip() for line in lines]


def _format_cell(value: float) -> str:
    return f"{value:.1f}" if 1 <= abs(value) < 1000 else f"{value:.3g}"


MAX_LINES = len(LINES)
MAX_FIGURES = 12


def figures(table: RunTable, axes: Sequence[Axis], sides: Sides = NO_SIDES) -> list[Chart]:
    """Draw curves of every metric, and heat maps where at least two axes vary. The rows of `sides` are the lines."""
    drawn: list[Chart] = []
    notable = [cost for cost in COSTS if any(cost in run.costs.notable for run in table.runs)]
    for metric in table.metrics:
        varying = leading(table, metric, axes, sides)
        drawn += _limit_figures(heat_maps(table, metric, varying))
        for cost in table.against or ("rounds", *notable):
            drawn += _limit_figures(_curves(table, metric, varying, cost))
    return drawn


def _limit_figures(drawn: Iterator[Chart]) -> list[Chart]:
    """Take at most `MAX_FIGURES` figures. The last one says if there are more."""
    charts = list(islice(drawn, MAX_FIGURES + 1))
    if len(charts) > MAX_FIGURES:
        left_out = f"The last of {MAX_FIGURES} figures; the table has the other settings."
        charts[-2:] = [replace(charts[-2], note=f"{charts[-2].note} {left_out}".strip())]
    return charts


def summary(table: RunTable, axes: Sequence[Axis], sides: Sides = NO_SIDES) -> Chart | None:
    """Return one figure for a notebook card: curves if there are enough colours, or else the largest heat map."""
    varying = leading(table, table.metrics[0], axes, sides)
    if len(table.rows) > MAX_LINES:
        largest = max(panels(table, varying[2:]).values(), key=len)
        table = replace(table, rows=tuple(largest))
    drawn = [*_curves(table, table.metrics[0], varying), *heat_maps(table, table.metrics[0], varying)]
    return (drawn[0] if len(table.rows) <= MAX_LINES else drawn[-1]) if drawn else None


def _curves(table: RunTable, metric: str, axes: Sequence[Scale], cost: str = "rounds") -> Iterator[Chart]:
    """Draw the mean over the seeds with its spread. Competing settings are lines, and conditions separate figures."""
    lines = [scale for scale in axes if scale.compared] or axes[: 1 if len(table.rows) > MAX_LINES else None]
    number = 0
    for shared, rows in panels(table, [scale for scale in axes if scale not in lines]).items():
        parts = -(-len(rows) // MAX_LINES)
        size = -(-len(rows) // parts)
        for first in range(0, len(rows), size):
            chunk = rows[first : first + size]
            series = {", ".join(scale.named_value(row) for scale in lines): curve_of(row.runs, metric) for row in chunk}
            if cost != "rounds":
                series = {name: curve if curve and cost in curve.costs else None for name, curve in series.items()}
            number += 1
            known = [curve for curve in series.values() if curve is not None]
            if any(len(curve.rounds) > 1 for curve in known):
                part = f"{first + 1} to {first + len(chunk)} of {len(rows)}" if len(rows) > MAX_LINES else ""
                panel = Panel(*(", ".join(filter(None, (words, part))) for words in shared))
                file, axis = (metric, ROUND) if cost == "rounds" else (f"{metric}-by-{cost}", COSTS[cost][0])
                names = name_chart(f"{file}-curves-{number}", f"{metric_label(metric)} by {axis}", panel)
                canvas, on_paper = (
                    _draw_curves(metric, series, table.spread, width, cost) for width in (WIDTH, COLUMN)
                )
                yield Chart(*names, canvas, note=_note(table, known), on_paper=on_paper)


def _note(table: RunTable, curves: Collection[MetricCurve]) -> str:
    most = max(len(curve.values) for curve in curves)
    return f"Mean over up to {most} seeds, and {SPREADS[table.spread]}." if most > 1 else ""


def _draw_curves(
    metric: str, series: Mapping[str, MetricCurve | None], spread: Spread, width: float, cost: str
) -> Canvas:
    lines = curve_lines(metric, series, spread, cost)
    several = any(curve is not None and len(curve.values) > 1 for curve in series.values())
    note = f"{spread_of(lines)}: {SPREADS[spread]}" if several else ""
    axis = ROUND if cost == "rounds" else COSTS[cost][0]
    return curves(lines, metric_label(metric), x_label=axis, log_x=cost in IN_BYTES, note=note, width=width)


def curve_lines(metric: str, series: Mapping[str, MetricCurve | None], spread: Spread, cost: str) -> list[CurveLine]:
    """Build the lines of a plot. A curve that is None keeps its colour and marker, so these agree across figures."""
    factor = 100 if is_share(metric) else 1
    ends = (0, 1) if is_share(metric) else (-np.inf, np.inf)
    lines = []
    for index, (colour, (name, curve)) in enumerate(zip(LINES, series.items(), strict=False)):
        if curve is not None:
            half_width = curve.deviation * deviations(len(curve.values), spread)
            band = [factor * np.clip(edge, *ends) for edge in (curve.mean - half_width, curve.mean + half_width)]
            line = CurveLine(
                curve.rounds if cost == "rounds" else curve.costs[cost],
                factor * curve.mean,
                colour,
                name,
                dashes=DASHED if index >= len(MARKERS) else SOLID,
                band=(band[0], band[1]) if half_width.any() else None,
                marker=MARKERS[index % len(MARKERS)] if len(series) > 1 else "",
            )
            lines.append(line)
    return lines
