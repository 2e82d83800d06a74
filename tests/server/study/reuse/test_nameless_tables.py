"""A study from before 0.10, in whose grid a table without a name was the default component, keeps its runs."""

import json

import pytest
from studies import SMALL, play_here

from fedgen import Experiment, sweep
from fedgen.files.keys import get


@pytest.mark.release
def test_more_seeds_do_not_train_the_study_again(tmp_path, monkeypatch, empty_pdfs):
    play_here(monkeypatch)
    adam = Experiment(**SMALL).replace(training={"optimizer": {"name": "adam"}})

    def study(seeds, **name):
        return sweep(
            adam, out=tmp_path, grid={"training.optimizer": [{**name, "lr": 0.1}, {**name, "lr": 0.2}]}, seeds=seeds
        )

    stored = {run.folder for run in study(1, name="sgd").runs}
    for path in tmp_path.glob("runs/*/environment.json"):
        path.write_text(json.dumps(json.loads(path.read_text()) | {"fedgen": "0.9.0"}))
    for seeds in (2, 3):
        grown = study(seeds)
        assert stored < {run.folder for run in grown.runs} == {*(tmp_path / "runs").iterdir()}
        assert [get(run.config, "training.optimizer.name") for run in grown.runs] == ["sgd"] * 2 * seeds
