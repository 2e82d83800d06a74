"""Draws small panels of horizontal bars side by side."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from benchmarks.helpers.stored_results import Measured
from fedgen.server.drawing.canvas import Canvas, Path, TextLine, breadth
from fedgen.server.drawing.plot import Axis, Plot, PlotFrame

MARGIN, LINE_HEIGHT, TITLE_SIZE = 9, 15, 15
ROW_HEIGHT, BAR_HEIGHT = 42, 14
METHOD, BASELINE = "blue", "grey"


class Bar(NamedTuple):
    label: str
    value: Measured
    colour: str = BASELINE


class Panel(NamedTuple):
    """Bars that start at zero, below a title and the lines that describe the setting. `digits` counts decimals."""

    title: str
    lines: Sequence[str]
    bars: Sequence[Bar]
    digits: int = 1


def draw_panels(panels: Sequence[Panel], width: float) -> Canvas:
    """Draw the panels in one row, each with its own scale."""
    first_row = 2 * MARGIN + TITLE_SIZE + LINE_HEIGHT * max(len(panel.lines) for panel in panels)
    canvas = Canvas(width, first_row + ROW_HEIGHT * max(len(panel.bars) for panel in panels) + MARGIN)
    panel_width = width / len(panels)
    for index, panel in enumerate(panels):
        left = index * panel_width
        if index:
            canvas.add(Path([np.array([[left, MARGIN], [left, canvas.height - MARGIN]])], "grid", width=1))
        _draw_heading(canvas, panel, left + MARGIN)
        _draw_bars(canvas, panel, left + MARGIN, left + panel_width - MARGIN, first_row)
    return canvas


def _draw_heading(canvas: Canvas, panel: Panel, left: float) -> None:
    baseline = MARGIN + TITLE_SIZE
    canvas.add(TextLine(left, baseline, panel.title, size=TITLE_SIZE))
    for number, line in enumerate(panel.lines, 1):
        canvas.add(TextLine(left, baseline + 2 + number * LINE_HEIGHT, line, "muted"))


def _draw_bars(canvas: Canvas, panel: Panel, left: float, right: float, top: float) -> None:
    """Draw each bar below its label, with a line for the standard deviation, and its value at the right."""
    values = [f"{bar.value.mean:.{panel.digits}f}" for bar in panel.bars]
    longest = max(bar.value.mean + bar.value.deviation for bar in panel.bars)
    for row, (bar, value) in enumerate(zip(panel.bars, values, strict=True)):
        bottom = top + (row + 1) * ROW_HEIGHT - 2
        frame = PlotFrame(left, bottom - BAR_HEIGHT, right - max(map(breadth, values)) - 4, bottom)
        plot = Plot(canvas, frame, Axis(0, longest, {}), Axis(0, 1, {}))
        mean, deviation = bar.value
        plot.bars([0, mean], [1], [0], bar.colour)
        if deviation:
            canvas.add(Path([plot.places([mean - deviation, mean + deviation], 0.5)], "ink", width=1.2))
        canvas.add(TextLine(left, frame.top - 5, bar.label), TextLine(right, bottom - 2, value, anchor="end"))
