"""A figure of a graph, with peers in one colour or coloured by a value."""

from collections.abc import Callable, Iterator, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from fedgen.machine.lazy_imports import csgraph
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
    standalone,
)
from fedgen.server.drawing.chart import as_png
from fedgen.server.drawing.plot import Plot, PlotFrame, cell_axis, number_axis

SIDE, EDGE = 460, 14
MIDDLE = (0xA9, 0xB0, 0xBA)
MOST_PEERS_BY_DISTANCE = 500
"""Largest graph whose peers are placed by their distances; larger graphs are drawn as a circle."""
LAYOUT_STEPS = 40
"""Steps towards these distances."""
MOST_EDGES = 20_000
MOST_NAMED = 40
"""Peers beside which their names stand."""
SHADES = 24
COLOURS = np.stack(
    [np.interp(np.linspace(0, 2, SHADES), range(3), ends) for ends in zip(NEGATIVE, MIDDLE, FULL, strict=True)], 1
).astype(np.uint8)
"""uint8[shades, 3]: from the lowest to the highest value; all can be seen on light and dark pages."""

Edges = NDArray[np.int64]
"""[e, 2]: pairs (receiver, sender)."""


def positions(edges: Edges, peers: int) -> Places:
    """[N, 2] in -1..1: a circle for rings, lines and dense graphs, else as far apart as the peers are in the graph."""
    degrees = np.bincount(edges.ravel(), minlength=peers)
    turn = 2 * np.pi * np.arange(peers) / max(1, peers)
    circle = np.stack([np.sin(turn), -np.cos(turn)], axis=1)
    if peers > MOST_PEERS_BY_DISTANCE or degrees.max(initial=0) <= 2 or degrees.mean() > peers / 2:
        return circle
    places = _spread(_distances(edges, peers), circle)
    return np.asarray(places / np.abs(places).max())


def _distances(edges: Edges, peers: int) -> NDArray[np.float64]:
    """Return the lengths [N, N] of the shortest undirected paths. Disconnected peers get the longest length plus 1."""
    adjacency = np.zeros((peers, peers))
    adjacency[edges[:, 0], edges[:, 1]] = 1
    lengths = csgraph.shortest_path(adjacency, directed=False, unweighted=True)
    connected = np.isfinite(lengths)
    return np.asarray(np.where(connected, lengths, lengths.max(initial=1, where=connected) + 1))


def _spread(distances: NDArray[np.float64], start: Places) -> Places:
    """Places in the plane whose distances are nearest to these, near ones counting more (stress majorization).

    Source: E. Gansner, Y. Koren, S. North, Graph drawing by stress majorization, 2004.
    """
    squares = distances**2
    centred = squares - squares.mean(0) - squares.mean(1)[:, None] + squares.mean()
    places = start
    for _ in range(LAYOUT_STEPS):  # towards the two directions in which they lie farthest apart
        places, _ = np.linalg.qr(centred @ places)
    places = places * distances.max() + start / 100  # the start parts peers that would share a place
    weights = 1 / np.where(squares > 0, squares, np.inf)
    inverse = np.linalg.inv(np.diag(weights.sum(1)) - weights + 1)  # + 1 keeps their centre in its place
    for _ in range(LAYOUT_STEPS):
        apart = np.hypot(*(places.T[:, :, None] - places.T[:, None]))
        pulls = weights * distances / np.where(apart > 0, apart, np.inf)
        places = inverse @ (pulls.sum(1)[:, None] * places - pulls @ places)
    return np.asarray(places)


def graph(
    edges: Edges,
    peers: int,
    values: Sequence[float] | None = None,
    label: str = "",
    marked: Sequence[int] = (),
    names: Sequence[str] = (),
) -> Canvas:
    """Draw a graph with peers coloured by values[N], crosses on the `marked` ones, and names or numbers if they fit."""
    canvas = Canvas(SIDE + (100 if values is not None else 0), SIDE)
    places = EDGE + (positions(edges, peers) + 1) / 2 * (SIDE - 2 * EDGE)
    if len(edges) <= MOST_EDGES:
        canvas.add(Path([*places[edges]], stroke="edge", width=0.8))
    size = float(np.clip(120 / max(1, peers) ** 0.5, 3, 12))
    if values is None:
        canvas.add(Dots(places, "blue", size))
    else:
        scale = number_axis(values, margin=0)
        shades = np.round(scale.shares(values) * (SHADES - 1)).astype(int)
        colours = {shade: "#" + COLOURS[shade].tobytes().hex() for shade in np.unique(shades)}
        canvas.add(*(Dots(places[shades == shade], colour, size) for shade, colour in colours.items()))
        bar = PlotFrame(SIDE + 16, 70, SIDE + 28, SIDE - 70)
        pixels = np.dstack([COLOURS[::-1, None], np.full((SHADES, 1, 1), 255, np.uint8)])
        canvas.add(Image(bar.left, bar.top, bar.right - bar.left, bar.bottom - bar.top, pixels))
        Plot(canvas, bar, cell_axis(1), scale).name_y(label, right=True)
    if marked:
        arm = size * 0.7
        cross = np.array([[[-arm, -arm], [arm, arm]], [[-arm, arm], [arm, -arm]]])
        canvas.add(Path([place + line for place in places[list(marked)] for line in cross], stroke="ink", width=1.4))
    if peers <= MOST_NAMED:
        canvas.add(*_peer_labels(places, [*(names or map(str, range(peers)))], size))
    return canvas


def _peer_labels(places: Places, names: Sequence[str], size: float) -> Iterator[TextLine]:
    for (across, down), words in zip(places, abbreviate(names), strict=True):
        half = breadth(words) / 2
        below = down + size / 2 + FONT_SIZE
        at = below if below < SIDE - 2 else down - size / 2 - 4
        yield TextLine(float(np.clip(across, half, SIDE - half)), at, words, "ink", "middle")


FORMATS: Mapping[str, Callable[[Canvas, str], bytes]] = {
    ".svg": lambda canvas, title: standalone(canvas.svg(), title).encode(),
    ".png": lambda canvas, title: as_png(canvas),
}
"""Suffix of a file -> the figure with that title in that format."""
