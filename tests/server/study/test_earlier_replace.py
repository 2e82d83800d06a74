"""Runs and studies that `replace` made up to version 0.6, when it kept derived values and dropped written ones."""

import pytest
import torch
from messages import missing
from studies import play_here
from torch.utils.data import TensorDataset

from fedgen import Experiment, SettingError, Study, resume, run, sweep
from fedgen.settings.experiment import with_values

pytestmark = pytest.mark.extra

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
