"""Runs and studies of version 0.9 keep the defaults that have changed since."""

import numpy as np
import pytest
from stored_defaults import DEFAULTS, experiment_of
from stored_studies import EXPECTED, assert_as_in_the_release, continue_study, copy_study

import fedgen


@pytest.mark.ci
@pytest.mark.parametrize("name", DEFAULTS)
def test_a_study_continues_and_grows_as_in_the_release(name, tmp_path):
    assert_as_in_the_release(name, continue_study(name, DEFAULTS[name], tmp_path))


@pytest.mark.ci
@pytest.mark.parametrize("name", DEFAULTS)
def test_an_unchanged_script_resumes_its_run_with_the_earlier_default(name, tmp_path):
    stored = copy_study(name, tmp_path)
    experiment = experiment_of(tmp_path, DEFAULTS[name], rounds=4)
    expected = EXPECTED[name]["metrics"][0]
    resumed = fedgen.run(experiment, stored, resume=True, progress=False).metrics
    assert {key: resumed[key] for key in expected} == pytest.approx(expected, rel=1e-4, abs=1e-6)
    if name != "owners":  # whose six clients a new run refuses
        new = fedgen.run(experiment, tmp_path / "new", progress=False)
        assert new.metrics["loss"] != pytest.approx(expected["loss"])


@pytest.mark.parametrize("name", [name for name in DEFAULTS if name != "ggeur"])
def test_a_stored_run_predicts_as_before(name, tmp_path):
    predictions = fedgen.predict(copy_study(name, tmp_path), tmp_path / "data" / "visits.csv")
    numbers = predictions.values if name == "targets" else predictions.probabilities
    np.testing.assert_allclose(numbers[:3], EXPECTED[name]["predictions"], rtol=1e-4)


def test_a_written_new_value_is_not_taken_for_the_default(tmp_path):
    stored = copy_study("gossip", tmp_path)
    experiment = experiment_of(tmp_path, DEFAULTS["gossip"] | {"gossip": {"seed_agreement": True}}, rounds=4)
    with pytest.raises(fedgen.SettingError, match=r"began with gossip\.seed_agreement = False"):
        fedgen.run(experiment, stored, resume=True, progress=False)


@pytest.mark.ci
def test_a_study_names_the_kept_default_as_it_can_be_written(tmp_path, caplog):
    continue_study("by_size", DEFAULTS["by_size"], tmp_path)
    assert 'keep aggregation.weights = "samples"' in caplog.text
