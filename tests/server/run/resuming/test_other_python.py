"""Runs and studies with Python objects, whose hashes cover bytecode, continue under another version of Python."""

from contextlib import contextmanager
from unittest.mock import patch

import pytest
from torch import nn
from torch.nn.functional import cross_entropy

import fedgen
from fedgen.server.run.resuming import object_values


def earlier_loss():
    return lambda outputs, y: cross_entropy(outputs, y, reduction="none")


def equal_loss():
    """The same function with other bytecode."""
    return lambda outputs, y: cross_entropy(outputs, target=y, reduction="none")


@contextmanager
def under_earlier_python():
    with patch("platform.python_version", lambda: "3.11.7"), patch.object(object_values, "PYTHON_VERSION", "3.11"):
        yield


@pytest.mark.ci
def test_a_run_continues_once_its_objects_are_accepted(tiny, run_in):
    with under_earlier_python():
        folder = run_in(tiny(model={"loss": earlier_loss()})).folder
    experiment = tiny(model={"loss": equal_loss()})
    with pytest.raises(fedgen.SettingError, match=r"model\.loss.*Python 3\.11.*accept_code=True"):
        fedgen.resume(folder, experiment=experiment, rounds=3)
    fedgen.resume(folder, experiment=experiment, rounds=3, accept_code=True)
    whole = run_in(experiment.replace(federation={"rounds": 4}), "whole")
    assert fedgen.resume(folder, experiment=experiment, rounds=4).sha256 == whole.sha256


@pytest.mark.ci
def test_other_bytecode_of_the_same_python_is_refused(tiny, run_in):
    folder = run_in(tiny(model={"loss": earlier_loss()})).folder
    with pytest.raises(fedgen.SettingError, match="start a new run"):
        fedgen.resume(folder, experiment=tiny(model={"loss": equal_loss()}), rounds=3, accept_code=True)


@pytest.mark.ci
def test_a_study_keeps_its_runs_once_its_objects_are_accepted(tiny, tmp_path):
    with under_earlier_python():
        (stored,) = fedgen.sweep(tiny(model={"loss": earlier_loss()}), seeds=1, out=tmp_path, runs_at_once=1).runs
    experiment = tiny(model={"loss": equal_loss()})
    with pytest.raises(fedgen.SettingError, match=r"model\.loss.*Python 3\.11.*accept_code=True"):
        fedgen.sweep(experiment, seeds=2, out=tmp_path, runs_at_once=1)
    study = fedgen.sweep(experiment, seeds=2, out=tmp_path, runs_at_once=1, accept_code=True)
    assert (study.runs[0].folder, len(study.runs), len(study.table().rows)) == (stored.folder, 2, 1)


def earlier_multiple(factor):
    return lambda outputs, y: factor * cross_entropy(outputs, y, reduction="none")


def equal_multiple(factor):
    return lambda outputs, y: factor * cross_entropy(outputs, target=y, reduction="none")


@pytest.mark.release
def test_swept_objects_are_recognised_by_their_names_and_values(tiny, tmp_path):
    def hashes(make_loss, *factors, **options):
        grid = {"model.loss": [*map(make_loss, factors)]}
        study = fedgen.sweep(tiny(), grid=grid, seeds=1, out=tmp_path, runs_at_once=1, **options)
        return {run.folder: fedgen.Result.open(run.folder).sha256 for run in study.runs}

    with under_earlier_python():
        stored = hashes(earlier_multiple, 1.0, 2.0)
    with pytest.raises(fedgen.SettingError, match=r"model\.loss.*Python 3\.11.*accept_code=True"):
        hashes(equal_multiple, 1.0, 2.0)
    extended = hashes(equal_multiple, 3.0, 2.0, 1.0, accept_code=True)
    assert stored.items() < extended.items()
    assert len(set(extended.values())) == len(extended) == 3
    assert hashes(equal_multiple, 3.0, 2.0, 1.0) == extended


def other_loss():
    return lambda outputs, y: cross_entropy(outputs, y, reduction="none") ** 2


@pytest.fixture
def folders_of(tiny, tmp_path):
    """folders_of(key, *values, **options) sweeps one setting, and returns the names of all runs of the study."""

    def sweep(key, *values, model=None, **options):
        experiment = tiny(model=model or {})
        study = fedgen.sweep(experiment, grid={key: [*values]}, seeds=1, out=tmp_path, runs_at_once=1, **options)
        return {run.folder.name for run in study.runs}

    return sweep


@pytest.mark.release
@pytest.mark.parametrize("is_dropped", [False, True])
def test_swept_functions_that_cannot_be_told_apart_get_no_stored_run(folders_of, is_dropped):
    with under_earlier_python():
        folders_of("model.loss", earlier_loss(), "cross_entropy")
        stored = folders_of("model.loss", *([] if is_dropped else [earlier_loss()]), other_loss(), "cross_entropy")
    assert len(folders_of("model.loss", equal_loss(), "cross_entropy", accept_code=True) - stored) == 1


@pytest.mark.release
def test_a_swept_function_is_accepted_only_once(folders_of):
    with under_earlier_python():
        stored = folders_of("model.loss", earlier_loss(), "cross_entropy")
    assert folders_of("model.loss", equal_loss(), "cross_entropy", accept_code=True) == stored
    assert len(folders_of("model.loss", other_loss(), "cross_entropy") - stored) == 1


@pytest.mark.release
def test_a_function_of_another_setting_is_not_taken_for_a_swept_one(folders_of):
    earlier, equal = (
        {"name": lambda: nn.Sequential(nn.Flatten(), nn.Linear(64, 10))},
        {"name": lambda: nn.Sequential(nn.Flatten(), nn.Linear(64, out_features=10))},
    )
    with under_earlier_python():
        stored = folders_of("model.loss", earlier_loss(), "cross_entropy", model=earlier)
    assert folders_of("model.loss", equal_loss(), "cross_entropy", model=equal, accept_code=True) == stored


@pytest.mark.release
def test_another_module_of_the_same_class_gets_a_run_of_its_own(folders_of):
    with under_earlier_python():
        stored = folders_of("model.name", nn.Sequential(nn.Flatten(), nn.ReLU(), nn.Linear(64, 10)), "logistic")
    other = nn.Sequential(nn.Flatten(), nn.Tanh(), nn.Linear(64, 10))
    assert len(folders_of("model.name", other, "logistic") - stored) == 1
