"""Draws what the rule has made of each client in each round, with the attackers above the honest clients."""

import re
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from fedgen.server.drawing.canvas import WIDTH, Canvas
from fedgen.server.drawing.chart import Chart
from fedgen.server.drawing.curves import round_bins
from fedgen.server.drawing.plot import BELOW, BESIDE, GAP, ROUND, Axis, Plot, PlotFrame, name_axis, number_axis, room
from fedgen.server.formatting import format_count, printable
from fedgen.server.report.run_record import RunFolder
from fedgen.server.store.per_client.client_values import EXCLUDED, WEIGHT, ClientValues, read_client_values
from fedgen.settings.predicates import has_privacy

MAX_MAPS = 6

MAX_ROWS = 60
"""If a block has more clients, they are sorted by their mean value, and each row is the mean of several."""

ROW_HEIGHT, MIN_BLOCK_HEIGHT, MAX_BLOCK_HEIGHT = 14, 56, 240

FAINT = 0.12
"""The opacity of the lowest value, which must differ from an empty cell."""

CAPTIONS = {WEIGHT: "Weight that the rule gave each client", EXCLUDED: "Clients that the rule excluded"}


@dataclass(frozen=True)
class MapBlock:
    """The attackers or the honest clients, with means[rows, columns]; NaN where nobody has a value."""

    title: str
    means: NDArray[np.float64]
    axis: Axis
    is_byzantine: bool

    @property
    def height(self) -> float:
        return min(max(ROW_HEIGHT * len(self.means), MIN_BLOCK_HEIGHT), MAX_BLOCK_HEIGHT)


def client_maps(run: RunFolder) -> Iterator[Chart]:
    """Yield a map for each vector of the rule, if the run is attacked and its report may describe single clients."""
    if not run.byzantine or has_privacy(run.config) or run.setting("data", "dataset.name") == "sites":
        return
    vectors = {name: values for name, values in read_client_values(run.folder).items() if values.by_round}
    if WEIGHT in vectors:  # it shows the exclusions as zeros
        vectors.pop(EXCLUDED, None)
    for number, (name, values) in enumerate([*vectors.items()][:MAX_MAPS]):
        if blocks := _blocks(run, values):
            yield _chart(run, number, name, blocks)


def _chart(run: RunFolder, number: int, name: str, blocks: list[MapBlock]) -> Chart:
    shown = np.concatenate([block.means[~np.isnan(block.means)] for block in blocks])
    low, high = (0, 1) if name == EXCLUDED else np.quantile(shown, [0.01, 0.99], method="nearest")
    scale = f"The colour is faint at {low:.3g} and full at {high:.3g}."
    note = f"Attackers are orange, and honest clients blue. {scale} An empty cell has no value."
    if any(not block.axis.marks for block in blocks):
        note += " Where clients are not named, they are sorted by their mean, and a row stands for several."
    caption = CAPTIONS.get(name) or f"The rule's {printable(name)} of each client"
    file_name = f"by-client-{number}-{re.sub('[^a-z0-9]+', '-', name.lower())[:40]}"
    return Chart(file_name, caption, _draw(run, blocks, low, high), f"{caption}, by round", note)


def _blocks(run: RunFolder, values: ClientValues) -> list[MapBlock]:
    """Average the values over the rounds of each column. If attackers are redrawn, a client may be in both blocks."""
    _, columns = round_bins(run.rounds)
    column_of = {run.rounds[place]: column for column, places in enumerate(columns) for place in places}
    client_count = 1 + max(int(clients.max(initial=0)) for clients, _ in values.by_round.values())
    sums, counts = np.zeros((2, 2, client_count, len(columns)))  # each is [is_byzantine, client, column]
    for round in values.by_round.keys() & column_of.keys():
        clients, numbers = values.by_round[round]
        clients, numbers = clients[np.isfinite(numbers)], numbers[np.isfinite(numbers)]
        attackers = run.redrawn.get(round, ()) if run.redrawn else run.byzantine
        cells = np.isin(clients, [*attackers]).astype(int), clients, np.full(len(clients), column_of[round])
        np.add.at(sums, cells, numbers)
        np.add.at(counts, cells, 1)
    return [_block(run, sums[side], counts[side], bool(side)) for side in (1, 0) if counts[side].any()]


def _block(run: RunFolder, sums: NDArray[np.float64], counts: NDArray[np.float64], is_byzantine: bool) -> MapBlock:
    clients = np.flatnonzero(counts.any(1))
    title = format_count(len(clients), "attacker") if is_byzantine else f"{len(clients):,} honest"
    if len(clients) <= MAX_ROWS:
        rows = np.array_split(clients, len(clients))
        names = [run.name_of(client) for client in clients.tolist()]
        axis = name_axis(names, downwards=True, most=MAX_BLOCK_HEIGHT // ROW_HEIGHT)
    else:
        order = np.argsort(sums[clients].sum(1) / counts[clients].sum(1), kind="stable")
        rows = np.array_split(clients[order], MAX_ROWS)
        axis = Axis(MAX_ROWS - 0.5, -0.5, {})
    with np.errstate(invalid="ignore"):
        means = np.array([sums[row].sum(0) / counts[row].sum(0) for row in rows])
    return MapBlock(title, means, axis, is_byzantine)


def _draw(run: RunFolder, blocks: list[MapBlock], low: float, high: float) -> Canvas:
    edges, columns = round_bins(run.rounds)
    rounds = number_axis(edges, name=ROUND, whole=True, margin=0)
    cells = Axis(-0.5, len(columns) - 0.5, {})
    canvas = Canvas(WIDTH, sum(block.height + 2 * GAP for block in blocks) + BELOW)
    left, top = max(room(block.axis, block.title) for block in blocks), float(GAP)
    for block in blocks:
        frame = PlotFrame(left, top, WIDTH - BESIDE, top + block.height)
        opacities = FAINT + (1 - FAINT) * np.clip((block.means - low) / ((high - low) or 1), 0, 1)
        plot = Plot(canvas, frame, cells, block.axis)
        plot.raster(-opacities if block.is_byzantine else opacities)
        plot.name_y(block.title)
        top = frame.bottom + 2 * GAP
    Plot(canvas, frame, rounds, cells).name_x(ROUND)
    return canvas
