"""Runs and studies continue where their unchanged data have another absolute path."""

import json
import random
import shutil
import tempfile
from functools import partial
from pathlib import Path
from warnings import catch_warnings

import pytest
import torch
from studies import play_here
from torch.utils.data import TensorDataset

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


@pytest.mark.ci
@pytest.mark.release(unless=["pattern", "list"])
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


@pytest.mark.ci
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


@pytest.mark.ci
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


@pytest.mark.release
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


SCHEMA = """label = "state"
[columns]
a = {{ type = "number", range = [-9, {high}] }}
b = {{ type = "number", range = [-9, 9] }}
state = {{ type = "category", categories = ["sound", "worn"] }}
"""


def with_schema(home, name, high, comment=""):
    (home / name).write_text(comment + SCHEMA.format(high=high))
    dataset = {"name": "table", "path": write_rows(home / "a.csv"), "schema": str(home / name)}
    return experiment_at("unused.csv").replace(data={"dataset": dataset, "standardise": False})


def call(how, experiment, out):
    """Call a run or a study again, and return the warnings."""
    if how == "study":
        with catch_warnings(record=True, action="always") as caught:
            sweep(experiment, seeds=1, out=out, progress=False)
        return [str(each.message) for each in caught]
    rounds = 1 + (how == "longer run" and out.exists())
    return [*run(experiment.replace(federation={"rounds": rounds}), out, resume=True, progress=False).warnings]


def forget_data_files(folder):
    """Give the runs in a folder the records of version 0.9."""
    for path in folder.rglob("environment.json"):
        path.write_text(json.dumps({k: v for k, v in json.loads(path.read_text()).items() if k != "data_files"}))


CALLS = ["finished run", "longer run", "study"]


@pytest.mark.ci
@pytest.mark.parametrize("how", CALLS)
def test_a_schema_may_move_and_get_comments_but_not_change(tmp_path, how):
    call(how, with_schema(tmp_path, "first.toml", 9), tmp_path / "out")
    for name in ("other.toml", "first.toml"):
        with pytest.raises(SettingError, match="schema"):
            call(how, with_schema(tmp_path, name, 90), tmp_path / "out")
    call(how, with_schema(tmp_path, "moved.toml", 9, "# checked\n"), tmp_path / "out")


@pytest.mark.parametrize("how", CALLS)
def test_a_run_without_the_hash_of_its_schema_moves_with_a_warning(tmp_path, how, caplog):
    call(how, with_schema(tmp_path, "first.toml", 9), tmp_path / "out")
    forget_data_files(tmp_path / "out")
    warnings = call(how, with_schema(tmp_path, "moved.toml", 9), tmp_path / "out")
    assert "no hash of data.dataset.schema" in "".join([caplog.text, *warnings])


@pytest.mark.ci
def test_a_study_names_other_files_that_it_has_not_compared(tmp_path):
    for home, label in (("heart", "state"), ("lungs", "health")):
        paths = [write_rows(tmp_path / home / name, home + name) for name in ("a.csv", "b.csv")]
        for path in map(Path, paths):
            path.write_text(path.read_text().replace("state", label))
        experiment = experiment_at(paths[0]).replace(
            data={"dataset": {"name": "table", "path": paths[0], "label": label}}
        )
        options = {"out": tmp_path / "study", "rerun_changed": True, "progress": False}
        study = sweep(experiment, grid={PATH: paths}, seeds=1, **options)
    assert [each.settings[PATH] for each in study.asked] == paths


def read(path):
    return TensorDataset(*torch.load(Path(path, "samples.pt") if Path(path).is_dir() else path))


def network():
    return torch.nn.Linear(4, 2)


def loss(model, batch):
    return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])


@pytest.fixture(params=["file", "folder"])
def slow_at(request, tmp_path, monkeypatch):
    """Return a function that writes samples, of which a run compares only a few, and returns their experiment."""
    monkeypatch.setattr("fedgen.server.run.resuming.code_changes._hash_all", lambda *arguments: "")

    def experiment(home, flips=False):
        x = torch.randn(200, 4, generator=torch.Generator().manual_seed(0))
        y = (x.sum(1) > 0).long()
        y[3] ^= flips
        file = tmp_path / home / "samples.pt"
        file.parent.mkdir(exist_ok=True)
        torch.save((x, y), file)
        dataset = {"name": read, "path": str(file if request.param == "file" else file.parent)}
        return Experiment(
            data={"dataset": dataset, "clients": 2, "partition": "iid", "validation": 0.0},
            model={"name": network},
            training={"compute_loss": loss, "steps": 1},
            federation={"rounds": 1},
            runtime={"backend": "serial"},
            tracking={"report": False},
        )

    return experiment


@pytest.mark.ci
@pytest.mark.release(unless=["folder-moved-finished run"])
@pytest.mark.parametrize("how", CALLS)
@pytest.mark.parametrize("keeps_first", [False, True], ids=["moved", "copied"])
def test_slow_samples_have_moved_only_if_their_files_are_equal(tmp_path, slow_at, how, keeps_first, caplog):
    call(how, slow_at("first"), tmp_path / "out")
    first = run_ids(tmp_path / "out")
    if not keeps_first:
        shutil.rmtree(tmp_path / "first")
    with pytest.raises(SettingError, match="noisy"):
        call(how, slow_at("noisy", flips=True), tmp_path / "out")
    warnings = call(how, slow_at("second"), tmp_path / "out")
    assert "named by your code" not in "".join([caplog.text, *warnings])
    assert run_ids(tmp_path / "out") == first


@pytest.mark.release
@pytest.mark.parametrize("how", CALLS)
def test_slow_samples_that_are_edited_in_place_make_a_run_stale_also_after_a_move(tmp_path, slow_at, how):
    for home in ("first", "second"):
        call(how, slow_at(home), tmp_path / "out")
        with pytest.raises(SettingError, match=home):
            call(how, slow_at(home, flips=True), tmp_path / "out")


@pytest.mark.ci
@pytest.mark.parametrize("slow_at", ["folder"], indirect=True)
def test_notes_and_new_files_beside_slow_samples_keep_the_run(tmp_path, slow_at):
    experiment = slow_at("first")
    (tmp_path / "first" / "README.md").write_text("collected in March")
    call("finished run", experiment, tmp_path / "out")
    first = run_ids(tmp_path / "out")
    (tmp_path / "first" / "README.md").write_text("collected in April")
    call("finished run", experiment, tmp_path / "out")
    (tmp_path / "first" / "preview.png").write_bytes(b"picture")
    call("finished run", experiment, tmp_path / "out")
    assert run_ids(tmp_path / "out") == first


@pytest.mark.ci
def test_slow_samples_in_too_many_files_cannot_move(tmp_path, slow_at, monkeypatch):
    monkeypatch.setattr("fedgen.server.run.resuming.data_files.MOST_FILES", 0)
    call("finished run", slow_at("first"), tmp_path / "out")
    call("finished run", slow_at("first"), tmp_path / "out")
    with pytest.raises(SettingError, match=r"too much to compare.*first"):
        call("finished run", slow_at("second"), tmp_path / "out")


@pytest.mark.ci
@pytest.mark.release(unless=["file-finished run", "folder-finished run"])
@pytest.mark.parametrize("how", CALLS)
def test_slow_samples_of_an_earlier_version_move_with_a_warning(tmp_path, slow_at, how, caplog):
    call(how, slow_at("first"), tmp_path / "out")
    forget_data_files(tmp_path / "out")
    shutil.rmtree(tmp_path / "first")
    warnings = call(how, slow_at("second"), tmp_path / "out")
    assert f"no hash of {PATH}" in "".join([caplog.text, *warnings])


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("how", ["finished run", "study"])
def test_a_path_inside_a_partial_is_refused_with_advice_that_works(tmp_path, slow_at, how):
    def experiment(home):
        named = slow_at(home)
        return named.replace(data={"dataset": partial(read, named.data.dataset.params["path"])})

    first = experiment("first")
    call(how, first, tmp_path / "out")
    with pytest.raises(SettingError, match=r'link.*"path"'):
        call(how, experiment("second"), tmp_path / "out")
    shutil.rmtree(tmp_path / "first")
    (tmp_path / "first").symlink_to("second")
    call(how, first, tmp_path / "out")


@pytest.mark.ci
@pytest.mark.release(unless=["finished run"])
@pytest.mark.parametrize("how", CALLS)
def test_equal_samples_of_an_own_loader_may_move_to_a_file_with_other_bytes(tmp_path, how):
    tmp_path = Path(tempfile.mkdtemp(dir=tmp_path))  # which records replace by a placeholder
    x = torch.randn(40, 4)
    for name, dtype in (("first.pt", torch.int64), ("second.pt", torch.int32)):
        torch.save((x, (x.sum(1) > 0).to(dtype)), tmp_path / name)
        dataset = {"name": read, "path": str(tmp_path / name)}
        experiment = experiment_at("unused.csv").replace(data={"dataset": dataset}, model={"name": network})
        assert not [each for each in call(how, experiment, tmp_path / "out") if "your code" in each]
        (tmp_path / name).unlink()
