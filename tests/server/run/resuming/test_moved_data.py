"""Runs and studies continue where their unchanged data have another absolute path."""

import json
import random
import shutil

import pytest
from studies import play_here

from fedgen import Experiment, SettingError, resume, run, sweep
from fedgen.server.cli import main
from fedgen.server.compare.reading import read_runs
from fedgen.server.experiment_file import dump

PATH = "data.dataset.path"


@pytest.fixture(autouse=True)
def here(monkeypatch):
    play_here(monkeypatch)
    monkeypatch.setattr("fedgen.server.study.study.Study.write", lambda study: None)


def write_rows(path, seed=0):
    draw = random.Random(seed)
    rows = [(round(draw.gauss(0, 1), 3), round(draw.gauss(0, 1), 3)) for _ in range(40)]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join(["a,b,state", *(f"{a},{b},{'worn' if a > b else 'sound'}" for a, b in rows)]))
    return str(path)


def experiment_at(path, rounds=1, **data):
    return Experiment(
        data={"dataset": {"name": "table", "path": path}, **(data or {"clients": 2, "partition": "iid"})},
        model={"name": "logistic"},
        federation={"rounds": rounds, "evaluate_every": 1},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


def run_ids(study):
    return {path.parent.name: json.loads(path.read_text())["run_id"] for path in study.glob("runs/*/environment.json")}


FORMS = {
    "file": lambda home: str(home / "a.csv"),
    "folder": str,
    "pattern": lambda home: str(home / "*.csv"),
    "list": lambda home: [str(home / "a.csv"), str(home / "b.csv")],
    "names with dots": lambda home: {"st. anne": str(home / "a.csv"), "b": str(home / "b.csv")},
}


@pytest.mark.parametrize("form", FORMS)
def test_a_run_follows_its_data_from_one_scratch_folder_to_the_next_and_back(tmp_path, form):
    def train(scratch, rounds, out="run"):
        write_rows(tmp_path / scratch / "a.csv", 0)
        write_rows(tmp_path / scratch / "b.csv", 1)
        experiment = experiment_at(FORMS[form](tmp_path / scratch), rounds, clients=2)
        result = run(experiment, tmp_path / out, resume=True, progress=False)
        shutil.rmtree(tmp_path / scratch)
        return result.sha256

    train("job-1", 1)
    assert train("job-2", 2) == train("job-3", 2)
    assert train("job-1", 3) == train("job-4", 3, out="whole")


def test_other_samples_at_another_path_are_refused_and_change_nothing(tmp_path):
    run(experiment_at(write_rows(tmp_path / "a.csv")), tmp_path / "run", progress=False)
    before = (tmp_path / "run" / "resolved.toml").read_text()
    with pytest.raises(SettingError, match="hash differs"):
        resume(tmp_path / "run", rounds=2, overrides={PATH: write_rows(tmp_path / "b.csv", seed=1)})
    assert (tmp_path / "run" / "resolved.toml").read_text() == before


def test_a_moved_project_resumes_without_being_told_where_its_data_are(tmp_path):
    run(experiment_at(write_rows(tmp_path / "old" / "a.csv")), tmp_path / "old" / "run", progress=False)
    (tmp_path / "old").rename(tmp_path / "new")
    assert resume(tmp_path / "new" / "run", rounds=2, progress=False).rounds == 2


def test_a_kill_between_the_two_files_of_a_move_leaves_a_run_that_resumes(tmp_path):
    folder = run(experiment_at(write_rows(tmp_path / "1" / "a.csv")), tmp_path / "run", progress=False).folder
    for job in "23":
        before = (folder / "resolved.toml").read_text()
        resume(folder, overrides={PATH: write_rows(tmp_path / job / "a.csv")}, progress=False)
        (folder / "resolved.toml").write_text(before)
    assert resume(folder, rounds=2, progress=False).rounds == 2


def test_a_resubmitted_file_may_name_another_path(tmp_path):
    file, folder = tmp_path / "job.toml", tmp_path / "run"
    file.write_text(dump(experiment_at(write_rows(tmp_path / "1" / "a.csv"))))
    run(file, folder, progress=False)
    (tmp_path / "1").rename(tmp_path / "2")
    file.write_text(dump(experiment_at(str(tmp_path / "2" / "a.csv"))))
    assert main(["resume", str(folder), "--experiment", str(file), "--rounds", "2"]) == 0


def test_a_study_keeps_continues_and_adds_runs_in_one_row_after_a_move(tmp_path):
    options = {"out": tmp_path / "study", "progress": False, "rerun_changed": True}
    sweep(experiment_at(write_rows(tmp_path / "1" / "a.csv")), seeds=1, **options)
    first = run_ids(tmp_path / "study")
    (tmp_path / "1").rename(tmp_path / "2")
    sweep(experiment_at(str(tmp_path / "2" / "a.csv")), seeds=2, **options)
    (tmp_path / "2").rename(tmp_path / "3")
    study = sweep(experiment_at(str(tmp_path / "3" / "a.csv"), rounds=2), seeds=3, **options)
    assert first.items() < run_ids(tmp_path / "study").items()
    assert [(each.state, each.rounds_run) for each in study.runs] == [("completed", 2)] * 3
    assert not any(PATH in each.settings for each in study.runs)
    assert not (tmp_path / "study" / "superseded").exists()


def test_a_study_refuses_other_samples_at_another_path(tmp_path):
    sweep(experiment_at(write_rows(tmp_path / "1" / "a.csv")), seeds=1, out=tmp_path / "study", progress=False)
    with pytest.raises(SettingError, match=PATH):
        sweep(experiment_at(write_rows(tmp_path / "2" / "a.csv", 1)), seeds=1, out=tmp_path / "study", progress=False)


def test_rows_with_equal_samples_stay_apart_by_their_paths(tmp_path):
    def study_of(job, *rows):
        paths = [write_rows(tmp_path / job / row / "a.csv") for row in rows]
        study = sweep(experiment_at(paths[0]), grid={PATH: paths}, seeds=1, out=tmp_path / "study", progress=False)
        shutil.rmtree(tmp_path / job)
        return {each.settings[PATH].split("/")[-2]: each.folder.name for each in study.asked}

    first = study_of("1", "north", "south")
    assert study_of("2", "south", "north") == first
    third = study_of("3", "west", "south")
    assert third["south"] == first["south"]
    assert third["west"] != first["north"]
    assert study_of("4", "north", "south", "west") == first | third
    assert len(run_ids(tmp_path / "study")) == 3


@pytest.mark.parametrize("jobs", [("1", "1"), ("1", "2")], ids=["one first path", "a path for each part"])
def test_the_parts_of_a_job_array_keep_their_runs_in_other_scratch_folders(tmp_path, jobs):
    def submit(part, job, seeds):
        file = tmp_path / "job.toml"
        file.write_text(dump(experiment_at(write_rows(tmp_path / job / "a.csv"))) + f"[sweep]\nseeds = {seeds}\n")
        folder = tmp_path / "study" / f"part-{part}"
        assert main(["sweep", str(file), "--part", f"{part}/2", "--out", str(folder)]) == 0
        shutil.rmtree(tmp_path / job)
        return run_ids(folder)

    first = [submit(1, jobs[0], seeds=3), submit(2, jobs[1], seeds=3)]
    second = [submit(2, "3", seeds=5), submit(1, "4", seeds=5)]
    assert first[0].items() <= second[1].items()
    assert first[1].items() <= second[0].items()
    runs = read_runs([tmp_path / "study"])
    assert sorted(each.config["experiment"]["seed"] for each in runs) == [*range(5)]
    assert {each.config["data"]["dataset"]["path"] for each in runs} == {str(tmp_path / job / "a.csv") for job in jobs}
