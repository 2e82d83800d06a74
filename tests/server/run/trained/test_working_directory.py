"""What users hold keeps its files after a change of the working directory."""

import json
import pickle
from pathlib import Path

import pytest
import torch

from fedgen import Result, check, resume, run, sweep


@pytest.fixture
def enter(tmp_path, monkeypatch):
    def change_to(name):
        (tmp_path / name).mkdir(exist_ok=True)
        monkeypatch.chdir(tmp_path / name)

    return change_to


@pytest.mark.ci
def test_a_result_keeps_its_folder(enter, tiny, tmp_path):
    enter("first")
    first = run(tiny(), "run")
    opened, weights = Result.open("run"), first.model().state_dict()
    assert first.folder == Path("run")
    enter("second")
    run(tiny(experiment={"seed": 4}), "run")
    for result in (first, opened, pickle.loads(pickle.dumps(first))):
        assert result.folder == Path(result) == tmp_path / "first" / "run"
        torch.testing.assert_close(result.model().state_dict(), weights, rtol=0, atol=0)


@pytest.mark.ci
def test_a_study_keeps_its_folder(enter, tiny, tmp_path):
    enter("first")
    study = sweep(tiny(), seeds=1, out="study", runs_at_once=1)
    table = str(study)
    enter("second")
    assert str(study) == str(pickle.loads(pickle.dumps(study))) == table
    assert study.write() == tmp_path / "first" / "study" / "compare.html"
    assert Result.open(study.runs[0].folder).state == "completed"


@pytest.mark.ci
def test_an_experiment_keeps_its_files(enter, tiny):
    experiments = []
    for size in (20, 30):
        enter(f"of {size}")
        Path("split.json").write_text(json.dumps([[*range(size)], [*range(size, 2 * size)]]))
        data = {"clients": 2, "partition": {"name": "file", "path": "split.json"}}
        experiments.append(tiny(data=data, federation={"cohort": 2}))
    expected = run(experiments[1]).sha256
    assert run(pickle.loads(pickle.dumps(experiments[0])).replace(experiment={"name": "a"})).sha256 != expected
    assert run(experiments[1], "again").sha256 == expected


@pytest.mark.release
def test_an_experiment_keeps_its_data_directory(enter, tiny):
    enter("first")
    Path("data").mkdir()
    Path("data/split.json").write_text(json.dumps([[*range(20)], [*range(20, 40)]]))
    data = {"clients": 2, "partition": {"name": "file", "path": "split.json"}}
    experiment = tiny(data=data, federation={"cohort": 2}, runtime={"data_dir": "data"})
    expected = run(experiment, "run").sha256
    enter("second")
    check(experiment)
    assert run(experiment, "run").sha256 == expected
    assert resume("run", experiment=experiment, rounds=3).state == "completed"
    assert sweep(experiment, seeds=1, runs_at_once=1).state == "completed"
