"""A run and a sweep as a Ray job, submitted to a head on the loopback interface of a network namespace."""

import os
import shlex
import subprocess
import tempfile
from pathlib import Path

import pytest
from networks import end, inside, wait_for

from fedgen import Study, run
from fedgen.server.experiment_file import load_experiment
from fedgen.server.store.run_folder import read_object

PYTHON = os.environ.get("FEDGEN_JOBS_PYTHON", "")

pytestmark = [
    pytest.mark.ci,
    pytest.mark.skipif(not PYTHON, reason="FEDGEN_JOBS_PYTHON names no Python with ray[default]; see `make extras`"),
    pytest.mark.needs("cluster"),
    pytest.mark.usefixtures("nodes"),
]

EXPERIMENT = """
data = { clients = 4 }
model = { name = "logistic" }
training = { block = 1 }
federation = { rounds = 2, cohort = 1.0 }
tracking = { report = false }
"""


def test_a_job_runs_an_experiment_and_a_sweep_on_the_workers(tmp_path: Path) -> None:
    """The head has one CPU, which the two concurrent runs of the sweep use in turns."""
    (tmp_path / "project").mkdir()
    (file := tmp_path / "project" / "experiment.toml").write_text(EXPERIMENT)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")} | {
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN": "a-token-of-this-test-with-32-characters",
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # else Ray replaces 127.0.0.1
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_worker_niceness": "0",
    }
    ray = inside(1, PYTHON, "-m", "ray.scripts.scripts")
    fedgen = [PYTHON, "-m", "fedgen.server"]
    commands = (
        [*fedgen, "run", file.name, "--out", str(tmp_path / "run")],
        [*fedgen, "sweep", file.name, "--seeds", "2", "--runs-at-once", "2", "--out", str(tmp_path / "sweep")],
    )
    with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as home:  # sockets need short paths
        place = ["--node-ip-address=127.0.0.1", "--port=6391", f"--temp-dir={home}", "--include-dashboard=true"]
        ray_start = inside(1, PYTHON, "-m", "fedgen.server.ray_start")
        start = [*ray_start, "--head", "--block", "--num-cpus=1", "--object-store-memory=100000000", *place]
        with (log := tmp_path / "head.log").open("wb") as output:
            head = subprocess.Popen(start, env=environment, stdout=output, stderr=output)
        try:
            wait_for(lambda: head.poll() is not None or "Ray runtime started" in log.read_text(), 240)
            assert head.poll() is None, log.read_text()
            submit = [*ray, "job", "submit", "--address=http://127.0.0.1:8265", f"--working-dir={file.parent}", "--"]
            job = [*submit, "sh", "-c", " && ".join(map(shlex.join, commands))]
            done = subprocess.run(job, env=environment, capture_output=True, text=True, timeout=900)
        finally:
            end(1)
            head.wait()
    assert done.returncode == 0, done.stdout + done.stderr
    folders = [tmp_path / "run", *(each.folder for each in Study.open(tmp_path / "sweep").runs)]
    assert len(folders) == 3
    for number, folder in enumerate(folders):
        assert "joined the Ray cluster at RAY_ADDRESS" in (folder / "events.jsonl").read_text()
        serial = load_experiment(folder / "resolved.toml", {"runtime.backend": "serial"})
        assert read_object(folder / "result.json")["sha256"] == run(serial, tmp_path / str(number)).sha256
