"""The figure of the data partition, samples of each client by class, label or target, with its sentences."""

from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from fedgen.server.drawing.canvas import CLASSES, WIDE, Canvas, Dots, Path
from fedgen.server.drawing.plot import (
    BELOW,
    BESIDE,
    GAP,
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
from fedgen.server.formatting import format_count, human_count, spread
from fedgen.server.report.run_record import StoredPartition

MAX_BAR_CLIENTS, MAX_BAR_CLASSES = 30, 10
MAX_SINGLE_CLIENTS, MAX_COLUMNS = 400, 240
NOUNS = {"classes": ("class", "classes"), "labels": ("label", "labels"), "numbers": ("target", "ranges of the target")}
"""Kind of targets -> name of a row of the map, singular and plural; tokens have no rows."""


def draw_partition(partition: StoredPartition, members: str = "clients") -> Canvas:
    """Bars for few clients or peers, else a map with their sizes above it."""
    canvas = Canvas(WIDE, 330)
    if _has_bars(partition):
        _bars(canvas, partition, members[:-1])
    else:
        _map(canvas, partition, members)
    return canvas


def partition_sentence(partition: StoredPartition, members: str = "clients") -> str:
    counts, samples = partition.counts, partition.samples
    whole = f"{format_count(len(counts), members[:-1])} with {human_count(int(samples.sum()))} samples in all"
    sizes = f"{spread(samples.tolist())} samples each"
    if not partition.classes:
        return f"{whole}: {sizes}."
    present = (counts > 0).sum(axis=1)
    return f"{whole}: {sizes}, from {spread(present.tolist())} of {format_count(counts.shape[1], *_nouns(partition))}."


def partition_key(partition: StoredPartition, members: str = "clients") -> str:
    """Explain how to read the figure."""
    clients = len(partition.counts)
    member = members[:-1]
    noun = _nouns(partition)[0]
    what = "the histogram of the targets" if partition.targets == "numbers" else f"the fraction of each {noun}"
    shares = f"below, {what}, where a stronger colour means more."
    if _has_bars(partition):
        text = f"Each bar is one {member}, its colours the classes of its samples."
    elif not partition.classes:
        text = f"Each column is one {member}, or the mean of several, as high as its number of samples."
    elif _is_sorted(partition):
        group = f"about {round(clients / MAX_COLUMNS)} {members}, sorted by their main {noun}"
        text = f"Each column stands for {group}: above, their mean number of samples; {shares}"
    else:
        text = f"Each column is one {member}: above, its number of samples; {shares}"
    if len(partition.amounts):
        text += f" Dots: {partition.measure} of its samples."
    if partition.byzantine and not _is_sorted(partition):
        text += f" Triangles mark Byzantine {members}."
    return text


def client_columns(counts: NDArray[np.int64]) -> list[NDArray[np.int64]]:
    """The clients of each column of the map: one client, or a group, sorted by main class and its share."""
    if len(counts) <= MAX_SINGLE_CLIENTS:
        return [np.array([client]) for client in range(len(counts))]
    main = counts.argmax(axis=1) if counts.shape[1] else np.zeros(len(counts), dtype=np.int64)
    share = counts.max(axis=1, initial=0) / np.maximum(counts.sum(axis=1), 1)
    return [column.astype(np.int64) for column in np.array_split(np.lexsort((-share, main)), MAX_COLUMNS)]


def _has_bars(partition: StoredPartition) -> bool:
    few = len(partition.counts) <= MAX_BAR_CLIENTS and 0 < len(partition.classes) <= MAX_BAR_CLASSES
    return few and partition.targets == "classes"


def _nouns(partition: StoredPartition) -> tuple[str, str]:
    return NOUNS.get(partition.targets, NOUNS["classes"])


def _is_sorted(partition: StoredPartition) -> bool:
    """Whether there are too many clients for a column each, so that columns are sorted groups."""
    return len(partition.counts) > MAX_SINGLE_CLIENTS


def _bars(canvas: Canvas, partition: StoredPartition, member: str) -> None:
    counts = partition.counts
    keys = [LegendEntry(name, CLASSES[place]) for place, name in enumerate(partition.classes)]
    beside = legend_beside(canvas, keys, "class")
    tops = counts.cumsum(1)
    sizes = counts.sum(1)
    plot = _size_plot(canvas, partition, sizes, 330 - BELOW, canvas.width - beside - 2 * GAP)
    edges = np.arange(len(counts))[:, None] + [-0.41, 0.41]
    for place, key in enumerate(keys):
        present = counts[:, place] > 0
        plot.bars(edges[present], tops[present, place], (tops - counts)[present, place], key.colour)
    plot.name_x(member)
    _mark(plot, partition, sizes)


def _map(canvas: Canvas, partition: StoredPartition, members: str) -> None:
    """Sizes above, and below them the share of each class, unless the targets have none."""
    columns = client_columns(partition.counts)
    sizes = np.array([partition.samples[column].mean() for column in columns])
    names = name_axis(partition.classes)
    plot = _size_plot(canvas, partition, sizes, 105 if partition.classes else 330 - BELOW, canvas.width - BESIDE, names)
    plot.bars(np.arange(len(columns) + 1) - 0.5, sizes, 0 * sizes, "grey")
    _mark(plot, partition, sizes)
    if partition.classes:
        counts = np.array([partition.counts[column].sum(axis=0) for column in columns], dtype=float)
        plot = replace(plot, frame=plot.frame._replace(top=115, bottom=330 - BELOW), y=names)
        # The root keeps small fractions visible.
        plot.raster(np.sqrt(counts / np.maximum(counts.sum(axis=1, keepdims=True), 1)).T)
        plot.name_y(_nouns(partition)[0])
    several = partition.classes and _is_sorted(partition)
    plot.name_x(f"{members}, sorted by their main {_nouns(partition)[0]}" if several else members[:-1])


def _size_plot(
    canvas: Canvas,
    partition: StoredPartition,
    sizes: NDArray[np.number],
    bottom: float,
    right: float,
    below: Axis | None = None,
) -> Plot:
    """Create an empty plot of sample counts, with a right axis for feature skew and room for the axis `below`."""
    y = number_axis(sizes, from_zero=True, whole=True, margin=0.12, most=3)
    left = max(room(axis, "samples") for axis in (y, below or y))
    changes = number_axis(partition.amounts, from_zero=True, margin=0.12)
    if len(partition.amounts):
        right -= room(changes, partition.measure)
    plot = Plot(canvas, PlotFrame(left, 10, right, bottom), _client_axis(partition, len(sizes), right - left), y)
    plot.grid()
    plot.name_y("samples")
    if len(partition.amounts):
        replace(plot, y=changes).name_y(partition.measure, right=True)
    return plot


def _client_axis(partition: StoredPartition, columns: int, width: float) -> Axis:
    """Label the clients by names that fit, else by numbers; if they are sorted, by cumulative counts."""
    axis = cell_axis(columns)
    if len(partition.owners) == columns:
        named = name_axis(partition.owners, most=columns)
        if named.breadth * columns <= width:
            return named
    if not _is_sorted(partition):
        return axis
    starts = np.cumsum([0, *(len(column) for column in client_columns(partition.counts))])
    places = np.linspace(0, columns - 1, 5).round().astype(int)
    return replace(axis, marks={float(at): f"{starts[at + 1] if at else 1:,}" for at in places})


def _mark(plot: Plot, partition: StoredPartition, sizes: NDArray[np.number]) -> None:
    """Triangles above Byzantine clients, and dots for how much the features of each client are changed."""
    marked = [client for client in partition.byzantine if 0 <= client < len(sizes)]
    if marked and not _is_sorted(partition):
        triangle = np.array([[-3.2, -8], [3.2, -8], [0, -2.5]])
        plot.canvas.add(Path([place + triangle for place in plot.places(marked, sizes[marked])], fill="red"))
    if len(partition.amounts):
        amounts = [partition.amounts[column].mean() for column in client_columns(partition.counts)]
        changes = replace(plot, y=number_axis(partition.amounts, from_zero=True, margin=0.12))
        places = changes.places(range(len(amounts)), amounts)
        plot.canvas.add(Dots(places, "paper", 6.6), Dots(places, "orange", 5))
