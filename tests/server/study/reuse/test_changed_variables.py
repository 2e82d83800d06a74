"""A study reuses a run only if the variables that its custom code reads are unchanged."""

import json
import os
import sys
from functools import partial
from importlib import import_module
from unittest.mock import patch

import pytest
import torch
from silent_parts import experiment

from fedgen import SettingError, sweep
from fedgen.custom.analysis.fingerprint import fingerprint
from fedgen.custom.analysis.variable_hashes import UserModules, is_user_module, variables_read_by
from fedgen.server.study.execution.project import StudyProject

SOURCES = {
    "study_settings": "RATE = 0.1\nLOCAL = 1\nUNREAD = 1\n",
    "study_loop": """
import functools, os, threading
import study_settings

SCALE, TABLE, LOCK = 1.0, {"weights": [1, 2]}, threading.Lock()

class Options:
    decay = 0.5

@functools.cache
def helper():
    return SCALE

def closing_over(value):
    return lambda: value

closed = closing_over(1)

def fit(model, loader, context):
    from study_settings import LOCAL
    model.eval()
    factor = helper() * TABLE["weights"][0] * Options.decay * closed() * LOCAL * fit.boost
    for parameter in model.parameters():
        parameter.data.add_(study_settings.RATE * factor * float(os.environ.get("STUDY_FACTOR", 1)))

fit.boost = 1

def opaque(model, loader, context):
    with LOCK, open(__file__):
        pass
""",
}


@pytest.fixture
def loop(tmp_path, monkeypatch):
    for name, source in SOURCES.items():
        (tmp_path / f"{name}.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    yield import_module("study_loop")
    for name in SOURCES:
        del sys.modules[name]


@pytest.mark.parametrize(
    ("change", "name"),
    [
        ("SCALE = 2.0", "study_loop.SCALE"),
        ("TABLE['weights'][0] = 3", "study_loop.TABLE['weights']"),
        ("Options.decay = 0.6", "study_loop.Options"),
        ("closed = closing_over(2)", "study_loop.closed"),
        ("helper = lambda: 2 * SCALE", "study_loop.helper"),
        ("fit.boost = 2", "study_loop.fit"),
        ("study_settings.RATE = 0.2", "study_settings.RATE"),
        ("study_settings.LOCAL = 2", "study_settings.LOCAL"),
        ("os.environ['STUDY_FACTOR'] = '2'", "os.environ['STUDY_FACTOR']"),
        ("study_settings.UNREAD = 2", None),
    ],
)
def test_a_changed_variable_is_named(loop, monkeypatch, change, name):
    monkeypatch.setenv("STUDY_FACTOR", "1")
    before = variables_read_by({"study_loop.fit": loop.fit}, SOURCES)
    exec(change, vars(loop))
    after = variables_read_by({"study_loop.fit": loop.fit}, SOURCES)
    assert [key for key, value in after.hashes.items() if value != before.hashes[key]] == ([name] if name else [])
    assert after.unknown == []


def test_only_the_modules_that_the_code_names_are_examined(loop):
    roots = {"study_loop.fit": loop.fit}
    listed = [name for name, module in sys.modules.copy().items() if is_user_module(module)]
    expected = variables_read_by(roots, listed)
    assert expected.imports_late
    with patch("fedgen.custom.analysis.variable_hashes.is_user_module", wraps=is_user_module) as examine:
        assert variables_read_by(roots, UserModules()) == expected
    assert not any(call.args[0] is pytest for call in examine.call_args_list)


def test_variables_that_cannot_be_hashed_are_listed(loop):
    unknown = variables_read_by({"opaque": loop.opaque}).unknown
    assert unknown == ["opaque calls open", "study_loop.LOCK holds a lock"]


@pytest.mark.release
def test_a_sweep_refuses_a_change_and_notes_runs_without_hashes(loop, tmp_path):
    def study(**options):
        asked = experiment(training={"fit": loop.fit}, federation={"rounds": 1})
        return sweep(asked, out=tmp_path / "study", seeds=1, runs_at_once=1, **options)

    assert study().state == "completed"
    loop.study_settings.RATE = 0.2
    with pytest.raises(SettingError, match=r"study_settings\.RATE.*accept_code"):
        study()
    [path] = tmp_path.glob("study/runs/*/environment.json")
    environment = json.loads(path.read_text())
    variables, _ = environment.pop("variables"), environment.pop("used_code")
    path.write_text(json.dumps(environment))
    index = tmp_path / "study" / "study.json"  # which had the only copy in earlier versions
    index.write_text(json.dumps(json.loads(index.read_text()) | {"variables": {path.parent.name: variables}}))
    with pytest.raises(SettingError, match=r"study_settings\.RATE"):
        study()
    index.write_text(json.dumps(json.loads(index.read_text()) | {"variables": {}}))
    with pytest.warns(UserWarning, match="cannot be checked"):
        assert study().state == "completed"


def test_reading_the_variables_does_not_change_the_hash_of_a_partial():
    table = {"rounded": partial(round, ndigits=1)}
    before = fingerprint(table)
    variables_read_by({"table": table})
    assert fingerprint(table) == before


@pytest.mark.ci
def test_forks_cost_no_reading_of_variables_or_data_folders(loop, tmp_path):
    (tmp_path / "study_settings/class0").mkdir(parents=True)
    asked = experiment(training={"fit": loop.fit})
    with patch("os.scandir", wraps=os.scandir) as scandir:
        project = StudyProject([asked], ())
    assert "class0" not in str(scandir.call_args_list)
    assert not project.snapshot_for(asked, inherits_variables=True).variables
    assert "study_loop.SCALE" in {each.name for each in project.snapshot_for(asked, inherits_variables=False).variables}


def test_a_gradient_hook_keeps_the_hash_and_is_named_as_unknown():
    net = torch.nn.Linear(2, 2)
    before = variables_read_by({"net": net})
    net.weight.register_hook(torch.zeros_like)
    after = variables_read_by({"net": net})
    assert after.hashes == before.hashes
    assert (before.unknown, after.unknown) == ([], ["net holds a gradient hook"])
