"""Stored runs that began with a fault which is now corrected get a warning."""

import json
from types import SimpleNamespace

import pytest
from stored_faults import faults_of

import fedgen
from fedgen.server.migrations import corrections
from fedgen.server.migrations.corrections import CORRECTED, Correction, correction_names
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


@pytest.mark.ci
def test_only_an_affected_run_from_before_a_correction_has_the_fault(tiny, run_in, correct):
    affected = run_in(tiny(), "affected").folder
    unaffected = run_in(tiny(experiment={"seed": 4}), "unaffected").folder
    correct()
    later = run_in(tiny(), "later").folder
    assert [faults_of(folder) for folder in (affected, unaffected, later)] == [[FAULT], [], []]


@pytest.mark.ci
def test_a_resumed_run_warns_and_still_counts_as_affected(tiny, run_in, correct):
    folder = run_in(tiny()).folder
    correct()
    fedgen.resume(folder, rounds=3)
    events = StoredRun(folder).lines("events.jsonl")
    assert [event["level"] for event in events if FAULT in event.get("reason", "")] == ["warning"]
    assert faults_of(folder) == [FAULT]


@pytest.mark.ci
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


@pytest.mark.parametrize(
    ("settings", "last_faulty", "corrected", "fault"),
    [
        ('privacy.release.name = "central"', "0.1.0", "0.2.0", "too small"),
        ('training.precision = "bf16"', "0.2.0", "0.3.0", "transforms"),
        ('training = {server = "my:step", device = "cuda"}', "0.2.0", "0.3.0", "training.server"),
        ('aggregation.unlearning_samples = 9\nmodel.output_kind = "probabilities"', "0.2.0", "0.3.0", "unlearning"),
        ('privacy = {unit = "sample", epsilon = 1.0}', "0.3.0", "0.4.0", "too high"),
        ('training.precision = "bf16"\nmodel.name = "my:Net"', "0.3.0", "0.4.0", "engine"),
    ],
)
def test_the_faults_of_earlier_releases_are_listed(settings, last_faulty, corrected, fault, tmp_path, monkeypatch):
    monkeypatch.setattr(StoredRun, "records", [SimpleNamespace(clients=SimpleNamespace(failed=1))])
    (tmp_path / "resolved.toml").write_text(settings)
    for version, expected in ((last_faulty, [True]), (corrected, [])):
        (tmp_path / "environment.json").write_text(json.dumps({"format": 2, "fedgen": version}))
        assert [fault in each for each in faults_of(tmp_path)] == expected


SPSA = 'training = {compute_loss = "my:loss", method.name = "spsa"}\nmodel.metrics = ["auc"]\n'
ADAMW = 'model.name = "gan"\ntraining.optimizer.name = "adamw"\n'
LATE = 'gossip.clock = "events"\nfaults.late = 0.1\n'


@pytest.mark.parametrize(
    ("name", "affected", "unaffected"),
    [
        ("late_delay", LATE + "virtual_time.stragglers = 0.2", LATE),
        ("selected_probabilities", SPSA + 'model.output_kind = "auto"', SPSA + 'model.output_kind = "logits"'),
        ("reference_adamw", ADAMW + 'training.engine = "reference"', ADAMW + 'training.engine = "vmap"'),
    ],
    ids=["late_delay", "selected_probabilities", "reference_adamw"],
)
def test_a_correction_concerns_only_runs_with_its_settings(name, affected, unaffected, tmp_path):
    (correction,) = (each for each in corrections.CORRECTIONS if each.name == name)
    for settings in (affected, unaffected):
        (tmp_path / "resolved.toml").write_text(settings)
        assert bool(correction.affects(StoredRun(tmp_path))) == (settings == affected)
