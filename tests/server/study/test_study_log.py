"""What `fedgen sweep` writes into a log: runs that begin, progress now and then, lost workers at once."""

import io
from pathlib import Path
from typing import Any

from rich.console import Console
from studies import SMALL

from fedgen.server.screen.study_view import LiveStudyView, PlainStudyView, StudyView
from fedgen.server.study.execution.messages import MessageSender, Progress, RunEvent
from fedgen.server.study.progress import show_message
from fedgen.settings.experiment import Experiment
from fedgen.tracking.observer import Plan


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


def logged(runs: int = 3) -> tuple[PlainStudyView, io.StringIO, Clock]:
    clock, stream = Clock(), io.StringIO()
    view = PlainStudyView(stream, clock)
    view.begin("study", "runs/study", runs, 0, 2)
    return view, stream, clock


def test_a_log_says_when_runs_begin_and_how_far_they_are() -> None:
    view, stream, clock = logged()
    view.progress("lr=0.1", 0, 40, "")
    view.progress("lr=0.2", 9, 40, "")
    for second in range(1, 150):
        clock.now = second
        view.progress("lr=0.1", second // 10, 40, "accuracy 50.00 %")
    view.on_run_ended("lr=0.1", "completed", "accuracy 60.00 %", "")
    assert stream.getvalue().splitlines()[1:] == [
        "0/3 runs | lr=0.1 begins: 40 rounds",
        "0/3 runs | lr=0.2 resumes after 9 of 40 rounds",
        "0/3 runs, 7 min 00 s left | lr=0.1: 6/40 rounds, accuracy 50.00 %; lr=0.2: 9/40 rounds",
        "0/3 runs, 9 min 26 s left | lr=0.1: 12/40 rounds, accuracy 50.00 %; lr=0.2: 9/40 rounds",
        "1/3 runs, 3 min 36 s left | ✓ lr=0.1: completed, accuracy 60.00 %",
    ]


def test_a_log_of_short_runs_has_a_line_for_each() -> None:
    view, stream, clock = logged(1000)
    for number in range(1000):
        view.progress(f"seed={number}", 0, 2, "")
        clock.now += 0.1
        view.on_run_ended(f"seed={number}", "completed", "", "")
    assert len(stream.getvalue().splitlines()) == 1002


def test_a_lost_worker_is_logged_at_once() -> None:
    view, stream, _ = logged()
    lost = RunEvent("lr=0.1", "worker 7 on node 10.0.0.6 died; its blocks are computed again")
    show_message(view, lost)
    assert stream.getvalue().splitlines()[1:] == [f"lr=0.1: {lost.what}"]
    terminal = io.StringIO()
    live: StudyView = LiveStudyView(Console(file=terminal))
    show_message(live, lost)
    assert terminal.getvalue() == ""


def test_notes_before_the_first_round_are_those_of_every_run() -> None:
    """They would stand in the log once for each run."""
    sent: list[Any] = []

    class Connection:
        def send(self, what: object) -> None:
            sent.append(what)

    sender = MessageSender("lr=0.1", Connection())  # type: ignore[arg-type]
    sender.start(Plan(Experiment(**SMALL), Path("runs")))
    sender.note("a client has few samples")
    sender.doing("")
    sender.note("worker 7 died")
    assert sent == [Progress("lr=0.1", 0, 1), RunEvent("lr=0.1", "worker 7 died")]
