"""Stored runs with custom data sets and models continue as they began, even if a new run would read them differently.

tests/helpers/stored_custom.py wrote the runs, and recorded how their release continued them.
"""

import json
import shutil

import numpy as np
import pytest
from stored_custom import ROUNDS, outcome
from stored_runs import ARCHIVES, STORED

from fedgen import resume
from fedgen.server.cli import main

RUNS = sorted(str(path.parent.relative_to(STORED)) for path in STORED.glob("*/custom/*/resolved.toml"))


@pytest.fixture(params=RUNS)
def stored(request, monkeypatch):
    monkeypatch.syspath_prepend(ARCHIVES)
    return STORED / request.param


@pytest.fixture
def folder(stored, tmp_path):
    return shutil.copytree(stored, tmp_path / stored.name)


def test_a_stored_run_resumes_as_with_its_release(stored, folder):
    """The second resume reads the files that the first one has rewritten. The tolerance allows for other processors."""
    expected = json.loads((stored.parent / "expected.json").read_text())[stored.name]
    resume(folder, rounds=ROUNDS - 1)
    found = outcome(resume(folder, rounds=ROUNDS))
    assert found["weights"].keys() == expected["weights"].keys()
    for name, values in expected["weights"].items():
        assert found["weights"][name] == pytest.approx(values, rel=1e-4, abs=1e-5), name
    for now, then in zip(found["metrics"], expected["metrics"], strict=True):
        assert {name: now.get(name) for name in then} == pytest.approx(then, rel=1e-4, abs=1e-5)


@pytest.mark.extra
def test_every_command_opens_a_stored_run(folder, tmp_path, capsys):
    np.save(tmp_path / "new.npy", np.ones((2, 3), np.float32))
    commands = {
        "report": [],
        "compare": [],
        "export": ["--out", tmp_path / "exported"],
        "predict": [tmp_path / "new.npy", "--out", tmp_path / "predicted.csv"],
        "resume": [],
    }
    if folder.name == "one_output":  # d395e009 could not predict with this model either
        del commands["predict"]
    for command, arguments in commands.items():
        assert main([command, *map(str, [folder, *arguments])]) == 0, (command, capsys.readouterr().err)
    assert main(["runs", str(tmp_path)]) == 0
