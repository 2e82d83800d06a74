"""The views of scripts. They write to stderr: a panel in a terminal, and about one line a minute in a log."""

import sys
import time
import warnings
from typing import TextIO

from fedgen.basics.notes import Topic
from fedgen.server.screen.panels import ScriptPanel
from fedgen.server.screen.run_view import LiveView, PlainView, terminal_console
from fedgen.server.screen.study_view import EVERY_S, SUCCESSFUL_STATES, LiveStudyView, PlainStudyView, StudyView
from fedgen.server.screen.view_base import Clock
from fedgen.server.screen.warning_log import log_warning
from fedgen.tracking.observer import Plan
from fedgen.tracking.record import RoundRecord


class ScriptLiveView(LiveView):
    is_of_command = False
    open_panel = ScriptPanel


class ScriptLogView(PlainView):
    """A first line, a line every `every_s` seconds, and a last line."""

    is_of_command = False

    def __init__(self, stream: TextIO, every_s: float = EVERY_S, clock: Clock = time.monotonic) -> None:
        super().__init__(stream, clock)
        self.every_s = every_s

    def start(self, plan: Plan) -> None:
        super().start(plan)
        self._said_at = self.tally.clock()

    def round(self, record: RoundRecord) -> None:
        if self._is_line_due(has_news=False):
            super().round(record)
        else:
            self.tally.add(record)

    def _is_line_due(self, has_news: bool) -> bool:
        return self.tally.clock() - (self._said_at or 0.0) >= self.every_s


def script_view(plain: bool) -> LiveView | PlainView:
    """Choose the view of a run. With `plain`, a terminal gets lines too."""
    if console := terminal_console(sys.stderr):
        return ScriptLogView(sys.stderr, every_s=1.0) if plain else ScriptLiveView(console)
    return ScriptLogView(sys.stderr)


class ScriptStudyView(StudyView):
    """The view of a script's study without progress, and the base of those with it."""

    def begin(self, title: str, folder: str, runs: int, done: int, at_once: int) -> None:
        pass

    def progress(self, name: str, done: int, rounds: int, metric: str) -> None:
        pass

    def on_run_ended(self, name: str, state: str, metric: str, message: str) -> None:
        if state in ("failed", "refused"):
            log_warning(Topic.FAILED.warning(f"{name}: {state}, {message}"))

    def note(self, text: str) -> None:
        pass

    def alert(self, note: str) -> None:
        warnings.warn(str(note), stacklevel=4)

    def on_output(self, line: str) -> None:
        print(line, flush=True)

    def end(self, summary: str) -> None:
        self.__exit__()
        self.note(summary)


class ScriptLiveStudyView(LiveStudyView, ScriptStudyView):
    open_panel = ScriptPanel


class ScriptLogStudyView(PlainStudyView, ScriptStudyView):
    """Unlike the log of the command, it has no line for a run that begins or succeeds."""

    def progress(self, name: str, done: int, rounds: int, metric: str) -> None:
        self.tally.progress(name, done, rounds, metric)
        super().progress(name, done, rounds, metric)

    def on_run_ended(self, name: str, state: str, metric: str, message: str) -> None:
        if state in SUCCESSFUL_STATES:
            self.tally.on_run_ended(name, state)
        else:
            super().on_run_ended(name, state, metric, message)


def script_study_view() -> StudyView:
    console = terminal_console(sys.stderr)
    return ScriptLogStudyView(sys.stderr) if console is None else ScriptLiveStudyView(console)
