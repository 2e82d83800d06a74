"""Chooses the view of a run for an output stream."""

import os
import sys
import threading
import time
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Self, TextIO

from fedgen.evaluation.metric_names import in_words
from fedgen.evaluation.units import Units
from fedgen.server.formatting import (
    OUTCOMES,
    STATE_MARKS,
    after_rounds,
    beside_baseline,
    format_count,
    format_metric,
    human_bytes,
    human_count,
    human_metric,
    human_seconds,
    leading_metric,
    measures,
    printable,
    round_name,
    sparkline,
    without_warnings,
)
from fedgen.server.screen.panels import OpenPanel, command_panel
from fedgen.server.screen.study_view import LiveStudyView, PlainStudyView, StudyView
from fedgen.server.screen.view_base import Clock, ProgressView, Tally, say
from fedgen.tracking.as_fractions import result_with_fractions
from fedgen.tracking.observer import Plan
from fedgen.tracking.record import Event, RoundRecord
from fedgen.tracking.result import Result

if TYPE_CHECKING:
    from rich.console import Console, RenderableType
    from rich.table import Table


EVERY_S = 30.0
"""Seconds without a line after which a log says how far a round is."""


REPORT_EVERY_S = 10.0
"""The minimum duration for which a forecast is shown."""

SPARKLINE_POINTS = 2000
"""The maximum number of values that a sparkline averages, as it is drawn several times a second."""


class PlainView(ProgressView):
    """One line per round, at most one per second, always the first and the last; no escape codes."""

    def __init__(self, stream: TextIO, clock: Clock = time.monotonic) -> None:
        self.stream = stream
        self.tally = Tally(clock)
        self._said_at: float | None = None
        self._unsaid: str | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._release()

    def reading(self, what: str) -> None:
        self._say(f"{what} ...")

    def start(self, plan: Plan) -> None:
        self.tally.begin(plan)
        self._said_at = self._unsaid = None
        resumed = f", from {round_name(plan.first_round)}" if plan.first_round > 0 else ""
        rounds = format_count(plan.rounds, "round") if plan.rounds else "without rounds"
        rounds = "the app decides the number of rounds" if plan.is_open_ended else rounds
        if (eta := self.tally.eta_s) is not None and eta >= REPORT_EVERY_S:
            rounds += f", about {human_seconds(eta)}"
        self._say(f"{plan.title}: {rounds}{describe_cohort(plan)}{resumed}, folder {plan.folder}")
        for line in plan.data:
            self._say(f"  {line}")

    def doing(self, what: str) -> None:
        self.tally.wait_for(what)
        if what:
            self._say(f"{what} ...")

    def event(self, event: Event) -> None:
        self.tally.on_event(event)

    def round(self, record: RoundRecord) -> None:
        before = self.tally.missing
        self.tally.add(record)
        self._unsaid = plain_line(self.tally, skipped=record.skipped)
        changed = self.tally.missing != before  # somebody was lost, or is back
        if self._is_line_due(has_news=changed or self.tally.done >= self.tally.rounds):
            self._said_at = self.tally.clock()
            self._release()

    def _is_line_due(self, has_news: bool) -> bool:
        return has_news or self._said_at is None or self.tally.clock() - self._said_at >= 1

    def on_clients_done(self, done: int, clients: int) -> None:
        """Print a line if there was none for a while."""
        self.tally.finished = done, clients
        silent_s = self.tally.clock() - max(self.tally.stamps[-1], self._said_at or 0.0)
        if silent_s >= EVERY_S and self._is_line_due(has_news=False):
            self._said_at = self.tally.clock()
            left = "" if self.tally.eta_s is None else f" | {human_seconds(self.tally.eta_s)} left"
            self._say(f"{self.tally.progress}{left}")

    def note(self, message: str) -> None:
        self._say(f"note: {message}")

    def end(self, result: Result) -> None:
        self._release()
        self._say(end_line(result, repeats_warnings=self.is_of_command, units=self.tally.units))

    def _release(self) -> None:
        line = self._unsaid
        self._unsaid = None
        if line is not None:
            self._say(line)

    def _say(self, line: str) -> None:
        say(self.stream, line)


def plain_line(tally: Tally, *, skipped: bool = False) -> str:
    """One round as one line of a log, in ASCII except for the metric's name."""
    parts = [tally.progress]
    if skipped:
        parts.append("SKIPPED")
    if (name := tally.metric) is not None:
        chosen = tally.chosen(name)
        parts.append(format_metric(name, tally.latest[name]) + (f" ({chosen.progress_words(name)})" if chosen else ""))
    counts = [
        f"{'ok' if outcome == 'admitted' else outcome} {tally.last[outcome]}"
        for outcome in OUTCOMES
        if outcome == "admitted" or tally.last[outcome] or tally.total[outcome]
    ]
    parts.append(", ".join(counts) + (f" ({', '.join(tally.missing)})" if tally.missing else ""))
    parts.append(f"up {human_bytes(tally.up)}, down {human_bytes(tally.down)}")
    if tally.pace:
        parts.append(tally.pace)
    if (eta := tally.eta_s) is not None and tally.done < tally.rounds:
        parts.append(f"{human_seconds(eta)} left")
    return " | ".join(parts)


def describe_cohort(plan: Plan) -> str:
    """Return a clause such as ", 1 of 10 clients per round", if fedgen samples the clients."""
    experiment = plan.experiment
    if experiment.federation.mode != "star" or not plan.rounds or experiment.data.dataset.name == "app":
        return ""
    return f", {experiment.cohort_size:,} of {format_count(experiment.data.clients, 'client')} per round"


def end_line(result: Result, repeats_warnings: bool = True, units: Units | None = None) -> str:
    """State, metric and message of the ended run, its best round, and the path of its report or folder."""
    result = result_with_fractions(result, units or Units())
    metrics = measures(result.metrics)
    name = leading_metric(metrics, result.leading)
    ended = result.rounds == 0 and result.state in ("completed", "degraded")  # all that it does comes before training
    after = "" if ended else f" after {format_count(result.rounds, 'round')}"
    seconds = human_seconds(result.seconds)
    text = f"{STATE_MARKS[result.state]} {result.state}{after} in {seconds}"
    if name is not None:
        text += f", {format_metric(name, metrics[name])}"
    if message := without_warnings(result.message, () if repeats_warnings else result.warnings):
        text += f": {message}"
    remarks = [f"report: {result.report}" if result.report else f"folder: {result.folder}"]
    if result.best is not None and name in result.best.metrics:
        best = human_metric(name, measures(result.best.metrics)[name])
        remarks.insert(0, f"best model: {best} {after_rounds(result.best.round + 1)}")
    if beside := beside_baseline(name or "", result.baseline, metrics, result.initial_metrics):
        remarks.insert(0, beside)
    return printable(f"{text} ({'; '.join(remarks)})")


class LiveView(ProgressView):
    """A panel that redraws in place."""

    reading_every_s = 0.25
    open_panel: OpenPanel = staticmethod(command_panel)

    def __init__(self, console: Console, clock: Clock = time.monotonic) -> None:
        self.console = console
        self.tally = Tally(clock)
        self.title = self.folder = ""
        self._reading = ""
        self._panel = ExitStack()
        # The panel redraws in another thread, which must not see a half-added record.
        self._lock = threading.RLock()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        with suppress(OSError):  # the terminal may be gone
            self._close()

    def reading(self, what: str) -> None:
        from rich.text import Text

        is_open = bool(self._reading)
        self._reading = printable(what)
        if not is_open:
            self._panel.enter_context(self.open_panel(self.console, lambda: Text(self._reading, style="dim"), True))

    def start(self, plan: Plan) -> None:
        from rich.text import Text

        self._close()
        self.title, self.folder = printable(plan.title + describe_cohort(plan)), printable(plan.folder)
        self.tally.begin(plan)
        for line in plan.data:
            self.console.print(Text(printable(line), style="dim"), soft_wrap=True)
        self._panel.enter_context(self.open_panel(self.console, self.panel, False))

    def doing(self, what: str) -> None:
        with self._lock:
            self.tally.wait_for(what)

    def round(self, record: RoundRecord) -> None:
        with self._lock:
            self.tally.add(record)

    def event(self, event: Event) -> None:
        with self._lock:
            self.tally.on_event(event)

    def on_clients_done(self, done: int, clients: int) -> None:
        with self._lock:
            self.tally.finished = done, clients

    def note(self, message: str) -> None:
        from rich.text import Text

        self.console.print(Text.assemble(("note ", "dim"), printable(message)))

    def end(self, result: Result) -> None:
        from rich.text import Text

        self._close()
        style = {"completed": "green", "degraded": "yellow", "stopped": "yellow", "failed": "red"}
        line = Text(end_line(result, repeats_warnings=False, units=self.tally.units), style=style[result.state])
        self.console.print(line, soft_wrap=True)  # no line breaks in commands, so that they can be copied

    def panel(self) -> RenderableType:
        from rich.console import Group
        from rich.text import Text

        head = Text.assemble((self.title, "bold"), "  ", (self.folder, "dim"), no_wrap=True, overflow="ellipsis")
        with self._lock:
            return Group(head, self._progress(), self._body())

    def _progress(self) -> RenderableType:
        from rich.progress_bar import ProgressBar
        from rich.table import Table
        from rich.text import Text

        tally = self.tally
        total = max(tally.rounds, 1)
        bar = ProgressBar(total=total, completed=max(0, min(tally.done, total)))
        eta = tally.eta_s
        left = "" if eta is None or tally.done >= tally.rounds else f"{human_seconds(eta)} left"
        parts = [tally.progress, tally.waiting or left]
        words = Text(" · ".join(filter(None, parts)), no_wrap=True, overflow="ellipsis")
        line = Table.grid(padding=(0, 1), expand=True)
        line.add_column(ratio=1)
        if self.console.width >= 70:
            line.add_column(no_wrap=True)
            line.add_row(bar, words)
        else:
            line.add_row(bar)
            line.add_row(words)
        return line

    def _body(self) -> Table:
        from rich.table import Table
        from rich.text import Text

        tally = self.tally
        table = Table.grid(padding=(0, 1))
        table.add_column(style="dim", no_wrap=True)
        table.add_column(ratio=1)
        if tally.metric is not None:
            self._add_metric(table, tally.metric)
        table.add_row(tally.members, client_counts(tally))
        if tally.missing:
            table.add_row("missing", Text(", ".join(tally.missing), style="red"))
        up, down = human_bytes(tally.up), human_bytes(tally.down)
        pace = f" · {tally.pace}" if tally.pace else ""
        table.add_row("traffic", f"up {up} · down {down}")
        skipped = f" · {tally.skipped} skipped" if tally.skipped else ""
        table.add_row("time", f"{human_seconds(tally.clock() - tally.began)}{pace}{skipped}")
        return table

    def _add_metric(self, table: Table, name: str) -> None:
        from rich.text import Text

        history = self.tally.histories.get(name, [])
        values = [value for _, value in history[:: 1 + len(history) // SPARKLINE_POINTS]]
        words = in_words(name)
        label = words if len(words) <= 10 else words[:9] + "…"
        now = Text(human_metric(name, self.tally.latest[name]), style="bold")
        if found := self.tally.chosen(name):
            now.append(f" · {found.progress_words(name)}", style="not bold dim")
        table.add_row(printable(label), now)
        table.add_row("", Text(sparkline(values, max(8, min(60, self.console.width - 14))), style="cyan"))

    def _close(self) -> None:
        self._panel.close()
        self._reading = ""


def client_counts(tally: Tally) -> Table:
    """Numbers of ok, late, lost, failed and rejected clients: in this round, and in total."""
    from rich.table import Table
    from rich.text import Text

    def cell(outcome: str, count: int) -> Text:
        styles = {"rejected": "yellow", "failed": "red"}
        return Text(human_count(count), style=styles.get(outcome, "") if count else "dim")

    shown = [outcome for outcome in OUTCOMES if outcome != "lost" or tally.total["lost"]]  # few runs lose any
    table = Table.grid(padding=(0, 1))
    table.add_column(style="dim")
    for _ in shown:
        table.add_column(justify="right", no_wrap=True)
    table.add_row("", *("ok" if outcome == "admitted" else outcome for outcome in shown), style="dim")
    for label, counts in (("round", tally.last), ("total", tally.total)):
        table.add_row(label, *(cell(outcome, counts[outcome]) for outcome in shown))
    return table


def view_for(stream: TextIO, *, json: bool = False, plain: bool = False) -> LiveView | PlainView:
    """Choose the view, a context manager that restores the terminal. With `json`, it writes to stderr."""
    target = sys.stderr if json else stream
    console = None if plain else terminal_console(target)
    return PlainView(target) if console is None else LiveView(console)


def study_view_for(stream: TextIO, *, json: bool = False) -> StudyView:
    """Choose the view of a study, like `view_for`."""
    target = sys.stderr if json else stream
    console = terminal_console(target)
    return PlainStudyView(target) if console is None else LiveStudyView(console)


def terminal_console(stream: TextIO) -> Console | None:
    """Return a console for the stream if it is a terminal that can redraw lines."""
    is_terminal = hasattr(stream, "isatty") and stream.isatty()  # a script may have replaced the stream
    if not is_terminal and not os.environ.get("FORCE_COLOR"):
        return None  # as the console would say, which takes long to import
    from rich.console import Console

    console = Console(file=stream)
    live = console.is_terminal and not console.is_dumb_terminal and console.encoding.startswith("utf")
    return console if live else None
