"""Runs examples/five_methods, and reads its results."""

import importlib
import sys

import forked
import numpy as np
import pytest
from paths import ROOT

import fedgen

HOME = ROOT / "examples" / "five_methods"


@pytest.fixture
def example(monkeypatch):
    monkeypatch.syspath_prepend(HOME)
    yield importlib.import_module
    for file in HOME.glob("*.py"):
        sys.modules.pop(file.stem, None)


def run_script(folder, *words):
    """Run the example in a folder, and return the hashes of its three stages."""
    folder.mkdir(exist_ok=True)
    done = forked.script(HOME / "run.py", folder, *words, RAY_AUTH_MODE="disabled")
    assert done.returncode == 0, done.stderr
    return [line.split()[0] for line in done.stdout.splitlines()[-4:-1]]


def results_in(home):
    """Return the runs that the script has made in a directory, by name."""
    folders = (file.parent for file in home.glob("runs/five-methods/*/result.json"))
    return {folder.name.rsplit("-", 2)[0]: fedgen.Result.open(folder) for folder in folders}


def assert_attackers_are_weighted_down(figures, *results):
    for result in results:
        honest, byzantine = (np.mean(figures.rule_weights(result, each)[1]) for each in ("honest", "byzantine"))
        assert byzantine < honest / 3
