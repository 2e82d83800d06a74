"""Writes the folder of the Flower app in toy_app.py."""

import shutil
import sys
from pathlib import Path

import pytest

from fedgen import registry

PROJECT = """
[project]
name = "toy"
[tool.flwr.app.components]
serverapp = "copied_app:server"
clientapp = "copied_app:client"
[tool.flwr.app.config]
num-server-rounds = 2
solver.rate = 0.5
noise = 0.0
fraction = 1.0
nodes = 2
fault = ""
[tool.flwr.federations]
default = "small"
small.options.num-supernodes = 5
"""


def write_app(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Create the folder. The search paths that a run extends are restored after the test."""
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(registry, "_SEARCHED", [])
    monkeypatch.setenv("FLWR_HOME", str(folder.parent))
    sys.modules.pop("copied_app", None)  # of another test
    folder.mkdir()
    shutil.copy(Path(__file__).with_name("toy_app.py"), folder / "copied_app.py")
    (folder / "pyproject.toml").write_text(PROJECT)
    return folder
