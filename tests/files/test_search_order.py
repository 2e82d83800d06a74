"""The user's own files come before those of the data directory, except for runs that began with the earlier order."""

import json

import pytest
from messages import missing

import fedgen
from fedgen.files.folders import expand_pattern, find_namesakes, locate
from fedgen.settings.experiment import data_folder_of, with_data_dir_first


def write(path, prefix):
    path.parent.mkdir(exist_ok=True)
    rows = [f"{row % 2 + row / 100},{prefix}_{row % 2}" for row in range(40)]
    path.write_text("\n".join(["weight,outcome", *rows]))
    return path


@pytest.fixture
def cache(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return write(tmp_path / "cache" / "visits.csv", "shared").parent


def experiment_on(cache):
    return fedgen.Experiment(
        data={"dataset": {"name": "table", "path": "visits.csv"}, "clients": 2, "partition": "iid"},
        federation={"rounds": 1},
        runtime={"backend": "serial", "data_dir": str(cache)},
        tracking={"report": False},
    )


def as_stored_by_an_earlier_version(folder):
    environment = json.loads((folder / "environment.json").read_text())
    del environment["data_dir_first"]
    (folder / "environment.json").write_text(json.dumps(environment))


def test_the_data_directory_is_searched_last_and_never_for_a_dot(cache, tmp_path):
    assert locate(cache, "visits.csv", "path") == cache / "visits.csv"
    assert not find_namesakes(cache, "visits.csv")
    with pytest.raises(fedgen.SettingError, match=r'leave out "\./"'):
        locate(cache, "./visits.csv", "path")
    with pytest.raises(fedgen.SettingError, match="matches no file"):
        expand_pattern(cache, "./*.csv", "path")
    write(tmp_path / "own.csv", "own")
    assert expand_pattern(cache, "*.csv", "path") == ["own.csv"]
    assert find_namesakes(cache, "*.csv") == [tmp_path / "*.csv", cache / "*.csv"]


def test_a_built_in_file_and_an_earlier_run_prefer_the_data_directory(cache, tmp_path):
    for folder in (cache, tmp_path):
        write(folder / "banking77" / "train.csv", "any")
    assert locate(cache, "banking77/train.csv", "train") == cache / "banking77" / "train.csv"
    write(tmp_path / "visits.csv", "own")
    earlier = with_data_dir_first(experiment_on(cache)).replace(federation={"rounds": 2})
    assert locate(data_folder_of(earlier), "./visits.csv", "path") == cache / "visits.csv"


def test_a_run_reads_the_users_file_names_both_and_resumes(cache, tmp_path):
    own = write(tmp_path / "visits.csv", "own")
    result = fedgen.run(experiment_on(cache), tmp_path / "run", progress=False)
    assert result.classes[0] == "own_0"
    assert not missing((result.folder / "events.jsonl").read_text(), str(own), str(cache / "visits.csv"))
    assert fedgen.resume(result.folder, rounds=2, progress=False).rounds == 2


@pytest.mark.ci
def test_a_stored_run_keeps_its_file(cache, tmp_path):
    folder = fedgen.run(experiment_on(cache), tmp_path / "run", progress=False).folder
    as_stored_by_an_earlier_version(folder)
    write(tmp_path / "visits.csv", "own")
    assert fedgen.resume(folder, rounds=2, progress=False).classes[0] == "shared_0"
    longer = experiment_on(cache).replace(federation={"rounds": 3})
    assert fedgen.run(longer, folder, resume=True, progress=False).rounds == 3


@pytest.mark.ci
@pytest.mark.parametrize("runs_at_once", [1, 2])
def test_a_stored_study_keeps_its_file_for_further_runs(runs_at_once, cache, tmp_path):
    options = {"out": tmp_path / "study", "runs_at_once": runs_at_once, "progress": False}
    (first,) = fedgen.sweep(experiment_on(cache), **options).runs
    as_stored_by_an_earlier_version(first.folder)
    write(tmp_path / "visits.csv", "own")
    runs = fedgen.sweep(experiment_on(cache), seeds=3, **options).runs
    assert [fedgen.Result.open(run.folder).classes[0] for run in runs] == ["shared_0"] * 3
