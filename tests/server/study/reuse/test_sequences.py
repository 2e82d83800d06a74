"""After any sequence of edits and commands, each row of a study is its run alone, and only affected runs repeat."""

import os
import subprocess
import sys

import pytest
from paths import ROOT


@pytest.mark.release
@pytest.mark.parametrize("seeds", [(0, 1), pytest.param(range(2, 12), marks=pytest.mark.release)])
def test_every_row_equals_its_run_alone(seeds, tmp_path):
    helpers = ROOT / "tests" / "helpers"
    command = [sys.executable, str(helpers / "study_sequences.py"), str(tmp_path), *map(str, seeds)]
    done = subprocess.run(command, capture_output=True, text=True, env={**os.environ, "OMP_NUM_THREADS": "1"})
    steps = [line for line in done.stderr.splitlines() if line.startswith("---")]
    assert done.returncode == 0, f"{steps}\n{done.stderr[-3000:]}"
    assert "progress.txt: changed" not in done.stderr
    for outcome in ("superseded", "cannot be continued", "made with lab_library 1.0", "--rerun-changed"):
        assert outcome in done.stderr  # the last one is in a refusal
