"""While data are read for more than a second, views say what is read, and how far."""

import io
from pathlib import Path

import pytest
from data_files import load, write
from rich.console import Console

from fedgen.files import progress
from fedgen.server.screen.run_view import LiveView, PlainView
from fedgen.server.screen.view_base import Paced


@pytest.mark.ci
def test_reading_a_long_table_reports_progress(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedgen.files.delimited.EVERY", 100)
    write(
        tmp_path,
        "long.csv",
        ["age,smoker,sick", *(f"{each % 90},{'ny'[each % 2]},{each // 150}" for each in range(300))],
    )
    heard: list[str] = []
    with progress.reporting_to(heard.append):
        load(tmp_path, "table", path="long.csv")
    load(tmp_path, "table", path="long.csv")
    assert heard[:3] == [f"reading long.csv: {each}00 rows" for each in (1, 2, 3)]
    assert heard[3:] == [f"reading long.csv: 300 rows, column '{each}'" for each in ("age", "smoker")]


def test_a_log_gets_no_progress_lines_for_fast_reads_and_few_for_slow_ones() -> None:
    now = 0.0
    output = io.StringIO()
    report_progress = Paced(PlainView(output).reading, 0.0, lambda: now)
    for tenth in range(600):
        now = tenth / 10
        report_progress(f"reading it: {tenth} rows")
    assert output.getvalue().splitlines() == [f"reading it: {rows} rows ..." for rows in (10, 20, 40, 80, 160, 320)]


def test_a_terminal_shows_progress_in_place_until_the_view_ends() -> None:
    out = io.StringIO()
    with LiveView(Console(file=out, force_terminal=True, width=80)) as view:
        view.reading("reading [it]: 3 rows")
        view.reading("reading [it]: 5 rows")
    assert "reading [it]: 5 rows" in out.getvalue()
    assert out.getvalue().endswith("\x1b[?25h\r\x1b[1A\x1b[2K"), "the line is gone, and the cursor back"
