"""A figure with its caption and description, in every output format."""

import io
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np

from fedgen.server.drawing.canvas import FONT_SIZE, Canvas, Dots, Image, Path, TextLine, colour, inline, standalone
from fedgen.server.formatting import printable

if TYPE_CHECKING:
    from matplotlib.axes import Axes


COLUMN = 330
"""Width of a canvas that fills a column, where its text has 8.4 points."""

COLUMN_POINTS, PAGE_POINTS = 240, 504
"""Widths of a column, 84 mm, and of a page with two of them."""

SMALLEST = 6
"""Points of text that journals still take."""


def for_paper(canvas: Canvas) -> Canvas:
    """Adapt a canvas for a paper. One that is too wide to be read in a column takes more of the page."""
    words = {"ink": "black", "muted": "black"}
    shapes = [
        replace(shape, fill=words.get(shape.fill, shape.fill)) if isinstance(shape, TextLine) else shape
        for shape in canvas.shapes
    ]
    return replace(canvas, shapes=shapes, points=points_of(canvas.width))


def points_of(width: float) -> float:
    """Width on paper of a canvas.

    >>> points_of(COLUMN), points_of(460), points_of(600), points_of(920)
    (240, 240, 436.4, 504)
    """
    if SMALLEST * width <= COLUMN_POINTS * FONT_SIZE:
        return COLUMN_POINTS
    return min(round(width * COLUMN_POINTS / COLUMN, 1), PAGE_POINTS)


@dataclass(frozen=True)
class Chart:
    """A figure with its file name and caption. Without a canvas, `numbers` says everything.

    `description` is for screen readers, `note` says how to read it, and `on_paper` is a version as wide as a column.
    """

    name: str
    caption: str
    canvas: Canvas | None = None
    description: str = ""
    note: str = ""
    numbers: str = ""
    about_metric: bool = False
    on_paper: Canvas | None = None

    @cached_property
    def svg(self) -> str:
        """The SVG text; empty without a canvas."""
        return "" if self.canvas is None else self.canvas.svg()

    @property
    def standalone(self) -> str:
        """The file of the figure, for a paper; empty without a canvas."""
        canvas = self.on_paper or self.canvas
        return "" if canvas is None else standalone(for_paper(canvas).svg(), self.description or self.caption)

    @property
    def inline(self) -> str:
        return inline(self.svg, self.description or self.caption)


ANCHORS = {"start": "left", "middle": "center", "end": "right"}


def as_pdf(canvas: Canvas) -> bytes:
    """Render a deterministic PDF for a paper, without a background and with fonts that journals accept."""
    metadata = dict.fromkeys(("CreationDate", "Creator", "Producer"))
    canvas = for_paper(canvas)
    return _render_canvas(canvas, canvas.points / canvas.width, format="pdf", metadata=metadata, transparent=True)


def as_png(canvas: Canvas) -> bytes:
    """Render a PNG with two pixels per unit."""
    return _render_canvas(canvas, format="png", dpi=144)


def _render_canvas(canvas: Canvas, scale: float = 1.0, **options: Any) -> bytes:
    """Render with matplotlib, at `scale` points per unit."""
    buffer = io.BytesIO()
    with _plain_settings():
        from matplotlib.figure import Figure

        figure = Figure(figsize=(scale * canvas.width / 72, scale * canvas.height / 72), facecolor=colour("paper"))
        axes = figure.add_axes((0, 0, 1, 1))
        for shape in canvas.shapes:
            _draw(axes, shape, scale)
        axes.set(xlim=(0, canvas.width), ylim=(canvas.height, 0))
        axes.set_axis_off()
        figure.savefig(buffer, **options)
    return buffer.getvalue()


@contextmanager
def _plain_settings() -> Iterator[None]:
    """A user's matplotlibrc must not change the figure. The backend stays, as it is not used here."""
    import matplotlib

    defaults: Any = {
        name: value for name, value in matplotlib.rcParamsDefault.items() if not name.startswith("backend")
    }
    true_type = 42  # journals refuse the usual type 3
    with (
        matplotlib.rc_context({**defaults, "text.parse_math": False, "pdf.fonttype": true_type}),
        warnings.catch_warnings(),
    ):
        warnings.filterwarnings("ignore", "Glyph .* missing from font")
        yield


def _draw(axes: Axes, shape: Path | Dots | TextLine | Image, scale: float) -> None:
    match shape:
        case Path():
            _draw_path(axes, shape, scale)
        case Dots():
            x, y, area = shape.places[:, 0], shape.places[:, 1], (scale * shape.size) ** 2
            axes.scatter(x, y, s=area, color=colour(shape.fill), linewidths=0, clip_on=False)
        case TextLine():
            axes.text(
                shape.x, shape.y, printable(shape.words), color=colour(shape.fill), fontsize=scale * shape.size,
                ha=ANCHORS[shape.anchor], va="baseline",
                rotation=90 if shape.turned else 0, rotation_mode="anchor",
            )  # fmt: skip
        case Image():
            extent = (shape.left, shape.left + shape.width, shape.top + shape.height, shape.top)
            axes.imshow(shape.pixels, extent=extent, interpolation="none", aspect="auto", origin="upper")


def _draw_path(axes: Axes, shape: Path, scale: float) -> None:
    from matplotlib.patches import PathPatch
    from matplotlib.path import Path as Outline

    lines = [line for line in shape.lines if len(line)]
    if not lines:
        return
    codes = np.concatenate([[Outline.MOVETO, *[Outline.LINETO] * (len(line) - 1)] for line in lines])
    dashes: Any = (0, [dash / shape.width for dash in shape.dashes]) if shape.dashes else "-"
    axes.add_patch(
        PathPatch(
            Outline(np.concatenate(lines), codes), facecolor=colour(shape.fill), edgecolor=colour(shape.stroke),
            linewidth=scale * shape.width if shape.stroke else 0, linestyle=dashes, alpha=shape.opacity,
            capstyle="butt",
        )
    )  # fmt: skip
