"""Continues the studies that stored_defaults.py has written with version 0.9."""

import json
import shutil

import pytest
from stored_defaults import experiment_of
from stored_runs import STORED

import fedgen
from fedgen.server.store.stored_run import StoredRun

HOME = STORED / "5be30d8e" / "defaults"
EXPECTED = json.loads((HOME / "expected.json").read_text())


def copy_study(name, to):
    """Copy a study and its data, and return the folder of its only run."""
    for folder in ("data", name):
        shutil.copytree(HOME / folder, to / folder)
    for path in (to / name).rglob("*"):
        if path.suffix in (".toml", ".json"):
            path.write_text(path.read_text().replace("/stored", str(to)))
    (run,) = (to / name / "runs").iterdir()
    return run


def continue_study(name, tables, to):
    """Give a study more rounds and a second seed, and check that it continues its stored run."""
    stored = copy_study(name, to)
    run_id = StoredRun(stored).environment["run_id"]
    study = fedgen.sweep(experiment_of(to, tables, rounds=4), seeds=2, out=to / name, runs_at_once=1)
    assert [run.state for run in study.runs] == ["completed"] * 2
    assert (study.runs[0].folder, StoredRun(stored).environment["run_id"]) == (stored, run_id)
    return study


def assert_as_in_the_release(name, study):
    for run, expected in zip(study.runs, EXPECTED[name]["metrics"], strict=True):
        assert {key: run.metrics[key] for key in expected} == pytest.approx(expected, rel=1e-4, abs=1e-6)
