"""`evaluate_every = "auto"` counts the clients' local test sets, except in runs and studies that began without."""

import re

import pytest

from fedgen import run, sweep
from fedgen.federation import Federation
from fedgen.federation.defaults.evaluation_interval import relative_evaluation_cost
from fedgen.server.store.stored_run import StoredRun


@pytest.fixture
def experiment(tiny):
    return tiny(
        data={"clients": 50, "client_test": 0.5},
        training={"steps": 5, "batch_size": 32},
        federation={"rounds": 1, "cohort": 10, "evaluate_every": "auto"},
    )


@pytest.mark.parametrize(("finetune_steps", "passes"), [(0, 100 + 50 * 40), (2, 100 + 50 * (40 + 3 * 2 * 32))])
def test_the_cost_counts_every_local_test_sample_and_fine_tuning_step(finetune_steps, passes, experiment):
    tuned = experiment.replace(federation={"finetune_steps": finetune_steps})
    cost = relative_evaluation_cost(tuned, samples_per_client=40, held_out_samples=100)
    assert cost == pytest.approx(passes / (10 * 3 * 5 * 32))


def test_the_interval_grows_with_the_local_test_sets(experiment):
    assert Federation(experiment).evaluate_every == 5
    assert Federation(experiment.replace(data={"client_test": 0.0})).evaluate_every == 1


def as_of_an_earlier_version(folder):
    for path in folder.rglob("*.toml"):
        path.write_text(re.sub(r"legacy_interval = \w+\n", "", path.read_text()))


def interval_of(folder):
    return StoredRun(folder).setting("federation", "evaluate_every")


def test_a_stored_run_keeps_its_interval(experiment, tmp_path):
    run(experiment.replace(federation={"legacy_interval": True}), tmp_path)
    as_of_an_earlier_version(tmp_path)
    assert run(experiment.replace(federation={"rounds": 2}), tmp_path, resume=True).rounds == 2
    assert interval_of(tmp_path) == 1


@pytest.mark.extra
def test_a_stored_study_keeps_its_runs_and_gives_new_ones_their_interval(experiment, tmp_path):
    (first,) = sweep(experiment.replace(federation={"legacy_interval": True}), out=tmp_path, seeds=1).runs
    run_id = StoredRun(first.folder).environment["run_id"]
    as_of_an_earlier_version(tmp_path)
    folders = [each.folder for each in sweep(experiment, out=tmp_path, seeds=2).runs]
    assert [*map(interval_of, folders)] == [1, 1]
    assert StoredRun(folders[0]).environment["run_id"] == run_id
