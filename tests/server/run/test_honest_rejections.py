"""Rejected updates of honest clients are reported, and end a run in which no update is admitted."""

import pytest
import silent_parts as parts
from silent_parts import experiment, named

from fedgen import resume
from fedgen.server.compare.reading import read_runs
from fedgen.server.compare.table import table_of
from fedgen.server.compare.table_notes import remarks
from fedgen.server.report.header import state_words
from fedgen.server.report.run_record import RunFolder
from fedgen.server.screen.run_view import end_line


def broken(federation, tables=(), **parameters):
    method = {"name": named(parts.NotFinite), **parameters}
    return experiment(training={"method": method}, federation=federation, **dict(tables))


@pytest.mark.ci
def test_the_last_line_the_report_and_the_table_count_honest_clients_only(run_in):
    result = run_in(broken({"rounds": 3}, {"byzantine": {"attack": "sign_flip", "clients": [0]}}, broken=2))
    assert result.state == "completed"
    assert [(record.clients.rejected, record.honest_rejected) for record in result.records] == [(2, 1)] * 3
    assert all(words in end_line(result) for words in ("3 updates", "client 1", "finite"))
    assert "rejected 3 updates" in state_words(RunFolder(result.folder))
    table = table_of(read_runs([result.folder]))
    assert table.rows[0].remark == "3 honest updates rejected"
    assert any("rejected" in sentence for sentence in remarks(table))


@pytest.mark.ci
@pytest.mark.parametrize(
    ("federation", "tables", "rounds"),
    [
        ({}, {}, 5),
        ({"cohort": 2}, {}, 10),
        ({"buffer": 2, "concurrency": 4}, {"virtual_time": {"step_s": 1.0}}, 10),
        ({"mode": "gossip"}, {}, 5),
        ({"mode": "gossip"}, {"gossip": {"clock": "events"}, "virtual_time": {"training_ticks": [1, 3]}}, None),
    ],
)
def test_a_run_without_admitted_updates_ends_early(run_in, federation, tables, rounds):
    result = run_in(broken({"rounds": 60, "evaluate_every": 60} | federation, tables))
    assert result.state == "degraded"
    assert result.rounds == rounds if rounds else result.rounds < 30
    assert result.records[-1].evaluated
    assert all(words in result.message for words in ("all updates were rejected", "finite"))


@pytest.mark.ci
def test_the_count_of_rounds_without_admitted_updates_survives_a_resume(run_in):
    assert resume(run_in(broken({"rounds": 3})).folder, rounds=20).rounds == 5


@pytest.mark.ci
def test_a_run_that_recovers_continues(run_in):
    assert run_in(broken({"rounds": 7}, until=4)).rounds == 7
