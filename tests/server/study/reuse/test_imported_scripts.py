"""A script's unchanged model, rule or attack is the same component when another script imports it."""

import subprocess
import sys

import pytest

from fedgen.server.store.code_identity import CodeIdentity

PAPER = """
from torch import nn

import fedgen

SCALE = 2.0

def net():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))

def middle(updates):
    return updates.median(0).values

def reverse(honest):
    return -SCALE * honest.mean(0)

experiment = fedgen.Experiment(
    data={"clients": 4, "partition": "iid"},
    model=net,
    federation={"rounds": 1},
    byzantine={"clients": 1, "attack": reverse},
    runtime={"backend": "serial"},
    tracking={"report": False},
)

def study(seeds):
    grid = {"aggregation.rule": ["mean", middle]}
    print(fedgen.sweep(experiment, out="study", grid=grid, seeds=seeds, runs_at_once=1))

if __name__ == "__main__":
    study(SEEDS)
"""


def execute(folder, script, seeds, paper=PAPER):
    (folder / "paper.py").write_text(paper.replace("SEEDS", str(seeds)))
    (folder / "rebuttal.py").write_text(f"from paper import study\n\nstudy({seeds})\n")
    return subprocess.run([sys.executable, script], cwd=folder, capture_output=True, text=True, check=False)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("scripts", "change"),
    [
        (("paper.py", "rebuttal.py"), ("SCALE = 2.0", "SCALE = 3.0")),
        (("rebuttal.py", "paper.py"), (".median(0)", ".min(0)")),
    ],
    ids=["run-first", "imported-first"],
)
def test_the_other_script_adds_a_seed_to_the_same_rows_and_notices_a_change(scripts, change, tmp_path):
    for seeds, script in enumerate(scripts, 1):
        done = execute(tmp_path, script, seeds)
        assert done.returncode == 0, done.stderr
    assert len(list(tmp_path.glob("study/runs/*/result.json"))) == 4
    rows = [line.split() for line in done.stdout.splitlines() if line.startswith(("mean", "middle"))]
    assert [(row[0], row[-1]) for row in rows] == [("mean", "2"), ("middle", "2")]

    changed = execute(tmp_path, scripts[1], 3, PAPER.replace(*change))
    assert changed.returncode != 0
    assert "changed since the runs in study were made" in changed.stderr


@pytest.mark.parametrize(("hash_of_net", "changed"), [("1", set()), ("9", {"paper.net"})])
def test_the_imported_model_alone_is_compared_with_the_script(hash_of_net, changed):
    script = CodeIdentity(
        files={"__main__": {"file": "main_code.py", "sha256": "a", "names": "middle net"}},
        definitions={"__main__": {"net": "1", "middle": "2"}},
    )
    model = CodeIdentity(
        files={"paper": {"file": "paper.py", "sha256": "b"}}, definitions={"paper": {"net": hash_of_net}}
    )
    assert script.as_imported_by(model, is_partial=True).changed_sources(model).changed == changed
