"""Each command of docs/howto/debugging.md prints the message that the page shows."""

import re
import shlex
from pathlib import Path

import forked
import pytest
from documents import fences, shape_of
from paths import ROOT

pytestmark = pytest.mark.ci

(BLOCK,) = fences((ROOT / "docs/howto/debugging.md").read_text("utf-8"), "console")
MESSAGES = dict(re.findall(r"^\$ (.+)\n(.+)", BLOCK.text, re.MULTILINE))

MODULE = """
import torch

def net():
    return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(784, 10))
"""
FILES = {
    "mine.py": MODULE,
    "misspelt.toml": "[training]\nepoch = 2\n",
    "model.toml": '[model]\nname = "mine:net"\n',
}


@pytest.mark.parametrize("command", MESSAGES, ids=lambda command: command.split()[2])
def test_the_command_prints_the_documented_message(command: str, tmp_path: Path) -> None:
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    done = forked.command(tmp_path, *shlex.split(command)[1:])
    assert any(re.fullmatch(shape_of(MESSAGES[command]), line) for line in done.stderr.splitlines()), done.stderr
    assert "nn.Flatten()" not in done.stderr, "the module already flattens its samples"
