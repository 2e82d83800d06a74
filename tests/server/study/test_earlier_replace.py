"""Runs and studies that `replace` made up to version 0.6, when it kept derived values and dropped written ones.

The sweeps of that version kept some derived values too.
"""

import json

import pytest
import torch
from messages import missing
from studies import play_here
from torch.utils.data import TensorDataset

from fedgen import Experiment, SettingError, Study, resume, run, sweep
from fedgen.server.study.runner import StudyRunner
from fedgen.settings.experiment import with_values

pytestmark = pytest.mark.ci

X = torch.randn(60, 3, generator=torch.Generator().manual_seed(0))
FIRST, SECOND, TEST = (TensorDataset(x, x.argmax(1)) for x in X.split(20))


@pytest.fixture(autouse=True)
def in_this_process(tmp_path, monkeypatch):
    play_here(monkeypatch)
    monkeypatch.setattr(Study, "write", lambda self: None)
    monkeypatch.chdir(tmp_path)


def small(**tables):
    common = {"data": {"clients": 2, "partition": "iid"}, "federation": {"rounds": 1}, "tracking": {"report": False}}
    merged = {name: {**common.get(name, {}), **tables.get(name, {})} for name in common | tables}
    return Experiment(**merged, runtime={"backend": "serial"})


@pytest.mark.parametrize(
    ("base", "change", "restoring", "advice"),
    [
        (
            {"training": {"method": "fedadam"}},
            {"training": {"method": "scaffold"}},
            {"federation": {"server_optimizer": "adam"}},
            ['write federation.server_optimizer = {name = "adam", lr = 0.1'],
        ),
        (
            {"model": {"label_smoothing": 0.1, "class_weights": "balanced"}},
            {"model": {"name": "logistic"}},
            {"model": {"label_smoothing": 0.0, "class_weights": None}},
            ["write model.label_smoothing = 0.0", "leave out model.class_weights"],
        ),
        (
            {"data": {"train": FIRST, "test": TEST}},
            {"data": {"train": SECOND}},
            {"data": {"dataset": {"train": SECOND}}},
            ['write data={"dataset": {"train": ...}}'],
        ),
    ],
)
def test_the_refusal_says_how_to_get_the_earlier_experiment(base, change, restoring, advice):
    now = small(**base).replace(**change)
    earlier = now.replace(**restoring)
    run(earlier, "run")
    sweep(earlier, out="study", seeds=1)
    for again in (lambda: run(now, "run", resume=True), lambda: sweep(now, out="study", seeds=1)):
        with pytest.raises(SettingError) as refusal:
            again()
        assert not missing(str(refusal.value), *advice)
    assert resume("run", experiment=earlier, rounds=2).rounds == 2


def test_a_study_notices_another_default_in_a_later_row():
    grid = {"training.method": ["local", "sgd"]}
    tables = {"data": {"clients": 20}, "training": {"steps": 1}}
    sweep(small(**tables, federation={"cohort": 1.0}), out="study", grid=grid)
    with pytest.raises(SettingError, match=r"write federation\.cohort = 1\.0"):
        sweep(small(**tables), out="study", grid=grid)
    kept, repeated = sweep(small(**tables), out="study", grid=grid, rerun_changed=True).runs
    assert [each.config["federation"]["cohort"] for each in (kept, repeated)] == [1.0, 0.1]


def test_a_study_keeps_the_runs_of_a_gan_whose_default_components_were_spelled_out():
    method = {"name": "fedsyn", "classifiers": []}
    experiment = small(training={"method": method, "steps": 1}, model={"name": "gan"})
    spelled_out = with_values(experiment)
    assert spelled_out.identity != experiment.identity
    [stored] = sweep(spelled_out, out="study", seeds=1).runs
    assert [each.folder for each in sweep(experiment, out="study", seeds=1).runs] == [stored.folder]


LISTS = [[0, 1, 2], [3, 4, 5]]
PRETRAINED = {"model": {"name": "some/model"}}
WITH_ADAM = {**PRETRAINED, "training": {"optimizer": {"name": "adam", "lr": 5e-5}}}


def as_version_0_6(study):
    file = study.folder / "study.json"
    file.write_text(json.dumps({k: v for k, v in json.loads(file.read_text()).items() if k != "keeps_derived_values"}))


def with_data(**data):
    return Experiment(data=data, federation={"rounds": 1}, runtime={"backend": "serial"}, tracking={"report": False})


def test_a_stored_study_keeps_the_number_of_index_lists_in_its_other_rows():
    arguments = {"out": "study", "grid": {"data.partition": [LISTS, "iid"]}}
    stored = sweep(with_data(partition=LISTS, clients=2), **arguments)
    with pytest.raises(SettingError, match=r"write data\.clients = 2"):  # this version began it, so that is an edit
        sweep(with_data(partition=LISTS), **arguments)
    as_version_0_6(stored)
    for seeds in (1, 2):
        study = sweep(with_data(partition=LISTS), seeds=seeds, **arguments)
        assert [each.config["data"]["clients"] for each in study.runs] == [2, 2] * seeds
        assert {each.folder for each in stored.runs} <= {each.folder for each in study.runs}
        [warning] = study.index.warnings
        assert "data.clients = 2" in warning


@pytest.mark.parametrize(
    "grid", [{"model.trained": ["all", "head"]}, {"training.method": ["sgd", "spsa"]}, {"model.name": ["mlp"]}]
)
def test_a_stored_study_keeps_the_optimiser_of_a_pretrained_model_in_its_other_rows(grid, monkeypatch):
    monkeypatch.setattr("fedgen.server.study.runner.HubRevisions", lambda *_: None)  # the model does not exist
    monkeypatch.setattr(StudyRunner, "run_study", lambda self, *_: self.index.write())
    stored = sweep(Experiment(**WITH_ADAM), out="study", grid=grid)
    as_version_0_6(stored)
    study = sweep(Experiment(**PRETRAINED), out="study", grid=grid)
    assert study.index.runs == stored.index.runs
    assert "training.optimizer.lr = 5e-05" in study.index.warnings[0]


def test_a_row_that_could_not_begin_gets_its_new_default():
    arguments = {"out": "study", "grid": {"data.partition": ["iid", LISTS]}}
    stored = sweep(with_data(clients=100), **arguments)
    assert len(stored.index.refused) == 1
    as_version_0_6(stored)
    assert {each.config["data"]["clients"] for each in sweep(with_data(), **arguments).runs} == {100, 2}
