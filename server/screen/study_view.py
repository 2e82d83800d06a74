"""The progress of a study on a terminal or in a log."""

import time
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Protocol, Self, TextIO

from fedgen.basics.notes import WarningNote
from fedgen.server.formatting import STATE_MARKS, format_count, human_seconds, printable
from fedgen.server.screen.panels import OpenPanel, command_panel
from fedgen.server.screen.view_base import Clock, say
from fedgen.server.screen.warning_log import log_warning

if TYPE_CHECKING:
    from rich.console import Console, RenderableType

SUCCESSFUL_STATES = ("completed", "degraded")
MOST_LINES = 8
"""The number of running runs that the panel, or a line of a log, shows."""

EVERY_S = 60.0
"""Seconds without a line after which a log says how far the runs are."""


class StudyTally:
    """Runs of a study by state, and the time that the others will take."""

    def __init__(self, clock: Clock = time.monotonic) -> None:
        self.clock = clock
        self.begin(0, 0)

    def begin(self, runs: int, done: int) -> None:
        """Start counting `runs`, of which an earlier command has finished `done`."""
        self.runs = runs
        self.earlier = done
        self.states: dict[str, int] = {}
        self.running: dict[str, tuple[int, int, str]] = {}
        self.began = self.clock()

    def progress(self, name: str, done: int, rounds: int, metric: str) -> None:
        self.running[name] = (done, rounds, metric)

    def on_run_ended(self, name: str, state: str) -> None:
        self.running.pop(name, None)
        self.states[state] = self.states.get(state, 0) + 1

    @property
    def done(self) -> int:
        return self.earlier + self._ended

    @property
    def _ended(self) -> int:
        return sum(count for state, count in self.states.items() if state != "stopped")

    @property
    def counts(self) -> str:
        """Such as "12/40 runs, 1 failed"."""
        bad = [f"{count} {state}" for state, count in self.states.items() if state != "completed"]
        return ", ".join([f"{self.done}/{format_count(self.runs, 'run')}", *bad])

    @property
    def words(self) -> str:
        """Such as "12/40 runs, 1 failed, 3 min 20 s left"."""
        return self.counts if self.eta_s is None else f"{self.counts}, {human_seconds(self.eta_s)} left"

    @property
    def short(self) -> bool:
        """Whether runs end every few seconds, so that a log says the end alone."""
        return self._ended > 0 and (self.clock() - self.began) / self._ended < 5

    @property
    def places(self) -> str:
        """The progress of the running runs, such as "lr=0.1: 12/40 rounds, accuracy 80.00 %"."""
        places = [
            ", ".join(filter(None, [f"{name}: {done}/{rounds} rounds" if rounds else name, metric]))
            for name, (done, rounds, metric) in self.running.items()
        ]
        if len(places) > MOST_LINES:
            places[MOST_LINES:] = [f"{len(places) - MOST_LINES} more"]
        return "; ".join(places)

    @property
    def eta_s(self) -> float | None:
        """The seconds left at the pace so far, counting partial runs; None once runs are stopped."""
        progress = self._ended + sum(done / max(rounds, 1) for done, rounds, _ in self.running.values())
        left = self.runs - self.earlier - progress
        if progress < 0.1 or left <= 0 or "stopped" in self.states:
            return None
        return (self.clock() - self.began) / progress * left


class StudyView(Protocol):
    """Shows a study from `begin` until it is left as a context."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        return None

    def begin(self, title: str, folder: str, runs: int, done: int, at_once: int) -> None:
        """Show a study of `runs`, of which `done` were finished before. Called again when selected runs continue."""
        ...

    def progress(self, name: str, done: int, rounds: int, metric: str) -> None: ...

    def on_run_event(self, name: str, what: str) -> None:
        """Something in a run that is worth a line of a log, such as a lost worker."""
        return None

    def on_run_ended(self, name: str, state: str, metric: str, message: str) -> None: ...

    def note(self, text: str) -> None: ...

    def alert(self, note: str) -> None:
        """Show a note that scripts get as a Python warning."""
        if isinstance(note, WarningNote):
            log_warning(note)
        else:
            self.note(note)

    def on_output(self, line: str) -> None:
        """Show a line that the Ray workers of a run have printed."""
        self.note(line)

    def end(self, summary: str) -> None:
        """Show the last line, unless the command or the notebook shows the result itself."""
        return None


class PlainStudyView(StudyView):
    """Lines for a log: one for each run that begins or ends and, while none does, one a minute."""

    def __init__(self, stream: TextIO, clock: Clock = time.monotonic) -> None:
        self.stream = stream
        self.tally = StudyTally(clock)
        self._said_at = clock()

    def begin(self, title: str, folder: str, runs: int, done: int, at_once: int) -> None:
        self.tally.begin(runs, done)
        earlier = f", {done} of them done before" if done else ""
        limit = f"up to {at_once}" if at_once > 1 else at_once
        self.note(f"{title}: {format_count(runs, 'run')}{earlier}, {limit} at once, folder {folder}")

    def progress(self, name: str, done: int, rounds: int, metric: str) -> None:
        begins = name not in self.tally.running
        self.tally.progress(name, done, rounds, metric)
        if begins and not self.tally.short:
            planned = f": {format_count(rounds, 'round')}" if rounds else ""
            how = f"resumes after {done} of {format_count(rounds, 'round')}" if done else f"begins{planned}"
            self.note(f"{self.tally.counts} | {name} {how}")
        elif self.tally.clock() - self._said_at >= EVERY_S:
            self.note(f"{self.tally.words} | {self.tally.places}")

    def on_run_event(self, name: str, what: str) -> None:
        self.note(f"{name}: {what}")

    def on_run_ended(self, name: str, state: str, metric: str, message: str) -> None:
        self.tally.on_run_ended(name, state)
        phrases = [part for part in (metric, message if state != "completed" else "") if part]
        self.note(f"{self.tally.words} | {STATE_MARKS.get(state, '✕')} {name}: {', '.join([state, *phrases])}")

    def note(self, text: str) -> None:
        self._said_at = self.tally.clock()
        say(self.stream, text)


class LiveStudyView(StudyView):
    """A panel that redraws in place: the whole, and the runs in progress; runs that fail are reported above it."""

    open_panel: OpenPanel = staticmethod(command_panel)

    def __init__(self, console: Console, clock: Clock = time.monotonic) -> None:
        self.console = console
        self.tally = StudyTally(clock)
        self.title = ""
        self._panel = ExitStack()

    def __exit__(self, *exception: object) -> None:
        with suppress(OSError):  # the terminal may be gone
            self._panel.close()

    def begin(self, title: str, folder: str, runs: int, done: int, at_once: int) -> None:
        self.tally.begin(runs, done)
        is_open = bool(self.title)
        self.title = f"{printable(title)}  {printable(folder)}"
        if not is_open:
            self._panel.enter_context(self.open_panel(self.console, self.panel, False))

    def progress(self, name: str, done: int, rounds: int, metric: str) -> None:
        self.tally.progress(name, done, rounds, metric)

    def on_run_ended(self, name: str, state: str, metric: str, message: str) -> None:
        self.tally.on_run_ended(name, state)
        if state not in SUCCESSFUL_STATES:
            self.note(f"{STATE_MARKS.get(state, '✕')} {name}: {state}{f', {message}' if message else ''}")

    def note(self, text: str) -> None:
        from rich.text import Text

        self.console.print(Text(printable(text)), soft_wrap=True)

    def panel(self) -> RenderableType:
        from rich.console import Group
        from rich.progress_bar import ProgressBar
        from rich.table import Table
        from rich.text import Text

        head = Text(self.title, style="bold", no_wrap=True, overflow="ellipsis")
        bar = Table.grid(padding=(0, 1), expand=True)
        bar.add_column(ratio=1)
        bar.add_column(no_wrap=True)
        bar.add_row(ProgressBar(total=max(self.tally.runs, 1), completed=self.tally.done), self.tally.words)
        running = Table.grid(padding=(0, 2))
        for name, (done, rounds, metric) in list(self.tally.running.items())[:MOST_LINES]:
            running.add_row(Text(printable(name), no_wrap=True, overflow="ellipsis"), f"{done}/{rounds}", metric)
        return Group(head, bar, running)
