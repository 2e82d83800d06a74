"""The examples for Hydra, Optuna and Ray Tune, which `make extras` installs."""

import os
import re
import subprocess
import sys

import forked
import pytest
from paths import ROOT

from fedgen import Experiment, Result, SettingError, run

pytestmark = pytest.mark.ci


def printed(example, folder, *arguments, **variables):
    command = [sys.executable, ROOT / "examples" / example, *arguments]
    done = subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.release
def test_optuna_prunes_and_finds_a_good_rate(tmp_path):
    pytest.importorskip("optuna")
    for _ in range(2):  # in one folder
        done = forked.script(ROOT / "examples/optuna_pruning.py", tmp_path)
        assert re.fullmatch(r"[1-4] trials pruned, test accuracy [89]\d\.\d%\n", done.stdout), done.stderr


@pytest.mark.release
def test_hydra_runs_each_job_in_its_own_directory(tmp_path):
    pytest.importorskip("hydra")
    options = ["hydra.job.chdir=true", "hydra.sweep.dir=jobs", "+tracking.report=false"]
    printed("hydra_app.py", tmp_path, "--multirun", "training.optimizer.lr=0.0001,0.01", *options)
    poor, good = (Result.open(tmp_path / "jobs" / job / "run").metrics["accuracy"] for job in "01")
    assert poor < 0.5 < good


@pytest.mark.release
def test_ray_tune_stops_a_poor_trial(tmp_path):
    pytest.importorskip("tensorboardX")
    (tmp_path / "ray_bootstrap_config.yaml").write_text("{}\n")  # else Ray's head asks for a cloud's metadata
    output = printed("ray_tune_asha.py", tmp_path, HOME=str(tmp_path), RAY_ADDRESS="local", RAY_USAGE_STATS_ENABLED="0")
    assert "lr 0.3: completed after 20 rounds" in output
    assert re.search(r"lr 0.001: stopped after [5-7] rounds", output)


def test_a_run_resumes_unless_a_field_of_the_configuration_that_it_reads_has_changed(tmp_path):
    omegaconf = pytest.importorskip("omegaconf")

    def start(**changes):
        fields = {"schedule": {"factor": "${factor}", "missing": "???"}, "factor": 1.0, "job": 0}
        cfg = omegaconf.OmegaConf.create(fields | changes)
        training = {"schedule": lambda round: cfg.schedule["factor"]}
        experiment = Experiment(training=training, federation={"rounds": 1}, tracking={"report": False})
        return run(experiment, tmp_path, resume=True)

    assert start().sha256 == start(job=1).sha256
    with pytest.raises(SettingError, match="schedule"):
        start(factor=0.5)
