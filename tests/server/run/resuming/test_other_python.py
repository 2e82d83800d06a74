"""Runs and studies with Python objects, whose hashes cover bytecode, continue under another version of Python."""

from unittest.mock import patch

import pytest
from torch.nn.functional import cross_entropy

import fedgen


def earlier_loss():
    return lambda outputs, y: cross_entropy(outputs, y, reduction="none")


def equal_loss():
    """The same function with other bytecode."""
    return lambda outputs, y: cross_entropy(outputs, target=y, reduction="none")


def under_earlier_python():
    return patch("platform.python_version", lambda: "3.11.7")


def test_a_run_continues_once_its_objects_are_accepted(tiny, run_in):
    with under_earlier_python():
        folder = run_in(tiny(model={"loss": earlier_loss()})).folder
    experiment = tiny(model={"loss": equal_loss()})
    with pytest.raises(fedgen.SettingError, match=r"model\.loss.*Python 3\.11.*accept_code=True"):
        fedgen.resume(folder, experiment=experiment, rounds=3)
    fedgen.resume(folder, experiment=experiment, rounds=3, accept_code=True)
    whole = run_in(experiment.replace(federation={"rounds": 4}), "whole")
    assert fedgen.resume(folder, experiment=experiment, rounds=4).sha256 == whole.sha256


def test_other_bytecode_of_the_same_python_is_refused(tiny, run_in):
    folder = run_in(tiny(model={"loss": earlier_loss()})).folder
    with pytest.raises(fedgen.SettingError, match="start a new run"):
        fedgen.resume(folder, experiment=tiny(model={"loss": equal_loss()}), rounds=3, accept_code=True)


@pytest.mark.extra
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


@pytest.mark.extra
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


@pytest.mark.extra
def test_swept_objects_that_cannot_be_told_apart_get_no_stored_run(tiny, tmp_path):
    def named_alike(*losses):
        for loss in losses:
            loss.__name__ = loss.__qualname__ = "loss"
        return {"grid": {"model.loss": [*losses]}, "seeds": 1, "out": tmp_path, "runs_at_once": 1}

    with under_earlier_python():
        fedgen.sweep(tiny(), **named_alike(earlier_loss(), lambda outputs, y: -outputs.log_softmax(1)[:, 0]))
    assert len(fedgen.sweep(tiny(), **named_alike(equal_loss()), accept_code=True).runs) == 3
