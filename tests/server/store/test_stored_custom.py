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


@pytest.mark.ci
@pytest.mark.release(
    unless=[
        "0495259b/custom/indicator_rows",
        "2d959475/custom/pair",
        "33051e5c/custom/regions",
        "424ba8fc/custom/indicator_rows",
        "5be30d8e/custom/three_splits",
        "746f9cfd/custom/softmax",
        "9d0a4eee/custom/indicator_rows",
        "9d0a4eee/custom/one_output",
        "9d0a4eee/custom/pair",
        "9d0a4eee/custom/regions",
        "9d0a4eee/custom/softmax",
        "9d0a4eee/custom/three_splits",
        "ab23f343/custom/pair",
        "d395e009/custom/three_splits",
        "f1afe084/custom/indicator_rows",
        "f1afe084/custom/one_output",
        "f1afe084/custom/pair",
        "f1afe084/custom/regions",
        "f1afe084/custom/softmax",
        "f1afe084/custom/three_splits",
        "f345fdcb/custom/regions",
        "f78842ce/custom/one_output",
    ]
)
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


@pytest.mark.ci
@pytest.mark.release(
    unless=[
        "2d959475/custom/regions",
        "33051e5c/custom/pair",
        "424ba8fc/custom/indicator_rows",
        "5be30d8e/custom/pair",
        "746f9cfd/custom/one_output",
        "9d0a4eee/custom/one_output",
        "ab23f343/custom/three_splits",
        "d395e009/custom/pair",
        "f1afe084/custom/indicator_rows",
        "f1afe084/custom/one_output",
        "f1afe084/custom/pair",
        "f1afe084/custom/regions",
        "f1afe084/custom/softmax",
        "f1afe084/custom/three_splits",
        "f345fdcb/custom/softmax",
    ]
)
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
