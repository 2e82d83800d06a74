"""A run that evaluates far more than it trains says so at its start, and an ordinary run does not."""

import pytest

import fedgen
from fedgen import Experiment
from fedgen.federation import Federation
from fedgen.federation.notes.training_notes import costly_evaluation_note
from fedgen.server.commands.starters import written_for

pytestmark = pytest.mark.ci

ONE_STEP = {"steps": 1, "batch_size": 4}
GOSSIP = {"data": {"clients": 8}, "training": ONE_STEP, "federation": {"mode": "gossip", "rounds": 6}}


def note_of(experiment):
    return costly_evaluation_note(Federation(experiment))


@pytest.mark.parametrize(
    "tables",
    [
        GOSSIP,
        {"training": {"method": "spsa", "batch_size": 4}, "data": {"clients": 4}},
        {"training": {"method": "fedsyn", **ONE_STEP}, "federation": {"evaluate_every": 1}},
    ],
    ids=["gossip", "spsa", "fedsyn"],
)
def test_the_note_names_the_interval_until_that_is_long_enough(tables):
    experiment = Experiment(**tables).replace(federation={"rounds": 1000})
    assert "federation.evaluate_every = 1," in note_of(experiment)
    assert not note_of(experiment.replace(federation={"evaluate_every": 50}))


def test_a_run_with_few_evaluations_has_no_note():
    assert not note_of(Experiment(**GOSSIP).replace(federation={"rounds": 2}))


def test_generated_samples_count_as_training():
    experiment = Experiment(data={"clients": 100}, model={"name": "logistic"}, federation={"cohort": 1, "rounds": 10})
    assert note_of(experiment)
    assert not note_of(experiment.replace(training={"wrappers": [{"name": "ggeur", "target": 100}]}))


@pytest.mark.parametrize("purpose", [None, "robust", "gossip", "spsa", "fedsyn"])
def test_starters_have_no_note(purpose):
    assert not note_of(fedgen.load_experiment(written_for(purpose)))


def test_the_note_is_stored_and_every_round_is_still_evaluated(tmp_path):
    result = fedgen.run(Experiment(**GOSSIP, runtime={"backend": "serial"}), tmp_path / "run")
    assert "federation.evaluate_every = 1," in (result.folder / "events.jsonl").read_text()
    assert all(record.evaluated for record in result.records)
    assert not any("evaluate_every" in warning for warning in result.warnings)
