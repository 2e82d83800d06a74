"""Runs and studies from before the blur keep their exact class statistics."""

import shutil

import numpy as np
import pytest
from stored_gaussian import experiment_of
from stored_runs import STORED

import fedgen

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("brief_features")]

HOME = STORED / "5be30d8e" / "gaussian"
STORED_SAMPLES, *CONTINUED_SAMPLES = np.load(HOME / "samples.npy")


@pytest.fixture
def stored(tmp_path):
    """The only run of a copy of the study."""
    shutil.copytree(HOME, tmp_path, dirs_exist_ok=True)
    for path in (tmp_path / "study").rglob("*"):
        if path.suffix in (".toml", ".json"):
            path.write_text(path.read_text().replace("/stored", str(tmp_path)))
    (run,) = (tmp_path / "study" / "runs").iterdir()
    return run


def samples_of(folder):
    return fedgen.sample(folder, 4, "balanced").x


def test_a_stored_run_samples_exports_and_resumes_as_in_the_release(stored, tmp_path):
    np.testing.assert_allclose(samples_of(stored), STORED_SAMPLES, atol=1e-5)
    exported = fedgen.load_generator(fedgen.export(stored, tmp_path / "export"))
    np.testing.assert_allclose(exported.sample(4, "balanced").x, STORED_SAMPLES, atol=1e-5)
    fedgen.resume(stored, rounds=2)
    np.testing.assert_allclose(samples_of(stored), CONTINUED_SAMPLES[0], atol=1e-4)


def test_new_runs_are_exact_only_in_a_stored_study(stored, tmp_path):
    study = fedgen.sweep(experiment_of(tmp_path, rounds=2), seeds=2, out=tmp_path / "study", runs_at_once=1)
    assert study.runs[0].folder == stored
    np.testing.assert_allclose([samples_of(run.folder) for run in study.runs], CONTINUED_SAMPLES, atol=1e-4)
    new = fedgen.run(experiment_of(tmp_path, rounds=2), tmp_path / "new")
    assert np.abs(samples_of(new.folder) - CONTINUED_SAMPLES[0]).max() > 0.05
