"""Curves, and amounts that are stacked, over the rounds or another axis."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike, NDArray

from fedgen.server.drawing.canvas import HEIGHT, WIDTH, Canvas, TextLine, colours_of
from fedgen.server.drawing.plot import (
    BELOW,
    BESIDE,
    LINE_HEIGHT,
    ROUND,
    LegendEntry,
    Plot,
    PlotFrame,
    legend_above,
    marker_points,
    number_axis,
    room,
    signs,
)

Series = tuple[Sequence[float], Sequence[float]]
"""Rounds and the values at them, of equal length."""

SOLID, DASHED, DOTTED = (), (9, 3), (2, 2)
STYLES: Mapping[str, tuple[str, Sequence[float]]] = {
    "test": ("blue", SOLID),
    "validation": ("orange", DASHED),
    "train": ("grey", DOTTED),
    "honest": ("blue", SOLID),
    "Byzantine": ("red", DASHED),
    "10th percentile": ("blue", DOTTED),
    "worst peer": ("red", DOTTED),
}
MOST_POINTS, MOST_STEPS, FEW_POINTS = 1000, 200, 25
BAND, BARS = "band", "bars"


@dataclass(frozen=True)
class CurveLine:
    """A curve y[n] over x[n], or over step edges x[n + 1]. `band` is (low[n], high[n]), drawn as a shade or as bars."""

    x: ArrayLike
    y: ArrayLike
    colour: str
    name: str = ""
    dashes: Sequence[float] = SOLID
    band: tuple[ArrayLike, ArrayLike] | None = None
    marker: str = ""

    def thin(self) -> tuple[NDArray[np.float64], ...]:
        """x, y, and the band if there is one: about 1,000 evenly spaced points at most, always including the last."""
        every = [np.asarray(values, np.float64) for values in (self.x, self.y, *(self.band or ()))]
        if len(every[0]) > len(every[1]):
            return np.repeat(every[0], 2)[1:-1], *(np.repeat(values, 2) for values in every[1:])
        step = max(1, -(-len(every[0]) // MOST_POINTS))
        return tuple(values[::-1][::step][::-1] for values in every)


def curves(
    lines: Sequence[CurveLine],
    label: str,
    *,
    x_label: str = ROUND,
    log: bool = False,
    log_x: bool = False,
    note: str = "",
    width: float = WIDTH,
) -> Canvas:
    """Draw curves. `log` and `log_x` apply only if all values are positive, and `note` goes below the plot."""
    steps = any(np.size(line.x) > np.size(line.y) for line in lines)
    drawn = [line.thin() for line in lines]
    across = np.concatenate([x for x, *_ in drawn])
    whole = x_label == ROUND or bool((across[np.isfinite(across)] * (2 if steps else 1) % 1 == 0).all())
    x = number_axis(across, name=x_label, whole=whole, log=log_x, margin=0 if steps else 0.02)
    y = number_axis(np.concatenate([each for _, *values in drawn for each in values]), from_zero=steps, log=log)
    canvas = Canvas(width, HEIGHT)
    keys = [LegendEntry(line.name, line.colour, line.dashes, marker=line.marker) for line in lines if line.name]
    top = legend_above(canvas, keys, room(y, label))
    canvas.height += max(0, top - HEIGHT / 4)  # a long legend takes nothing from the curves
    plot = Plot(canvas, PlotFrame(room(y, label), top, width - BESIDE, canvas.height - BELOW), x, y)
    plot.grid()
    plot.name_x(x_label)
    plot.name_y(label)
    draw_lines(plot, lines, steps=steps, log_x=log_x)
    if note:
        canvas.height += LINE_HEIGHT
        canvas.add(TextLine(width - BESIDE, canvas.height - 5, note, "muted", "end", 9))
    return canvas


def draw_lines(plot: Plot, lines: Sequence[CurveLine], *, steps: bool = False, log_x: bool = False) -> None:
    """Draw lines with their markers and spread into a plot."""
    drawn = [line.thin() for line in lines]
    bars = spread_of(lines) == BARS
    for line, (rounds, _, *band) in zip(lines, drawn, strict=True):
        if band and not bars:
            plot.area(rounds, band[1], band[0], line.colour, 0.16)
    for number, (line, (rounds, values, *band)) in enumerate(zip(lines, drawn, strict=True)):
        dots = len(rounds) <= FEW_POINTS and not steps and not line.marker and line.dashes != DOTTED
        at = marker_points(len(rounds), (number + 0.5) / len(lines))
        shifted = plot
        if bars and len(at) == len(rounds) and not log_x:  # bars of all lines at the same rounds: side by side
            shifted = plot.moved(min(4, 16 / len(lines)) * (number - (len(lines) - 1) / 2))
        shifted.line(rounds, values, line.colour, line.dashes, dots=dots)
        if bars and band:
            shifted.bounds(rounds[at], band[0][at], band[1][at], line.colour)
        if line.marker:
            plot.canvas.add(signs(shifted.places(rounds[at], values[at]), line.marker, line.colour))


def spread_of(lines: Sequence[CurveLine]) -> str:
    """Choose bands or bars for the spread: more than two bands cannot be distinguished."""
    return BARS if sum(line.band is not None for line in lines) > 2 else BAND


def by_round(series: Mapping[str, Series], label: str, *, percent: bool = False, log: bool = False) -> Canvas:
    """Numbers over the rounds, one line per series; powers of ten where the values differ by a factor of 1,000."""
    colours = colours_of(series, {name: colour for name, (colour, _) in STYLES.items()})
    factor = 100 if percent else 1
    lines = [
        CurveLine(
            rounds, factor * np.asarray(values, np.float64), colours[name], name, STYLES.get(name, ("", SOLID))[1]
        )
        for name, (rounds, values) in series.items()
    ]
    return curves(lines, label, log=log or is_steep(np.concatenate([np.asarray(line.y) for line in lines])))


def is_steep(values: NDArray[np.float64]) -> bool:
    """Return whether positive values differ so much that they need a logarithmic axis."""
    return bool(values.size and values.min() > 1e-12 and values.max() / 1000 > values.min())


def stacked_bars(
    rounds: Sequence[int],
    parts: Mapping[str, Sequence[float]],
    label: str,
    known: Mapping[str, str],
    *,
    whole: bool = False,
) -> Canvas:
    """Draw stacked amounts per round, averaged into at most 200 steps. `whole` gives an integer axis."""
    edges, groups = round_bins(rounds)
    heights = np.array([means(values, groups) for values in parts.values()])
    tops = heights.cumsum(0)
    canvas = Canvas(WIDTH, HEIGHT)
    colours = colours_of(parts, known)
    # The first part is the normal case; a pale colour makes the others stand out.
    opacities = [0.55, *[1.0] * (len(parts) - 1)]
    keys = [LegendEntry(name, colours[name], opacity=opacity) for name, opacity in zip(parts, opacities, strict=True)]
    x, y = number_axis(edges, name=ROUND, whole=True, margin=0), number_axis(tops, from_zero=True, whole=whole)
    top = legend_above(canvas, keys, room(y, label))
    plot = Plot(canvas, PlotFrame(room(y, label), top, WIDTH - BESIDE, HEIGHT - BELOW), x, y)
    plot.grid()
    plot.name_x(ROUND)
    plot.name_y(label)
    for key, amounts, ends in zip(keys, heights, tops, strict=True):
        plot.bars(edges, ends, ends - amounts, key.colour, key.opacity)
    return canvas


def round_bins(rounds: Sequence[int]) -> tuple[NDArray[np.float64], list[NDArray[np.int64]]]:
    """(edges[k + 1] of k <= 200 steps on the axis of rounds, positions in `rounds` that each step covers)."""
    groups = np.array_split(np.arange(len(rounds)), min(len(rounds), MOST_STEPS))
    starts = [rounds[int(group[0])] - 0.5 for group in groups]
    return np.array([*starts, rounds[-1] + 0.5]), groups


def means(values: Sequence[float], groups: Sequence[NDArray[np.int64]]) -> NDArray[np.float64]:
    numbers = np.asarray(values, np.float64)
    return np.array([numbers[group].mean() for group in groups])
