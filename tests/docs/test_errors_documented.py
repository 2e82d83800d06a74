"""Each command of docs/errors.md prints the message that the page shows."""

import re
import shlex
from pathlib import Path

import forked
import pytest
import torch
from documents import Fence, fences, shape_of
from paths import ROOT

import fedgen

BLOCKS = fences((ROOT / "docs/errors.md").read_text("utf-8"), "console")

MODULE = """
import torch

def net():
    return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(784, 10))

def pairs():
    return [((torch.rand(3), torch.rand(4)), number % 2) for number in range(200)]

def loss(outputs, targets):
    return torch.nn.functional.cross_entropy(outputs, targets)
"""
ROWS = [f"{'' if row == 6 else 20 + row % 40},{row % 7},{'yes' if row % 2 else 'no'}\n" for row in range(60)]
FILES = {
    "mine.py": MODULE,
    "experiment.toml": "[federation]\nrounds = 5\n[tracking]\nreport = false\n",
    "misspelt.toml": "[training]\nepoch = 2\n",
    "elsewhere.toml": '[model]\nname = "models:Net"\n',
    "model.toml": '[model]\nname = "mine:net"\n',
    "inputs.toml": '[data]\ndataset = "mine:pairs"\n',
    "loss.toml": '[model]\nloss = "mine:loss"\n',
    "table.toml": '[data]\ndataset = { name = "table", path = "patients.csv" }\nclients = 4\n',
    "patients.csv": "".join(["age,visits,diabetes\n", *ROWS]),
}


@pytest.fixture
def project(tmp_path: Path) -> Path:
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    return tmp_path


@pytest.mark.extra
@pytest.mark.parametrize("block", BLOCKS, ids=[block.text.splitlines()[0].split()[-1] for block in BLOCKS])
def test_the_command_prints_the_documented_message(block: Fence, project: Path) -> None:
    command, *_, message = block.text.splitlines()
    if "cuda" in command and torch.version.cuda:
        pytest.skip("the page shows the message of a CPU build")
    script = f"sys.exit(fedgen.server.cli.main({shlex.split(command)[2:]}))"
    if "runs/objects" in command:
        model = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))
        experiment = fedgen.Experiment(model=model, federation={"rounds": 1}, tracking={"report": False})
        fedgen.run(experiment, project / "runs/objects")
    done = forked.python(script, project)
    printed = (done.stdout + done.stderr).splitlines()
    assert any(re.fullmatch(shape_of(message), line) for line in printed), printed
    assert "nn.Flatten()" not in done.stderr, "the module already flattens its samples"
