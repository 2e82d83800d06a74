"""The method that CONTRIBUTING.md shows does what it says."""

from __future__ import annotations

import json
import re
from pathlib import Path

import forked
from paths import ROOT

GUIDE = (ROOT / "CONTRIBUTING.md").read_text("utf-8")

RUNS = """
import json
from fedgen import Experiment, run

def accuracy(method):
    data = {"clients": 20, "partition": {"name": "dirichlet", "alpha": 0.1}}
    tables = {"federation": {"rounds": 20, "cohort": 10}, "runtime": {"backend": "serial"}}
    return run(Experiment(data=data, training={"method": method, "steps": 20}, **tables)).metrics["accuracy"]

print(json.dumps([accuracy(method) for method in ("sgd", "steady_sgd", {"name": "steady_sgd", "pull": 0.0})]))
"""


def test_the_method_of_the_guide_beats_the_baseline_on_non_iid_clients(tmp_path: Path) -> None:
    [method] = [block for block in re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL) if "steady_sgd.py" in block]
    done = forked.python(method + RUNS, tmp_path)
    assert done.returncode == 0, done.stderr
    plain, steady, without = json.loads(done.stdout.splitlines()[-1])
    assert steady > plain == without
