"""Grids of small plots of curves, with one legend for each grid."""

import textwrap
from collections.abc import Mapping, Sequence

import numpy as np

from fedgen.server.drawing.canvas import Canvas, TextLine, breadth
from fedgen.server.drawing.chart import COLUMN
from fedgen.server.drawing.curves import CurveLine, draw_lines, is_steep, spread_of
from fedgen.server.drawing.plot import (
    BELOW,
    BESIDE,
    LINE_HEIGHT,
    ROUND,
    Axis,
    LegendEntry,
    Plot,
    PlotFrame,
    legend_above,
    number_axis,
    room,
)

Panels = Mapping[str, Sequence[CurveLine]]
"""Title -> the lines of a panel."""

PAGE = 690
"""The width of a canvas that fills a page, with text as large as in a column."""

PLOT_HEIGHT, MOST_MARKS = 110, 5

MOST_IN_COLUMN = 6
"""The number of panels that fit into a column of a paper, two in a row."""


def curve_panels(
    grids: Sequence[Panels], label: str, spread: str, same_scale: bool, x_label: str = ROUND, log_x: bool = False
) -> Canvas:
    """Draw grids below each other. `label` names the values, and `spread` says what bands or bars show."""
    count = len(grids[0])
    columns = min(count, 2) if count <= MOST_IN_COLUMN else 3 if count == 9 else 4
    canvas = Canvas(COLUMN if columns < 3 else PAGE, 0)
    lines = [line for panels in grids for of_panel in panels.values() for line in of_panel]
    across = np.concatenate([line.thin()[0] for line in lines])
    x = number_axis(across, name=x_label, whole=x_label == ROUND, log=log_x, margin=0.02, most=MOST_MARKS)
    shared_y = _value_axis(lines)
    for panels in grids:
        _add_legend(canvas, [line for of_panel in panels.values() for line in of_panel])
        named = list(panels.items())
        for first in range(0, count, columns):
            row = dict(named[first : first + columns])
            y_axes = [_value_axis(of_panel) if of_panel and not same_scale else shared_y for of_panel in row.values()]
            _add_row(canvas, row, columns, x, y_axes, x_label, label)
    if any(line.band is not None for line in lines):
        shown = " or ".join(sorted({spread_of(each) for panels in grids for each in panels.values() if each}))
        canvas.height += LINE_HEIGHT
        canvas.add(TextLine(canvas.width - BESIDE, canvas.height - 5, f"{shown}: {spread}", "muted", "end", 9))
    return canvas


def _add_legend(canvas: Canvas, lines: Sequence[CurveLine]) -> None:
    keys = {line.name: LegendEntry(line.name, line.colour, line.dashes, marker=line.marker) for line in lines}
    canvas.height = legend_above(canvas, list(keys.values()), top=canvas.height)


def _add_row(
    canvas: Canvas, panels: Panels, columns: int, x: Axis, axes: Sequence[Axis], x_label: str, label: str
) -> None:
    """Extend the canvas by one row of panels, which have the vertical `axes`."""
    indent = room(axes[0], label) - room(axes[0])
    width = (canvas.width - indent) / columns
    titles = [_wrap(title, width - BESIDE) for title in panels]
    top = canvas.height + LINE_HEIGHT * max(map(len, titles)) + 12
    for place, (title, lines, y) in enumerate(zip(titles, panels.values(), axes, strict=True)):
        left, right = indent + place * width + room(y), indent + (place + 1) * width - BESIDE
        plot = Plot(canvas, PlotFrame(left, top, right, top + PLOT_HEIGHT), x, y)
        plot.grid()
        plot.name_x(x_label)
        plot.name_y("" if place else label)
        draw_lines(plot, lines, log_x=x.log)
        for number, words in enumerate(reversed(title)):
            middle = min((left + right) / 2, right + BESIDE - breadth(words) / 2)
            canvas.add(TextLine(middle, top - 8 - number * LINE_HEIGHT, words, "ink", "middle"))
    canvas.height = top + PLOT_HEIGHT + BELOW


def _value_axis(lines: Sequence[CurveLine]) -> Axis:
    values = np.concatenate([values for line in lines for values in line.thin()[1:]])
    return number_axis(values, log=is_steep(values), most=MOST_MARKS)


def _wrap(title: str, width: float) -> list[str]:
    return textwrap.wrap(title, max(1, int(len(title) * width / breadth(title))))
