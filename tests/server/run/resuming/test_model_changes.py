"""Other weights that a model's function loads make a run stale, and `accept_code` refuses other shapes."""

import json
import sys
from types import ModuleType

import pytest
import torch
from safetensors.torch import save_file
from studies import SMALL, play_here
from torch import nn

from fedgen import Experiment, SettingError, resume, run, sweep

SCRIPT = """
import os, torch
from safetensors.torch import load_file

def network():
    os.path.exists("results.csv")
    module = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 4), torch.nn.Linear(4, 10))
    module[1].requires_grad_(False).load_state_dict(load_file("body.weights"))
    {more}
    return module
"""

pytestmark = pytest.mark.filterwarnings("ignore:.*cannot be checked")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    play_here(monkeypatch)
    monkeypatch.setattr("fedgen.server.study.study.Study.write", lambda study: None)
    monkeypatch.chdir(tmp_path)


def experiment_of(model):
    return Experiment(**SMALL | {"model": {"name": model}}, runtime={"backend": "serial"}, tracking={"report": False})


@pytest.fixture
def start(tmp_path, monkeypatch):
    """start(scale, results) writes the two named files, and returns the experiment of a script that names them."""

    def start(scale, results="a", more=""):
        save_file({"weight": scale * torch.eye(4, 64), "bias": torch.zeros(4)}, tmp_path / "body.weights")
        (tmp_path / "results.csv").write_text(results)
        script = ModuleType("__main__")
        script.__file__ = str(tmp_path / "main.py")
        (tmp_path / "main.py").write_text(SCRIPT.format(more=more))
        monkeypatch.setitem(sys.modules, "__main__", script)
        exec(compile(SCRIPT.format(more=more), script.__file__, "exec"), vars(script))
        return experiment_of(script.network)

    return start


def study(experiment, **options):
    return sweep(experiment, out="study", seeds=2, progress=False, **options)


def count_superseded(tmp_path):
    return len([*tmp_path.glob("study/superseded/*/*/result.json")])


@pytest.mark.release
def test_a_study_repeats_its_runs_for_other_frozen_weights_but_not_for_another_file(start, tmp_path):
    study(start(1))
    kept = study(start(1, results="b"), rerun_changed=True)
    assert count_superseded(tmp_path) == 0
    assert "results.csv" in kept.index.warnings[-1]
    with pytest.raises(SettingError, match=r"body\.weights"):
        study(start(2))
    study(start(2), rerun_changed=True)
    assert count_superseded(tmp_path) == 2


@pytest.mark.release
def test_accepted_weights_stay_accepted_until_they_change_again(start, tmp_path):
    study(start(1))
    study(start(2), accept_code=True)
    study(start(2))
    study(start(2, results="b"))
    with pytest.raises(SettingError, match=r"body\.weights"):
        study(start(3))


@pytest.mark.ci
def test_after_an_accepted_edit_of_the_function_another_file_repeats_nothing(start, tmp_path):
    edit = "module[2].bias.data.zero_()"
    start(1)
    study(experiment_of("__main__:network"))
    start(1, more=edit)
    study(experiment_of("__main__:network"), accept_code=True)
    start(1, results="b", more=edit)
    study(experiment_of("__main__:network"), rerun_changed=True)
    assert count_superseded(tmp_path) == 0


@pytest.mark.ci
def test_a_function_whose_calls_disagree_keeps_its_runs_with_a_warning(start, tmp_path):
    unseeded = "module[2].bias.data += int.from_bytes(os.urandom(3)) / 2**24"
    study(start(1, more=unseeded))
    kept = study(start(2, more=unseeded), rerun_changed=True)
    assert count_superseded(tmp_path) == 0
    assert "body.weights" in kept.index.warnings[-1]


@pytest.mark.ci
def test_a_run_resumes_with_other_weights_only_if_they_are_accepted(start):
    run(start(1), "run", progress=False)
    with pytest.raises(SettingError, match=r"body\.weights"):
        resume("run", experiment=start(2), rounds=2, progress=False)
    resume("run", experiment=start(2), rounds=2, accept_code=True, progress=False)
    assert resume("run", experiment=start(2, results="b"), rounds=3, progress=False).rounds == 3


def network(first, second):
    torch.manual_seed(0)
    layers = [
        nn.Linear(64, 4),
        nn.Linear(4, first, False),
        nn.Linear(first, second, False),
        nn.Linear(second, 4, False),
    ]
    module = nn.Sequential(nn.Flatten(), *layers, nn.Linear(4, 10))
    module.width = first
    return module


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("widths", [(2, 5), (3, 2)], ids=["more weights", "as many"])
@pytest.mark.parametrize("has_record", [True, False], ids=["new run", "stored run"])
def test_accept_code_refuses_other_shapes(tmp_path, widths, has_record):
    run(experiment_of(network(2, 3)), "run", progress=False)
    if not has_record:
        environment = json.loads((tmp_path / "run" / "environment.json").read_text())
        del environment["trained_shapes"]
        (tmp_path / "run" / "environment.json").write_text(json.dumps(environment))
    with pytest.raises(SettingError, match="other shapes"):
        resume("run", experiment=experiment_of(network(*widths)), rounds=2, accept_code=True, progress=False)
    assert resume("run", experiment=experiment_of(network(2, 3)), rounds=2, accept_code=True).rounds == 2


@pytest.mark.release
def test_a_study_does_not_accept_other_shapes(tmp_path):
    study(experiment_of(network(2, 3)))
    wider = experiment_of(network(2, 5))
    with pytest.raises(SettingError, match="other shapes"):
        study(wider, accept_code=True)
    study(wider, rerun_changed=True)
    assert count_superseded(tmp_path) == 2
