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
