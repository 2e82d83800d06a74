"""Stored runs that began with a fault which is now corrected get a warning."""

import json

import pytest

import fedgen
from fedgen.server.store import corrections
from fedgen.server.store.corrections import CORRECTED, Correction, correction_names, faults_of
from fedgen.server.store.stored_run import StoredRun

FAULT = "seed 3 was unlucky"


@pytest.fixture
def correct(monkeypatch):
    """Add a correction, as a later commit would."""

    def add(**more):
        correction = Correction("unlucky", FAULT, lambda run: run.setting("experiment", "seed") == 3, **more)
        monkeypatch.setattr(corrections, "CORRECTIONS", (*corrections.CORRECTIONS, correction))

    return add


def test_the_names_are_unique():
    assert len(set(correction_names())) == len(correction_names())


def test_only_an_affected_run_from_before_a_correction_has_the_fault(tiny, run_in, correct):
    affected = run_in(tiny(), "affected").folder
    unaffected = run_in(tiny(experiment={"seed": 4}), "unaffected").folder
    correct()
    later = run_in(tiny(), "later").folder
    assert [faults_of(folder) for folder in (affected, unaffected, later)] == [[FAULT], [], []]


def test_a_resumed_run_warns_and_still_counts_as_affected(tiny, run_in, correct):
    folder = run_in(tiny()).folder
    correct()
    fedgen.resume(folder, rounds=3)
    events = StoredRun(folder).lines("events.jsonl")
    assert [event["level"] for event in events if FAULT in event.get("reason", "")] == ["warning"]
    assert faults_of(folder) == [FAULT]


@pytest.mark.parametrize(
    ("version", "release", "has_fault"), [("0.3.0", (0, 4), True), ("0.4.0", (0, 4), False), ("0.4.0", None, True)]
)
def test_a_run_without_a_record_has_the_corrections_of_its_release(version, release, has_fault, tiny, run_in, correct):
    correct(release=release)
    path = run_in(tiny()).folder / "environment.json"
    environment = json.loads(path.read_text()) | {"fedgen": version}
    del environment[CORRECTED]
    path.write_text(json.dumps(environment))
    assert (FAULT in faults_of(path.parent)) == has_fault
