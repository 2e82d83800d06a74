"""A script's progress leaves its output alone, and fills no log."""

import io
import sys
from pathlib import Path

from rich.console import Console

from fedgen import Experiment
from fedgen.server.screen import panels
from fedgen.server.screen.script_views import ScriptLiveView, ScriptLogStudyView, ScriptLogView, script_view
from fedgen.tracking.observer import Plan
from fedgen.tracking.record import Outcomes, RoundRecord, Traffic
from fedgen.tracking.result import Result

PLAN = Plan(Experiment(federation={"rounds": 200}), Path("run"))
RESULT = Result(Path("run"), "completed", 200, {}, "", None, 200.0, report=Path("run/report.html"))


class Terminal(io.StringIO):
    encoding = "utf-8"

    def isatty(self):
        return True


def test_the_log_of_a_run_gets_a_line_a_minute():
    log, now = io.StringIO(), [0]
    with ScriptLogView(log, clock=lambda: now[0]) as view:
        view.start(PLAN)
        for number in range(200):
            now[0] += 1
            view.round(RoundRecord(number, False, {}, Outcomes(), False, Traffic(), {}))
        view.end(RESULT)
    _, *lines, last = log.getvalue().splitlines()
    assert [line.split()[0] for line in lines] == ["60/200", "120/200", "180/200"]
    assert "run/report.html" in last


def test_the_log_of_a_study_gets_a_line_a_minute():
    log, now = io.StringIO(), [0]
    view = ScriptLogStudyView(log, clock=lambda: now[0])
    view.begin("study", "folder", 15, 0, 1)
    for name in map(str, range(15)):
        view.progress(name, 0, 1, "")
        now[0] += 10
        view.on_run_ended(name, "completed", "", "")
    assert [line.split()[0] for line in log.getvalue().splitlines()] == ["study:", "6/15", "12/15"]


def test_the_panel_makes_way_for_prints_and_does_not_change_them(monkeypatch):
    out, err = Terminal(), Terminal()
    monkeypatch.setattr(sys, "stdout", out)
    monkeypatch.setattr(sys, "stderr", err)
    monkeypatch.setattr(panels, "REFRESH_S", 1000)
    monkeypatch.setenv("TERM", "xterm")
    with script_view(plain=False) as view:
        assert isinstance(view, ScriptLiveView)
        view.start(PLAN)
        assert "0/200 rounds" in err.getvalue()
        print("[bold] a prompt: ", end="")
        assert out.getvalue() == "[bold] a prompt: "
        assert err.getvalue().endswith(panels.ERASE_BELOW)
        view.end(RESULT)
    assert "run/report.html" in err.getvalue().splitlines()[-1]


def test_the_panel_notices_a_debugger():
    import pdb

    panel = panels.ScriptPanel(Console(file=Terminal()), lambda: "panel", True)
    answers = [panel._is_in_debugger()]
    debugger = pdb.Pdb(readrc=False, nosigint=True)
    debugger.do_ask = lambda _: answers.append(panel._is_in_debugger())
    debugger.onecmd("ask")
    assert answers == [False, True]
