"""The layout of a run's exhibits in the report: headings, paragraphs, tables, figures."""

import base64
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import ceil, inf, isfinite
from typing import Any

import numpy as np

from fedgen import exhibits
from fedgen.exhibits import Curves, Heatmap, Images, Numbers, Points, ReportItem, Table, Text
from fedgen.server.drawing.canvas import (
    CLASSES,
    HEIGHT,
    WIDE,
    WIDTH,
    Canvas,
    Dots,
    Image,
    abbreviate,
    colours_of,
    mosaic,
    png,
)
from fedgen.server.drawing.canvas import TextLine as CanvasText
from fedgen.server.drawing.curves import DOTTED, SOLID, CurveLine, curves
from fedgen.server.drawing.plot import (
    BELOW,
    BESIDE,
    Axis,
    LegendEntry,
    Plot,
    PlotFrame,
    cell_axis,
    legend_beside,
    name_axis,
    number_axis,
    room,
)
from fedgen.server.formatting import finite, printable, round_name
from fedgen.server.store.file_names import EXHIBITS
from fedgen.server.store.report_items import spread_frames

OWN_FIGURES = re.compile(
    "(metric|weights|clients|by-client)-.*|accuracy|loss|domains|clients|trust|residual|partition|network|time|traffic"
    "|staleness|honest-distance|honest-cosine"
)
"""File names of the figures that every report may have."""


@dataclass(frozen=True)
class Shown:
    """The newest exhibit of a name. `again` says whether other rounds have it; `frames` are a series, newest last."""

    figure: str
    by: str
    round: int
    again: bool
    exhibit: ReportItem
    frames: tuple[tuple[int, Images], ...] = ()

    @property
    def title(self) -> str:
        of_a_round = f" ({round_name(self.round)})" if self.again and not self.frames else ""
        return self.exhibit.title + of_a_round

    @property
    def section(self) -> str:
        return self.exhibit.section or self.by.capitalize()


def read_exhibits(lines: Iterable[Mapping[str, object]], notices: list[str]) -> list[Shown]:
    """The newest exhibit of every name, ordered by first appearance; a notice for each invalid one."""
    by_name: dict[tuple[str, str], dict[str, Mapping[str, object]]] = {}
    for line in lines:  # a later line of the same round replaces an earlier one
        by_name.setdefault((str(line.get("by")), str(line.get("name"))), {})[str(line.get("round"))] = line
    shown: list[Shown] = []
    for (by, name), by_round in by_name.items():
        in_order = sorted(by_round.values(), key=_round_of)
        try:
            round, exhibit = _read(in_order[-1])
            frames = _frames(exhibit, in_order)
        except (KeyError, TypeError, ValueError) as error:
            notices.append(f"{EXHIBITS}: {printable(name)!r} cannot be understood: {printable(error)}.")
            continue
        figure = _figure(exhibit.name, {earlier.figure for earlier in shown})
        part = by if by in ("metric", "method", "rule", "attack") else "run"
        shown.append(Shown(figure, part, round, len(by_round) > 1, exhibit, frames))
    return shown


def _read(line: Mapping[str, Any]) -> tuple[int, ReportItem]:
    value = {key: value for key, value in line.items() if key not in ("round", "by")}
    return int(line["round"]), exhibits.read(_printable(value))


def _round_of(line: Mapping[str, object]) -> float:
    """Return the sort key of a line; one without a round counts as newest."""
    round = finite(line.get("round"))
    return inf if round is None else round


def _frames(newest: ReportItem, lines: Sequence[Mapping[str, object]]) -> tuple[tuple[int, Images], ...]:
    """Pick (round, images) of some rounds of a series, from the first to the last."""
    if not isinstance(newest, Images) or not newest.series or len(lines) < 2:
        return ()
    chosen = [_read(lines[position]) for position in spread_frames([*map(_round_of, lines)])]
    return tuple((round, images) for round, images in chosen if isinstance(images, Images))


def _printable(value: object) -> Any:
    """The value with control characters removed from its texts, except line breaks."""
    if isinstance(value, str):
        return "\n".join(map(printable, value.split("\n")))
    if isinstance(value, Mapping):
        return {_printable(key): _printable(item) for key, item in value.items()}
    return [_printable(item) for item in value] if isinstance(value, list) else value


def _figure(name: str, used: set[str]) -> str:
    plain = re.sub(r"[^a-z0-9]+", "-", name.lower()).strip("-")[:60] or "exhibit"
    if OWN_FIGURES.fullmatch(plain):
        plain = f"exhibit-{plain}"
    names = (plain, *(f"{plain}-{number}" for number in range(2, len(used) + 2)))
    return next(name for name in names if name not in used)


MOST_POINTS, MOST_WRITTEN = 5_000, 400
BETWEEN = 14
"""Room between panels."""
GAP, SPLIT, TILE, CAPTION = 0.08, 0.4, 176, 18
"""Grid of images: space between images and at a split in image widths; largest image width and height of text in SVG
units."""


def draw_exhibit(exhibit: ReportItem) -> Canvas | None:
    """The figure of an exhibit; None for a kind without a figure, such as a table."""
    match exhibit:
        case Curves():
            return _draw_curves(exhibit)
        case Heatmap():
            return _draw_heatmap(exhibit)
        case Points():
            return _draw_points(exhibit)
        case Images():
            return _draw_images(exhibit)
    return None


def is_wide(exhibit: ReportItem) -> bool:
    """Whether the figure takes the width of the page, and scrolls on a narrow one."""
    if isinstance(exhibit, Heatmap | Points):
        return len(exhibit.panels) > 1
    return isinstance(exhibit, Images) and _columns(exhibit) > 5


def _draw_curves(exhibit: Curves) -> Canvas:
    colours = colours_of(curve.name for curve in exhibit.curves)
    lines = [
        CurveLine(
            x=_edges(curve.x) if exhibit.steps else curve.x,
            y=curve.y,
            colour=colours[curve.name],
            name="" if curve.dotted else curve.name,
            dashes=DOTTED if curve.dotted else SOLID,
        )
        for curve in exhibit.curves
    ]
    return curves(lines, exhibit.y_label, x_label=exhibit.x_label, log=exhibit.log)


def _edges(x: Numbers) -> Numbers:
    """[n + 1]: cell edges, half way between centres, and as far beyond the first and the last."""
    if len(x) == 1:
        return np.array([x[0] - 0.5, x[0] + 0.5])
    middles = (x[:-1] + x[1:]) / 2
    return np.array([2 * x[0] - middles[0], *middles, 2 * x[-1] - middles[-1]])


def _panels(canvas: Canvas, y: Axis, label: str, across: list[Axis], right: float) -> list[Plot]:
    """Plots side by side on one vertical axis, up to a place at the right."""
    left = room(y, label)
    width = (right - left - BETWEEN * (len(across) - 1)) / len(across)
    starts = [left + place * (width + BETWEEN) for place in range(len(across))]
    frames = [PlotFrame(start, 12, start + width, canvas.height - BELOW) for start in starts]
    plots = [Plot(canvas, frame, x, y) for frame, x in zip(frames, across, strict=True)]
    plots[0].name_y(label)
    return plots


def _draw_heatmap(exhibit: Heatmap) -> Canvas:
    panels, names = exhibit.panels, exhibit.column_names
    largest = max(float(np.nanmax(np.abs(values), initial=0)) for values in panels.values())
    top = (largest if exhibit.most is None else exhibit.most) or 1.0
    canvas = Canvas(WIDE if is_wide(exhibit) else WIDTH, HEIGHT)
    rows = len(next(iter(panels.values())))
    y = name_axis(exhibit.row_names) if exhibit.row_names else cell_axis(rows)
    most = max(1, int((canvas.width - room(y)) / len(panels) / (7 * max([4, *map(len, names)]))))
    across = [name_axis(names, most=most) if names else cell_axis(values.shape[1]) for values in panels.values()]
    plots = _panels(canvas, y, exhibit.y_label, across, canvas.width - BESIDE)
    for plot, (name, values) in zip(plots, panels.items(), strict=True):
        plot.raster(np.sign(values) * np.sqrt(np.abs(values) / top))  # the root keeps small shares visible
        if exhibit.written and values.size <= MOST_WRITTEN:
            _write_values(plot, values)
        most_colour = f"full colour: {top:{',.0f' if top % 1 == 0 else '.3g'}} {exhibit.unit}" if exhibit.unit else ""
        parts = [*filter(None, (name, most_colour))]
        plot.name_x(f"{exhibit.x_label} ({'; '.join(parts)})".strip() if parts else exhibit.x_label)
    return canvas


def _write_values(plot: Plot, values: Numbers) -> None:
    whole = bool((np.nan_to_num(values) % 1 == 0).all()) and bool((values > 1).any())
    for row, column in np.argwhere(np.isfinite(values)):
        text = f"{values[row, column]:,.0f}" if whole else f"{values[row, column]:.2f}"
        plot.text(column, row, text, size=8)


def _draw_points(exhibit: Points) -> Canvas:
    """Groups of points; with more groups than colours, colours repeat and there is no legend."""
    canvas = Canvas(*((WIDE, 330) if is_wide(exhibit) else (WIDTH, HEIGHT)))
    keys = [LegendEntry(name, colour) for name, colour in zip(exhibit.names, CLASSES, strict=False)]
    named = len(exhibit.names) <= len(CLASSES) and any(exhibit.names)
    right = canvas.width - (legend_beside(canvas, keys, exhibit.groups) if named else 0) - BESIDE
    x, y = (number_axis(np.concatenate([points[:, way] for points in exhibit.panels.values()])) for way in (0, 1))
    plots = _panels(canvas, y, exhibit.y_label, [x] * len(exhibit.panels), right)
    for plot, (name, points) in zip(plots, exhibit.panels.items(), strict=True):
        known = np.flatnonzero(np.isfinite(points).all(1))
        known = known[:: max(1, ceil(len(known) / MOST_POINTS))]
        places = plot.places(*points[known].T)
        labels = exhibit.labels[name][known] % len(CLASSES)
        canvas.add(*(Dots(places[labels == label], CLASSES[label], 3.4) for label in np.unique(labels)))
        plot.name_x(f"{exhibit.x_label} ({name})".strip() if name else exhibit.x_label)
    return canvas


def _columns(exhibit: Images) -> int:
    return min(exhibit.columns, len(exhibit.images))


def _draw_images(exhibit: Images) -> Canvas:
    columns = _columns(exhibit)
    width = WIDE if is_wide(exhibit) else WIDTH
    ratio = exhibit.images.shape[1] / exhibit.images.shape[2]
    split = SPLIT if exhibit.split else 0.0
    tile = min(TILE, width / (columns * (1 + GAP) + split))
    pitch = tile * (ratio + GAP) + (CAPTION if exhibit.names else 0)
    canvas = Canvas(width, max(1, round(ceil(len(exhibit.images) / columns) * pitch)))
    names = abbreviate(exhibit.names, max(3, int(tile / 7)))
    for place, image in enumerate(exhibit.images):
        column = place % columns
        left = tile * (column * (1 + GAP) + (split if column >= exhibit.split else 0))
        top = place // columns * pitch
        colours = image if image.ndim == 3 else np.repeat(image[..., None], 3, axis=2)
        pixels = np.dstack([colours, np.full(image.shape[:2], 255, np.uint8)])
        canvas.add(Image(left, top, tile, tile * ratio, pixels))
        if names:
            canvas.add(CanvasText(left + tile / 2, top + tile * ratio + 13, names[place], anchor="middle", size=10))
    return canvas


@dataclass(frozen=True)
class TableBlock:
    """A table as text, with a CSS class per column and the number of rows that are `left_out`."""

    title: str
    caption: str
    folded: bool
    heads: tuple[str, ...]
    classes: list[str]
    rows: list[list[str]]
    left_out: int


@dataclass(frozen=True)
class ImageFrame:
    """A frame of a series: a PNG data URL, with its size in pixels."""

    round: int
    description: str
    address: str
    width: int
    height: int


@dataclass(frozen=True)
class SeriesBlock:
    """Figures of several rounds, shown one at a time."""

    figure: str
    title: str
    caption: str
    frames: list[ImageFrame]


@dataclass(frozen=True)
class PageBlock:
    """Paragraphs, a table, a series, a figure as wide as the page, or figures side by side."""

    paragraphs: list[str] = field(default_factory=list)
    table: TableBlock | None = None
    series: SeriesBlock | None = None
    wide: str = ""
    charts: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class ReportSection:
    """A heading and its blocks."""

    id: str
    heading: str
    blocks: list[PageBlock]


def sections(shown: Iterable[Shown], most_rows: int) -> list[ReportSection]:
    contents: dict[str, list[PageBlock]] = {}
    for newest in shown:
        blocks = contents.setdefault(newest.section, [])
        if isinstance(newest.exhibit, Text):
            blocks.append(PageBlock(paragraphs=re.split(r"\n\s*\n", newest.exhibit.text.strip())))
        elif isinstance(newest.exhibit, Table):
            blocks.append(PageBlock(table=_table(newest, newest.exhibit, most_rows)))
        elif newest.frames:
            frames = [_frame(newest.title, round, images) for round, images in newest.frames]
            blocks.append(PageBlock(series=SeriesBlock(newest.figure, newest.title, newest.exhibit.caption, frames)))
        elif is_wide(newest.exhibit):
            blocks.append(PageBlock(wide=newest.figure))
        elif blocks and blocks[-1].charts:
            blocks[-1].charts.append(newest.figure)
        else:
            blocks.append(PageBlock(charts=[newest.figure]))
    return [
        ReportSection(f"exhibits-{place}", heading, blocks) for place, (heading, blocks) in enumerate(contents.items())
    ]


def _table(shown: Shown, table: Table, most_rows: int) -> TableBlock:
    rows = [[_cell(value) for value in row] for row in table.rows]
    return TableBlock(
        title=shown.title,
        caption=table.caption,
        folded=table.folded,
        heads=table.heads,
        classes=[_class_of([row[at] for row in rows]) for at in range(len(table.heads))],
        rows=rows[:most_rows],
        left_out=max(0, len(rows) - most_rows),
    )


def _class_of(cells: Sequence[str]) -> str:
    """Choose a column's CSS class: numbers to the right, and room only for long texts."""
    if not any(character.isalpha() for cell in cells for character in cell):
        return "number nowrap"
    longest = max(map(len, cells))
    return "text" if longest > 20 else "words" if longest > 10 else "nowrap"


def _frame(title: str, round: int, exhibit: Images) -> ImageFrame:
    images = exhibit.images
    rows = [images[start : start + exhibit.columns] for start in range(0, len(images), exhibit.columns)]
    pixels = mosaic(rows, split=exhibit.split)
    address = "data:image/png;base64," + base64.b64encode(png(pixels)).decode()
    height, width, _ = pixels.shape
    return ImageFrame(round, f"{title}, {round_name(round)}", address, width, height)


def _cell(value: str | float | None) -> str:
    if isinstance(value, str):
        return value
    if value is None or not isfinite(value):
        return "–"
    return f"{value:,}" if isinstance(value, int) else f"{value:,.4g}"
