"""`resume`, studies and `Result.model` notice changed variables and samples, and a project folder may move."""

import shutil
import sys
import warnings

import pytest
from studies import play_here

from fedgen import SettingError, registry, resume, run, sweep
from fedgen.custom.analysis.fingerprint import fingerprint
from fedgen.server.run.resuming import code_changes

SOURCE = """
from argparse import Namespace
from pathlib import Path

import torch
from torch.utils.data import TensorDataset

HERE, OPTIONS, ROUNDS, FLIPPED = Path(__file__).parent, Namespace(step=0.1, slope=1.0), [], []

class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(64, 10)

    def forward(self, x):
        return OPTIONS.slope * super().forward(x.flatten(1))

def fit(model, loader, context):
    assert HERE.is_dir()
    model.bias.data += OPTIONS.step

CONFIG = {"step": 0.1, "rounds": 2}

def fit_by_key(model, loader, context):
    model.bias.data += CONFIG["step"]

def fit_by_any_field(model, loader, context):
    model.bias.data += OPTIONS.step + len(vars(OPTIONS))

def logging_fit(model, loader, context):
    ROUNDS.append(context.round)

def data():
    x, y = torch.linspace(0, 1, 6400).view(100, 64), torch.zeros(100, dtype=torch.int64)
    y[FLIPPED] = 1
    return {"train": TensorDataset(x[:80], y[:80]), "test": TensorDataset(x[80:], y[80:])}

def compute_loss(model, batch):
    return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])
"""

NAME = "changing_project"
OWN_SAMPLES = {"data": {"dataset": f"{NAME}:data"}, "training": {"compute_loss": f"{NAME}:compute_loss"}}


@pytest.fixture
def start(tiny, tmp_path, monkeypatch):
    """start(function, **tables) runs an experiment of the project, or a study of it, into project/runs/one."""
    project = tmp_path / "project"
    project.mkdir()
    (project / f"{NAME}.py").write_text(SOURCE)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(registry, "_SEARCHED", [])
    play_here(monkeypatch)
    registry.search_in([str(project)])

    def start(function=run, **tables):
        asked = tiny(model={"name": f"{NAME}:Net"}, **({"training": {"fit": f"{NAME}:fit"}} | tables))
        options = {"search_path": [str(project)]} if function is run else {}
        return function(asked, out=project / "runs/one", **options)

    yield start
    sys.modules.pop(NAME, None)


def notes_of(folder):
    return (folder / "events.jsonl").read_text()


@pytest.mark.ci
def test_resume_refuses_a_changed_variable_until_it_is_accepted(start):
    folder = start().folder
    sys.modules[NAME].OPTIONS.step = 0.2
    with pytest.raises(SettingError, match=rf"{NAME}\.OPTIONS.*changed.*--accept-code"):
        resume(folder, rounds=3)
    assert resume(folder, rounds=3, accept_code=True).rounds == 3
    assert resume(folder, rounds=4).rounds == 4


@pytest.mark.ci
def test_options_that_no_component_reads_prevent_no_resume(start):
    folder = start(training={"fit": f"{NAME}:fit_by_key"}).folder
    sys.modules[NAME].OPTIONS.resume, sys.modules[NAME].CONFIG["rounds"] = True, 3
    assert resume(folder, rounds=3).rounds == 3
    sys.modules[NAME].CONFIG["step"] = 0.2
    with pytest.raises(SettingError, match=r"CONFIG\['step'\].*changed"):
        resume(folder, rounds=4)


@pytest.mark.ci
def test_options_that_are_passed_on_count_as_a_whole(start):
    folder = start(training={"fit": f"{NAME}:fit_by_any_field"}).folder
    assert resume(folder, rounds=3).rounds == 3
    sys.modules[NAME].OPTIONS.resume = True
    with pytest.raises(SettingError, match=r"OPTIONS: .*changed"):
        resume(folder, rounds=4)


@pytest.mark.ci
def test_a_study_that_recorded_whole_options_is_reused(start, monkeypatch):
    with monkeypatch.context() as earlier_version:
        earlier_version.setattr("fedgen.custom.analysis.variable_hashes.fields_read", lambda *_: {})
        assert f"{NAME}.OPTIONS" in start(sweep).runs[0].code.variables
    start(sweep)
    sys.modules[NAME].OPTIONS.step = 0.2
    with pytest.raises(SettingError, match=r"OPTIONS: .*changed"):
        start(sweep)


@pytest.mark.ci
def test_a_variable_that_the_run_changes_prevents_no_resume(start):
    folder = start(training={"fit": f"{NAME}:logging_fit"}).folder
    assert resume(folder, rounds=3).rounds == 3
    assert f"the run changes {NAME}.ROUNDS" in notes_of(folder)


@pytest.mark.ci
def test_a_result_warns_if_its_model_reads_another_value(start):
    result = start()
    with warnings.catch_warnings(action="error"):
        result.model()
    sys.modules[NAME].OPTIONS.slope = 2.0
    with pytest.warns(UserWarning, match=rf"{NAME}\.OPTIONS.*changed"):
        result.model()


@pytest.mark.ci
@pytest.mark.parametrize("function", [run, sweep])
def test_a_change_of_any_cheap_sample_is_refused(function, start):
    folder = start(function, **OWN_SAMPLES).folder
    sys.modules[NAME].FLIPPED.append(3)
    with pytest.raises(SettingError, match=r"data\.dataset .* has changed"):
        resume(folder, rounds=3) if function is run else start(sweep, **OWN_SAMPLES)


@pytest.mark.ci
def test_a_comparison_of_few_samples_is_noted(start, monkeypatch):
    monkeypatch.setattr(code_changes, "CHEAP_S", 0)
    monkeypatch.setattr(code_changes, "TRIAL_S", -1)
    folder = start(**OWN_SAMPLES).folder
    resume(folder, rounds=3)
    assert "only a sample of them was compared" in notes_of(folder)


@pytest.mark.release
@pytest.mark.parametrize("move", [shutil.move, shutil.copytree])
def test_a_moved_project_resumes_with_its_own_code(move, start, tmp_path):
    start()
    move(tmp_path / "project", tmp_path / "elsewhere")
    del sys.modules[NAME]  # as in a new process
    sys.path.remove(str(tmp_path / "project"))
    assert resume(tmp_path / "elsewhere/runs/one", rounds=3).rounds == 3
    assert tmp_path / "elsewhere" == sys.modules[NAME].HERE
    assert resume(tmp_path / "elsewhere/runs/one", rounds=4).rounds == 4


def test_the_line_of_an_annotated_class_is_no_part_of_its_hash():
    def hash_at(line):  # as Python 3.14 makes the class
        members = {"__module__": "__main__", "__firstlineno__": line, "__annotate_func__": lambda format: {"at": line}}
        return fingerprint(type("Settings", (), members))[0]

    assert hash_at(4) == hash_at(6)
