"""Shows the progress of a study: chooses a view, passes the runs' messages to it, and draws it in a notebook."""

import time
from collections import deque
from dataclasses import replace
from html import escape
from pathlib import Path

from fedgen.basics.notes import Topic, reworded, topic_of
from fedgen.custom.origin import notebook
from fedgen.server.formatting import human_seconds
from fedgen.server.run.notebook import LiveOutput, RateLimiter
from fedgen.server.screen.script_views import ScriptStudyView, script_study_view
from fedgen.server.screen.study_view import SUCCESSFUL_STATES, StudyTally, StudyView
from fedgen.server.screen.view_base import Clock
from fedgen.server.study.execution.messages import DataSummary, Ended, Progress, RunEvent, TerminalMessage
from fedgen.server.study.study import Study

KEPT_OUTPUT_LINES = 20
"""The number of the latest lines from Ray workers that a notebook shows."""


def study_view(progress: bool) -> StudyView:
    """Choose the view of a study that a script or a notebook has started."""
    if not progress:
        return ScriptStudyView()  # the base class, which shows no progress
    return script_study_view() if notebook() is None else NotebookStudyView()


def show_message(view: StudyView, message: Progress | RunEvent | TerminalMessage | Ended) -> None:
    match message:
        case Progress():
            view.progress(message.name, message.done, message.rounds, message.metric)
        case RunEvent():
            view.on_run_event(message.name, message.what)
        case DataSummary():
            first, *others = message.text.splitlines()
            for line in (f"{message.name}: {first}", *(f"  {line}" for line in others)):
                view.note(line)
        case TerminalMessage():
            _show_lines(view, message)
        case Ended():
            view.on_run_ended(message.name, message.state, message.metric, message.message)


def _show_lines(view: StudyView, message: TerminalMessage) -> None:
    """Show each line after the name of its run."""
    for line in message.text.splitlines():
        text = reworded(message.text, f"{message.name}: {line}")  # which keeps a note's topic and level
        if not message.is_note:
            view.on_output(text)
        elif topic_of(message.text) == Topic.COMMON:  # general information that applies to all runs
            view.note(text)
        else:
            view.alert(text)


class NotebookStudyView(StudyView):
    """Shows a study as a card in a notebook, and updates it while the runs execute.

    `_draw` rebuilds the card's plot and table from the run folders, which is slow. `_show` displays the card with the
    current progress. Each has its own rate limit.
    """

    def __init__(self, clock: Clock = time.monotonic) -> None:
        self.tally = StudyTally(clock)
        self.notes: list[str] = []
        self.worker_lines: deque[str] = deque(maxlen=KEPT_OUTPUT_LINES)
        self.output = LiveOutput()
        self.limit_drawing = RateLimiter(clock)
        self.limit_showing = RateLimiter(clock)

    def __exit__(self, *exception: object) -> None:
        if self.tally.runs:  # it has begun
            seconds = human_seconds(self.tally.clock() - self.tally.began)
            lines = [f"{self.tally.counts} in {seconds}", *self.notes, *self.worker_lines]
            self.output.show("".join(f"<div>{escape(line)}</div>" for line in lines))

    def begin(self, title: str, folder: str, runs: int, done: int, at_once: int) -> None:
        self.folder = Path(folder)
        self.tally.begin(runs, done)
        self._draw()
        self._show()

    def progress(self, name: str, done: int, rounds: int, metric: str) -> None:
        self.tally.progress(name, done, rounds, metric)
        self._refresh()

    def on_run_ended(self, name: str, state: str, metric: str, message: str) -> None:
        self.tally.on_run_ended(name, state)
        if state not in SUCCESSFUL_STATES:
            self.notes.append(f"{name}: {state}, {message}" if message else f"{name}: {state}")
        self._refresh()

    def note(self, text: str) -> None:
        self.notes.append(text)
        self._show()

    def on_output(self, line: str) -> None:
        self.worker_lines.append(line)
        self._show()  # without a limit, which could withhold the last lines before a run hangs

    def _refresh(self) -> None:
        self.limit_drawing(self._draw)
        self.limit_showing(self._show)

    def _draw(self) -> None:
        self.card = Study.open(self.folder).card(progress="running")

    def _show(self) -> None:
        lines = [*self.notes[-3:], *self.worker_lines, str(self.folder)]
        self.output.show(replace(self.card, title=self.tally.words, lines=lines).html())
