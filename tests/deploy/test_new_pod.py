"""A job with its own module and table resumes in a new pod, where its files have other paths."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from paths import ROOT

pytestmark = pytest.mark.ci

EXPERIMENT = """
data = { dataset = { name = "table", path = "rows.csv" }, clients = 2, partition = "iid" }
model = { name = "mine:network" }
federation = { rounds = 4 }
runtime = { backend = "serial", checkpoint_every = 1 }
tracking = { report = false }
"""

MODULE = """
from pathlib import Path

import torch

HERE = Path(__file__).resolve().parent


def network():
    return torch.nn.Linear(int((HERE / "width.txt").read_text()), 2)
"""

ROWS = "\n".join(["a,b,ill", *(f"{row / 7},{row % 11 / 3},{'yes' if row % 11 > 5 else 'no'}" for row in range(60))])


def start_pod(folder, second, files):
    """Mount the files as a kubelet mounts a ConfigMap, and run the job's entrypoint."""
    mount, version = folder / "experiment", f"..2027_01_04_05_00_{second:02}.1882177385"
    shutil.rmtree(mount, ignore_errors=True)
    (mount / version).mkdir(parents=True)
    (mount / "..data").symlink_to(version)
    for name, text in {"run.sh": (ROOT / "deploy/kubernetes/base/run.sh").read_text(), **files}.items():
        (mount / version / name).write_text(text)
        (mount / name).symlink_to(f"..data/{name}")
    variables = {"RUNS": str(folder / "runs"), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    command = ["sh", str(mount / "run.sh")]
    return subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True, check=False)


@pytest.mark.release
@pytest.mark.parametrize("sweep", ["", "sweep = { seeds = 1 }"], ids=["run", "study"])
def test_a_job_with_its_own_files_resumes_in_a_new_pod(tmp_path, sweep):
    files = {"experiment.toml": EXPERIMENT + sweep, "mine.py": MODULE, "rows.csv": ROWS, "width.txt": "2"}
    first = start_pod(tmp_path, 1, files)
    assert first.returncode == 0, first.stderr
    [result] = tmp_path.glob("runs/**/result.json")
    sha256 = json.loads(result.read_text())["sha256"]
    for file in (result, *result.parent.glob("checkpoints/round-000004*")):  # as if the head had been lost
        file.unlink()
    if not sweep:
        edited = start_pod(tmp_path, 2, files | {"mine.py": MODULE.replace(", 2)", ", 2, bias=False)")})
        assert edited.returncode == 2
        assert "mine.network" in edited.stderr
    retry = start_pod(tmp_path, 3, files)
    assert retry.returncode == 0, retry.stderr
    assert "named by your code" not in retry.stderr
    assert json.loads(result.read_text())["sha256"] == sha256
