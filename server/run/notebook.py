"""The live view of a run in a notebook: a card with the curve so far, which ends as one line."""

import logging
import time
from collections.abc import Callable
from html import escape
from typing import TYPE_CHECKING

from fedgen.evaluation.metric_names import in_words
from fedgen.server.formatting import after_rounds, format_metric, human_metric, human_seconds
from fedgen.server.report.card import Card, curves_of
from fedgen.server.screen.run_view import end_line
from fedgen.server.screen.view_base import LONG_S, Clock, ProgressView, Tally
from fedgen.tracking.observer import Plan
from fedgen.tracking.record import RoundRecord
from fedgen.tracking.result import Result

if TYPE_CHECKING:
    from IPython.display import DisplayHandle

logging.getLogger("ray.widgets.util").setLevel(logging.WARNING)  # in notebooks it asks for packages that nothing needs

EVERY_S = 1.0
SHARE = 0.05
"""The fraction of a run's time that drawing may take."""


class RateLimiter:
    """Does something at most once per second, and less often where it is slow, apart from the first time."""

    def __init__(self, clock: Clock = time.monotonic) -> None:
        self.clock = clock
        self._next: float | None = None

    def __call__(self, do: Callable[[], None]) -> None:
        began = self.clock()
        if self._next is None or began >= self._next:
            do()  # the first time loads what draws
            now = self.clock()
            took = 0 if self._next is None else now - began
            self._next = now + max(EVERY_S, took / SHARE)


class LiveOutput:
    """HTML below the running cell, which is replaced in place."""

    def __init__(self) -> None:
        self._handle: DisplayHandle | None = None

    def show(self, html: str) -> None:
        from IPython.display import HTML, display

        if self._handle is None:
            self._handle = display(HTML(html), display_id=True)
        else:
            self._handle.update(HTML(html))


class NotebookView(ProgressView):
    """The card of a run while it is running."""

    reading_every_s = EVERY_S
    is_of_command = False

    def __init__(self, clock: Clock = time.monotonic) -> None:
        self.tally = Tally(clock)
        self.notes: list[str] = []
        self.data = ""
        self.data_summary: tuple[str, ...] = ()
        self.output = LiveOutput()
        self.pace = RateLimiter(clock)

    def reading(self, what: str) -> None:
        self.output.show(f"<div>{escape(what)}</div>")

    def start(self, plan: Plan) -> None:
        self.folder = str(plan.folder)
        self.data = "\n".join(plan.data)
        self.data_summary = plan.data_summary
        self.tally.begin(plan)
        self.output.show(self.card().html())

    def doing(self, what: str) -> None:
        self.tally.wait_for(what)
        if what:
            self.output.show(self.card().html())

    def round(self, record: RoundRecord) -> None:
        self.tally.add(record)
        self.pace(lambda: self.output.show(self.card().html()))

    def on_clients_done(self, done: int, clients: int) -> None:
        self.tally.finished = done, clients
        if self.tally.clock() - self.tally.stamps[-1] >= LONG_S:
            self.pace(lambda: self.output.show(self.card().html()))

    def note(self, message: str) -> None:
        self.notes.append(f"note: {message}")

    def end(self, result: Result) -> None:
        lines = [*self.notes, end_line(result, repeats_warnings=False, units=self.tally.units)]
        data = f"<pre>{escape(self.data)}</pre>" if self.data else ""
        self.output.show(data + "".join(f"<div>{escape(line)}</div>" for line in lines))

    def card(self) -> Card:
        tally = self.tally
        name = tally.metric
        best = None if name is None else tally.chosen(name)
        eta = tally.eta_s
        title = [
            "" if name is None else format_metric(name, tally.latest[name]),
            tally.progress,
            tally.waiting or ("" if eta is None else f"{human_seconds(eta)} left"),
        ]
        return Card(
            state="running",
            title=" · ".join(filter(None, title)),
            figure=curves_of(name, tally.histories),
            caption="" if name is None else f"{in_words(name)} by round",
            lines=[
                "" if best is None else f"best {after_rounds(best.round + 1)}: {human_metric(str(name), best.value)}",
                *self.data_summary,
                *self.notes[-3:],
                self.folder,
            ],
        )
