"""What a run says of the use of its workers."""

import json
from dataclasses import asdict
from types import SimpleNamespace

import pytest

from fedgen import run
from fedgen.federation import Federation
from fedgen.server.pools import pool
from fedgen.server.report.run_record import RunFolder
from fedgen.server.report.tables import outside_rows, worker_rows
from fedgen.server.run.notes.utilisation import idle_note, stripe_note, transport_note, write_usage
from fedgen.server.store.logs import read_lines
from fedgen.tracking.observer import Plan
from fedgen.tracking.prometheus import Exporter
from fedgen.tracking.usage import ClusterUsage, WorkerUsage

USAGE = ClusterUsage({"process 7 on <node>": WorkerUsage(0.5, 1_000_000)}, {"starting workers": 3.0})


@pytest.mark.parametrize(
    ("cohort", "block", "workers", "expected"),
    [
        (12, 3, 4, ""),
        (
            12,
            12,
            2,
            "1 of 2 workers has no block to train, as a round has 12 clients in 1 block; set training.block = 6",
        ),
        (12, 6, 5, "set training.block = 2 for 6 blocks"),
        (4, 1, 8, "raise federation.cohort, or set runtime.workers = 4"),
        (12, 1, 16, "raise data.clients"),
    ],
)
def test_idle_workers_get_a_note_with_the_setting_that_helps(cohort, block, workers, expected, tiny):
    note = idle_note(Federation(tiny(federation={"cohort": cohort}, training={"block": block})), workers)
    assert expected in note
    assert bool(note) == bool(expected)


@pytest.mark.ci
def test_wide_slices_that_leave_the_rule_to_few_workers_get_a_note(tiny):
    tables = {"model": {"name": "mlp", "hidden": [4000]}, "runtime": {"backend": "ray", "transport": "collective"}}

    def note(width, rule="median"):
        return stripe_note(Federation(tiny(**tables, aggregation={"rule": rule, "slice": width})), 4)

    assert "only 1 of 4 workers" in note(1 << 20)
    assert "aggregation.slice = 75008" in note(1 << 20)
    assert note(75008) == note(1 << 20, "mean") == ""


@pytest.mark.ci
def test_a_run_logs_that_workers_are_idle(tiny, tmp_path):
    run(tiny(runtime={"backend": "processes", "workers": 2}), tmp_path)
    assert sum("no block to train" in line.get("reason", "") for line in read_lines(tmp_path / "events.jsonl")) == 1


def test_the_collective_transport_is_suggested_where_it_pays_and_is_allowed(tiny, monkeypatch):
    federation = Federation(tiny(runtime={"backend": "ray"}))
    assert "spends 60 % of each round" in transport_note(federation, 6.0, 10.0)
    assert not transport_note(federation, 1.0, 10.0)
    monkeypatch.setenv("RAY_USE_TLS", "1")
    assert not transport_note(federation, 6.0, 10.0)


def test_nested_activities_are_counted_once(monkeypatch):
    clock = iter([0, 0, 1, 4, 10])
    monkeypatch.setattr(pool, "monotonic", lambda: next(clock))
    usage = pool.Usage()
    with usage.outside_rounds("logs"), usage.outside_rounds("checkpoints"):
        pass
    assert usage.totals().outside_rounds_s == {"checkpoints": 3, "logs": 7}


@pytest.mark.ci
def test_the_report_adds_up_the_processes_of_a_run_and_survives_a_damaged_file(tiny, tmp_path):
    run(tiny(), tmp_path)
    write_usage(tmp_path, USAGE)
    write_usage(tmp_path, USAGE)
    report = RunFolder.read(tmp_path)
    assert (outside_rows(report)[0][::2], worker_rows(report)[0][1::2]) == (
        ("starting workers", "6.0 s"),
        ("1.0 s", "2.0 MB"),
    )
    (tmp_path / "usage.json").write_text(json.dumps(asdict(USAGE) | {"outside_rounds_s": {"a": "b"}}))
    report = RunFolder.read(tmp_path)
    assert (outside_rows(report), worker_rows(report)) == ([], [])
    assert any("usage.json cannot be understood" in notice for notice in report.notices)


def test_prometheus_has_the_totals_by_worker_and_activity(tiny, tmp_path):
    exporter, totals = Exporter(port=0), [USAGE]
    exporter.start(Plan(tiny(), tmp_path, usage=lambda: totals[-1]))
    value = exporter._series[0].registry.get_sample_value
    worker = {"run": tmp_path.name, "worker": "process 7 on <node>"}
    assert value("fedgen_worker_busy_seconds_total", worker) == 0.5
    totals.append(USAGE + USAGE)
    assert value("fedgen_worker_bytes_total", worker) == 2_000_000
    assert value("fedgen_outside_rounds_seconds_total", {"run": tmp_path.name, "activity": "starting workers"}) == 6
    exporter.end(SimpleNamespace(state="completed"))
