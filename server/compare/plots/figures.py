"""Figures of many runs: curves with bands, and heat maps over two settings.

The settings that a figure does not show divide the rows into *panels*, each with a figure of its own. A study of rules,
attacks and two numbers of clients has two heat maps of rules by attacks. Only the curves of several attacks are
panels within one figure.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from math import ceil
from typing import NamedTuple

import numpy as np

from fedgen.server.compare.differences import is_within
from fedgen.server.compare.grouping import group_by
from fedgen.server.compare.plots.heat_map import build_heat_map, draw_heat_map
from fedgen.server.compare.plots.metric_curves import MetricCurve, curve_of
from fedgen.server.compare.plots.scales import NO_SIDES, Axis, Scale, Sides, leading_scales, sort_rows
from fedgen.server.compare.stated_parameters import ATTACK
from fedgen.server.compare.table import SPREADS, Row, RunTable, Spread, deviations
from fedgen.server.drawing.canvas import LINES, WIDTH, Canvas
from fedgen.server.drawing.chart import COLUMN, Chart
from fedgen.server.drawing.curves import DASHED, SOLID, CurveLine, curves, spread_of
from fedgen.server.drawing.panels import curve_panels
from fedgen.server.drawing.plot import MARKERS, ROUND
from fedgen.server.formatting import is_share, metric_label
from fedgen.server.store.costs import COSTS, IN_BYTES

MAX_NAME_LENGTH = 100
"""The maximum length of a file name."""

MAX_LINES = len(LINES)

MAX_FIGURES = 12

Series = Mapping[str, MetricCurve | None]
"""The name of each line -> its curve."""


def figures(table: RunTable, axes: Sequence[Axis], sides: Sides = NO_SIDES) -> list[Chart]:
    """Draw curves of every metric, and heat maps where at least two axes vary. The rows of `sides` are the lines."""
    drawn: list[Chart] = []
    notable = [cost for cost in COSTS if any(cost in run.costs.notable for run in table.runs)]
    for metric in table.metrics:
        varying = leading_scales(table, metric, axes, sides)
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
    varying = leading_scales(table, table.metrics[0], axes, sides)
    if len(table.rows) > MAX_LINES:
        largest = max(panels(table, varying[2:]).values(), key=len)
        table = replace(table, rows=tuple(largest))
    drawn = [*_curves(table, table.metrics[0], varying), *heat_maps(table, table.metrics[0], varying)]
    if not drawn:
        return None
    return drawn[0] if len(table.rows) <= MAX_LINES else drawn[-1]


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


def heat_maps(table: RunTable, metric: str, axes: Sequence[Scale]) -> Iterator[Chart]:
    """Yield a heat map for each combination of the other settings, on one colour scale, with each row's worst value."""
    lower_is_better = table.lower_is_better(metric)
    factor = 100 if is_share(metric) else 1
    means = [factor * row.estimates[metric].mean for row in table.rows if metric in row.estimates]
    if not means or len(axes) < 2:
        return
    down, across, *others = axes
    worst_and_best = (max(means), min(means)) if lower_is_better else (min(means), max(means))
    caption = f"{metric_label(metric)} by {down.name} and {across.name}"
    for number, (panel, rows) in enumerate(panels(table, others).items(), 1):
        grid = {(down.of(row), across.of(row)): row for row in sort_rows(rows, axes)}
        row_count, column_count = len({name for name, _ in grid}), len({column for _, column in grid})
        if column_count > 1 and len(grid) <= max(row_count, column_count):
            continue  # not a grid: one setting follows from the other, for example by validation
        heat_map = build_heat_map(grid, metric, lower_is_better if table.is_ranked(metric) else None, down, across)
        note = "Mean over the seeds." if any(len(row.runs) > 1 for row in rows) else ""
        canvas, on_paper = (draw_heat_map(heat_map, worst_and_best, width) for width in (WIDTH, COLUMN))
        yield Chart(*name_chart(f"{metric}-map-{number}", caption, panel), canvas, note=note, on_paper=on_paper)


def _curves(table: RunTable, metric: str, axes: Sequence[Scale], cost: str = "rounds") -> Iterator[Chart]:
    """Draw the mean over the seeds with its spread. Competing settings are lines, and conditions separate figures."""
    line_scales = [scale for scale in axes if scale.compared] or (axes[:1] if len(table.rows) > MAX_LINES else axes)
    conditions = [scale for scale in axes if scale not in line_scales]
    attacks = [scale for scale in conditions if any(is_within(key, ATTACK) for key in scale.keys)]
    conditions = [scale for scale in conditions if scale not in attacks]
    stem = metric if cost == "rounds" else f"{metric}-by-{cost}"
    caption = f"{metric_label(metric)} by {_cost_label(cost)}"
    for number, (panel, lines) in enumerate(_divide_panels(panels(table, conditions), line_scales), 1):
        by_attack: dict[str, dict[str, MetricCurve | None]] = {}
        for name, rows in lines.items():
            for row in rows:
                series = by_attack.setdefault(_name_attack(row, attacks), dict.fromkeys(lines))
                curve = curve_of(row.runs, metric)
                series[name] = curve if curve and (cost == "rounds" or cost in curve.costs) else None
        drawn = [curve for series in by_attack.values() for curve in series.values() if curve is not None]
        if not any(len(curve.rounds) > 1 for curve in drawn):
            continue
        seeds = max(len(curve.values) for curve in drawn)
        note = f"Mean over up to {seeds} seeds, and {SPREADS[table.spread]}." if seeds > 1 else ""
        if attacks:
            canvas = on_paper = _draw_panels(metric, by_attack, table.spread, cost)
        else:
            canvas, on_paper = (_draw_curves(metric, series, table.spread, width, cost) for width in (WIDTH, COLUMN))
        yield Chart(*name_chart(f"{stem}-curves-{number}", caption, panel), canvas, note=note, on_paper=on_paper)


def _name_attack(row: Row, attacks: Sequence[Scale]) -> str:
    names = (scale.named_value(row) if scale.of(row) != "none" else "no attack" for scale in attacks)
    return ", ".join(names)


def _divide_panels(
    rows_by_panel: Mapping[Panel, list[Row]], line_scales: Sequence[Scale]
) -> Iterator[tuple[Panel, dict[str, list[Row]]]]:
    """Group each panel's rows by line. One with more lines than colours is divided into parts, "1 to 5 of 10"."""
    for panel, rows in rows_by_panel.items():
        lines = [*group_by(rows, partial(_name_line, line_scales)).items()]
        size = lines_per_figure(len(lines))
        for first in range(0, len(lines), size):
            part = dict(lines[first : first + size])
            suffix = f"{first + 1} to {first + len(part)} of {len(lines)}" if len(lines) > MAX_LINES else ""
            yield Panel(*(", ".join(filter(None, (text, suffix))) for text in panel)), part


def _name_line(line_scales: Sequence[Scale], row: Row) -> str:
    """Name a row in full by the components that it has, or else by those that it lacks."""
    in_full = [replace(scale, words=scale.uncut_words) for scale in line_scales]
    used = [scale.named_value(row) for scale in in_full if scale.of(row) != "none"]
    return ", ".join(used or (f"no {scale.name}" for scale in in_full))


def lines_per_figure(count: int) -> int:
    """Return the size of even parts of `count` lines, so that the fewest figures have a colour for each."""
    return ceil(count / ceil(count / MAX_LINES))


def _cost_label(cost: str) -> str:
    return ROUND if cost == "rounds" else COSTS[cost][0]


def _draw_panels(metric: str, by_title: Mapping[str, Series], spread: Spread, cost: str) -> Canvas:
    grid = {title: curve_lines(metric, series, spread, cost) for title, series in by_title.items()}
    label, x_label = metric_label(metric), _cost_label(cost)
    return curve_panels([grid], label, SPREADS[spread], same_scale=True, x_label=x_label, log_x=cost in IN_BYTES)


def _draw_curves(metric: str, series: Series, spread: Spread, width: float, cost: str) -> Canvas:
    lines = curve_lines(metric, series, spread, cost)
    has_spread = any(curve is not None and len(curve.values) > 1 for curve in series.values())
    note = f"{spread_of(lines)}: {SPREADS[spread]}" if has_spread else ""
    x_label = _cost_label(cost)
    return curves(lines, metric_label(metric), x_label=x_label, log_x=cost in IN_BYTES, note=note, width=width)


def curve_lines(metric: str, series: Series, spread: Spread, cost: str) -> list[CurveLine]:
    """Build the lines of a plot. A curve that is None keeps its colour and marker, so these agree across figures.

    The axis of rounds counts those that have been trained, whereas logs number them from 0.
    """
    factor = 100 if is_share(metric) else 1
    ends = (0, 1) if is_share(metric) else (-np.inf, np.inf)
    lines = []
    for index, (colour, (name, curve)) in enumerate(zip(LINES, series.items(), strict=False)):
        if curve is not None:
            half_width = curve.deviation * deviations(len(curve.values), spread)
            low, high = (factor * np.clip(edge, *ends) for edge in (curve.mean - half_width, curve.mean + half_width))
            line = CurveLine(
                np.maximum(curve.rounds + 1, 0) if cost == "rounds" else curve.costs[cost],
                factor * curve.mean,
                colour,
                name,
                dashes=DASHED if index >= len(MARKERS) else SOLID,
                band=(low, high) if half_width.any() else None,
                marker=MARKERS[index % len(MARKERS)] if len(series) > 1 else "",
            )
            lines.append(line)
    return lines
