"""A plot: a frame of a canvas with two axes, and what is drawn between them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import ceil, floor, isclose, log, log10
from sys import float_info
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from fedgen.exhibits import Pixels
from fedgen.server.drawing.canvas import (
    FONT_SIZE,
    FULL,
    NEGATIVE,
    Canvas,
    Dots,
    Image,
    Path,
    Places,
    TextLine,
    abbreviate,
    breadth,
    wrap_name,
)

MOST_MARKS, MOST_NAMES = 7, 12
NEGLIGIBLE = 1e-200
"""Smaller numbers are drawn as zero, since the distances between their ticks could underflow."""
ROUND = "round"
"""Name of an axis on which negative numbers are called "before"."""


@dataclass(frozen=True)
class Axis:
    """An axis from `low` (left or bottom) to `high`, with the tick marks {position: text}."""

    low: float
    high: float
    marks: Mapping[float, str]
    log: bool = False

    def shares(self, values: ArrayLike) -> NDArray[np.float64]:
        """Map values to positions from 0 at `low` to 1 at `high`."""
        places = np.asarray(values, np.float64)
        if self.log:
            return np.asarray((np.log(places) - log(self.low)) / (log(self.high) - log(self.low)))
        return np.asarray((places - self.low) / (self.high - self.low))

    @property
    def breadth(self) -> float:
        return max(map(breadth, self.marks.values()), default=0)


def number_axis(
    values: ArrayLike,
    *,
    name: str = "",
    from_zero: bool = False,
    whole: bool = False,
    log: bool = False,
    margin: float = 0.05,
    most: int = MOST_MARKS,
) -> Axis:
    """Build an axis of at most `most` marks that covers all finite values, with a `margin` relative to their span."""
    every = np.asarray(values, np.float64)
    every = every[np.isfinite(every)]
    low, high = (float(every.min()), float(every.max())) if every.size else (0.0, 1.0)
    if log and low > NEGLIGIBLE:
        return _powers(low, high)
    if from_zero and low >= 0:
        low = 0.0
        high = high or 1.0
    if high / 2 - low / 2 <= 1e-9 * max(abs(low), abs(high), NEGLIGIBLE):
        pad = max(abs(low) / 20, 0.5 if whole else 0) if abs(low) > NEGLIGIBLE else 0.5
        low -= pad
        high += pad
    span = margin * (high - low)
    steps = _steps(low, high if whole else high + span, whole, most)
    digits = max((len(_text(mark).partition(".")[2]) for mark in steps), default=0)
    marks = _label_marks(steps, name, digits)
    return Axis(low if from_zero and low == 0 else low - span, high + span, marks)


def name_axis(names: Sequence[str], *, downwards: bool = False, most: int = MOST_NAMES, length: int = 14) -> Axis:
    """An axis of cells 0, 1, ... with their names; if there are more than `most`, with every second or fewer."""
    step = max(1, -(-len(names) // most))
    marks = {float(place): name for place, name in enumerate(abbreviate(names, length)) if place % step == 0}
    ends = (-0.5, max(len(names), 1) - 0.5)
    return Axis(*(ends[::-1] if downwards else ends), marks)


def cell_axis(cells: int) -> Axis:
    """An axis of cells 0, 1, ... with some of their numbers."""
    return Axis(-0.5, cells - 0.5, {float(mark): _text(mark) for mark in _steps(0, cells - 1, whole=True)})


def _steps(low: float, high: float, whole: bool = False, most: int = MOST_MARKS) -> list[float]:
    """Return at most `most` multiples of 1, 2, 2.5 or 5 times a power of ten from low to high."""
    least = (high / most - low / most) or 1.0
    power = 10.0 ** floor(log10(least))
    step = next(
        factor * power for factor in ((1, 2, 5, 10) if whole else (1, 2, 2.5, 5, 10)) if factor * power >= least
    )
    step = max(step, 1.0) if whole else step
    edge = 1e-6 * (high - low)
    return [number * step for number in range(ceil((low - edge) / step), floor((high + edge) / step) + 1)]


def _powers(low: float, high: float) -> Axis:
    """Marks at powers of ten, with others between them where these are few."""
    if isclose(low, high):
        low /= 2
        high *= 2
    lowest_mark, highest_mark = low * 0.999, high * 1.001
    first = ceil(log10(lowest_mark))
    last = floor(log10(highest_mark))
    step = max(1, ceil((last - first) / MOST_MARKS))
    powers = range(first - step, last + 1, step)
    marks: list[float] = []
    for factors in ((1,), (1, 3), (1, 2, 5), range(1, 10)):
        marks = [factor * 10.0**power for power in powers for factor in factors]
        marks = [mark for mark in marks if lowest_mark <= mark <= highest_mark]
        if len(marks) > 2:
            break
    marks = marks if len(marks) > 1 else _steps(low, high)
    margin = high**0.04 / low**0.04  # high / low can overflow
    ends = low / margin, min(high * margin, float_info.max)
    return Axis(*ends, _label_marks(marks), log=True)


def _label_marks(marks: Sequence[float], name: str = "", digits: int = 0) -> dict[float, str]:
    """Format the ticks of an axis. If one of them needs an exponent, all but zero get one."""
    if name == ROUND or not any(map(_needs_exponent, marks)):
        return {mark: _text(mark, name, digits) for mark in marks}
    return {mark: _with_exponent(mark) if mark else "0" for mark in marks}


def _needs_exponent(value: float) -> bool:
    return abs(value) >= 1e7 or 0 < abs(value) < 1e-4


def _with_exponent(value: float) -> str:
    mantissa, _, exponent = f"{value:.4e}".partition("e")
    return f"{float(mantissa):g}e{int(exponent)}".replace("-", "\N{MINUS SIGN}")


def _text(value: float, name: str = "", digits: int = 0) -> str:
    """Format a tick, such as 0.5, 20,000, 2.5e9 or "before", with at least `digits` decimals."""
    if name == ROUND and value < 0:
        return "before"
    if _needs_exponent(value):
        return _with_exponent(value)
    text = f"{value + 0.0:,.{digits}f}" if digits else f"{value + 0.0:,.10g}"
    return text.replace("-", "\N{MINUS SIGN}")


CORNERS: Mapping[str, tuple[int, float]] = {
    "circle": (16, 0), "square": (4, 0.125), "triangle": (3, 0), "diamond": (4, 0), "wedge": (3, 0.5),
}  # fmt: skip
"""Corners of every sign, and how far it is turned, as a share of a circle."""

MARKERS: Sequence[str] = tuple(CORNERS)
MOST_SIGNS = 7
"""Signs on a curve."""


def signs(places: Places, marker: str, colour: str) -> Path:
    """The sign at each of places[n, 2]."""
    corners, turned = CORNERS[marker]
    angles = 2 * np.pi * (np.arange(corners) / corners + turned)
    area = corners / 2 * np.sin(2 * np.pi / corners)  # of a sign with radius 1: all of them look as large
    outline = 3.6 * np.sqrt(2.6 / area) * np.stack([np.sin(angles), -np.cos(angles)], axis=1)
    return Path([place + outline for place in places], fill=colour)


def marker_points(points: int, share: float) -> NDArray[np.int64]:
    """Choose evenly spaced points for markers, offset by `share` (0 to 1) so that curves' markers do not overlap."""
    if points <= MOST_SIGNS:
        return np.arange(points)
    return np.asarray((np.arange(MOST_SIGNS) + share) * points / MOST_SIGNS, np.int64)


BELOW, BESIDE, GAP = 40, 10, 6
"""Room below a plot for marks and name of its axis, at its right, and between marks and axis."""
LINE_HEIGHT = 17


class PlotFrame(NamedTuple):
    left: float
    top: float
    right: float
    bottom: float


def room(axis: Axis, name: str = "") -> float:
    """Return the width that a vertical axis needs beside its plot."""
    return GAP + axis.breadth + (FONT_SIZE + 8 if name else 2)


@dataclass(frozen=True)
class Plot:
    """Between the axes x and y; drawing methods take numbers on them."""

    canvas: Canvas
    frame: PlotFrame
    x: Axis
    y: Axis

    def places(self, x: ArrayLike, y: ArrayLike) -> Places:
        left, top, right, bottom = self.frame
        across = left + self.x.shares(x) * (right - left)
        down = bottom + self.y.shares(y) * (top - bottom)
        return np.stack(np.broadcast_arrays(across, down), axis=-1)

    def grid(self) -> None:
        left, _, right, _ = self.frame
        heights = self.places(self.x.low, list(self.y.marks))[:, 1]
        lines = [np.array([[left, height], [right, height]]) for height in heights]
        self.canvas.add(Path(lines, stroke="grid", width=0.8))

    def name_x(self, name: str) -> None:
        """Marks and name of the horizontal axis, below the plot."""
        left, _, right, bottom = self.frame
        free_from = 0.0  # the marks of a logarithmic axis crowd together, so those without room are left out
        for (place, _), text in zip(self.places(list(self.x.marks), self.y.low), self.x.marks.values(), strict=True):
            middle = min(place, self.canvas.width - breadth(text) / 2)
            if not self.x.log or middle - breadth(text) / 2 >= free_from:
                self.canvas.add(TextLine(middle, bottom + LINE_HEIGHT, text, "muted", "middle"))
                free_from = middle + breadth(text) / 2 + GAP
        self.canvas.add(*[TextLine((left + right) / 2, bottom + 2 * LINE_HEIGHT, name, "muted", "middle")] * bool(name))

    def name_y(self, name: str = "", colour: str = "muted", *, right: bool = False) -> None:
        """Marks and name of the vertical axis, at the left of the canvas or at the right of the plot."""
        side, out, anchor = (self.frame.right, 1, "start") if right else (self.frame.left, -1, "end")
        for (_, height), text in zip(self.places(self.x.low, list(self.y.marks)), self.y.marks.values(), strict=True):
            self.canvas.add(TextLine(side + out * GAP, height + 4, text, colour, anchor))
        if name:
            place = side + room(self.y, name) - 2 if right else FONT_SIZE
            self.canvas.add(
                TextLine(place, (self.frame.top + self.frame.bottom) / 2, name, "muted", "middle", turned=True)
            )

    def line(
        self, x: ArrayLike, y: ArrayLike, colour: str, dashes: Sequence[float] = (), *, dots: bool = False
    ) -> None:
        """The line is interrupted where a number is not finite."""
        places = self.places(x, y)
        known = np.asarray(np.isfinite(places).all(1))
        pieces = np.split(places, np.flatnonzero(known[1:] != known[:-1]) + 1) if len(places) else []
        self.canvas.add(Path([piece for piece in pieces if np.isfinite(piece).all()], colour, dashes=dashes))
        if dots:
            self.canvas.add(Dots(places[known], colour, 4.4))

    def bounds(self, x: ArrayLike, low: ArrayLike, high: ArrayLike, colour: str) -> None:
        """A thin upright line from low[n] to high[n] at each of x[n]."""
        ends = np.stack([self.places(x, low), self.places(x, high)], axis=1)
        self.canvas.add(Path([*ends], colour, width=1))

    def moved(self, right: float) -> Plot:
        """Return the plot shifted to the right."""
        frame = self.frame
        return replace(self, frame=frame._replace(left=frame.left + right, right=frame.right + right))

    def area(self, x: ArrayLike, top: ArrayLike, floor: ArrayLike, colour: str, opacity: float = 1.0) -> None:
        """Fill the area between two lines."""
        outline = np.concatenate([self.places(x, top), self.places(x, floor)[::-1]])
        self.canvas.add(Path([outline], fill=colour, opacity=opacity))

    def bars(self, edges: ArrayLike, tops: ArrayLike, floors: ArrayLike, colour: str, opacity: float = 1.0) -> None:
        """edges[n + 1], or [n, 2] for bars with spaces between them."""
        sides = np.asarray(edges, np.float64)
        if sides.ndim == 1:
            self.area(np.repeat(sides, 2)[1:-1], np.repeat(tops, 2), np.repeat(floors, 2), colour, opacity)
            return
        low, high = self.places(sides, np.stack([floors] * 2, 1)), self.places(sides, np.stack([tops] * 2, 1))
        self.canvas.add(Path([*np.concatenate([low, high[:, ::-1]], axis=1)], fill=colour, opacity=opacity))

    def raster(self, depths: NDArray[np.float64], first: float = 0) -> None:
        """Draw depths[rows, columns] in -1..1 as opacities from column `first` on; negative ones in another colour."""
        pixels: Pixels = np.empty((*depths.shape, 4), np.uint8)
        pixels[..., :3] = np.where((depths < 0)[..., None], NEGATIVE, FULL)
        pixels[..., 3] = np.round(255 * np.clip(np.abs(np.nan_to_num(depths)), 0, 1))
        rows, columns = depths.shape
        ends = self.places([first - 0.5, first + columns - 0.5], [-0.5, rows - 0.5])
        upright = pixels if self.y.low > self.y.high else pixels[::-1]
        left, top = ends.min(0)
        width, height = np.ptp(ends, axis=0)
        self.canvas.add(Image(left, top, width, height, upright))

    def text(self, x: float, y: float, words: str, colour: str = "ink", size: float = FONT_SIZE) -> None:
        """Words around a place."""
        across, down = self.places(x, y)
        self.canvas.add(TextLine(across, down + 0.35 * size, words, colour, "middle", size))


class LegendEntry(NamedTuple):
    """An entry of a legend: a line, with its sign if it has one, or, without dashes, a patch."""

    name: str
    colour: str
    dashes: Sequence[float] | None = None
    opacity: float = 1.0
    marker: str = ""


def legend_above(canvas: Canvas, keys: Sequence[LegendEntry], first: float = GAP, top: float = 0) -> float:
    """Draw a legend at `top`, from `first` on, in as many lines as it needs; returns where the plot may begin."""
    left = first
    line = 0
    for key in keys:
        name, *further_lines = wrap_name(key.name, canvas.width - first - 34)
        width = canvas.width if further_lines else 23 + breadth(name) + 14
        if left > first and left + width > canvas.width:
            left = first
            line += 1
        _draw_key(canvas, key._replace(name=name), left, top + 11 + line * LINE_HEIGHT)
        for words in further_lines:
            line += 1
            canvas.add(TextLine(left + 23, top + 15 + line * LINE_HEIGHT, words))
        left += width
    return top + (26 + line * LINE_HEIGHT if keys else 12)


def legend_beside(canvas: Canvas, keys: Sequence[LegendEntry], title: str = "") -> float:
    """Draw a legend at the right; returns its width."""
    names = abbreviate([key.name for key in keys])
    keys = [key._replace(name=name) for key, name in zip(keys, names, strict=True)]
    width = max(23 + max(breadth(key.name) for key in keys), breadth(title)) + GAP
    left = canvas.width - width
    if title:
        canvas.add(TextLine(left, 16, title, "muted"))
    for line, key in enumerate(keys, 1 if title else 0):
        _draw_key(canvas, key, left, 12 + line * LINE_HEIGHT)
    return width


def _draw_key(canvas: Canvas, key: LegendEntry, left: float, height: float) -> None:
    ends = np.array([[left, height], [left + 18, height]])
    if key.dashes is None:
        canvas.add(Path([ends], stroke=key.colour, width=8, opacity=key.opacity))
    else:
        canvas.add(Path([ends], stroke=key.colour, dashes=key.dashes))
    if key.marker:
        canvas.add(signs(ends.mean(0, keepdims=True), key.marker, key.colour))
    canvas.add(TextLine(left + 23, height + 4, key.name))
