"""The snapshot in whole runs on this machine: on Ray workers, in spawned readers, and in the runs of a study."""

import importlib
import os
import sys
import threading
from uuid import uuid4

import pytest
from isolated_cluster import write_files

import fedgen
from fedgen.errors import FedgenError

MODULE = """
    import os, pathlib
    import torch
    from torch import nn

    PENALTY, SHIFT, LOCK = 0.0, 0.0, None

    def compute_loss(model, batch):
        loss = nn.functional.cross_entropy(model(batch[0]), batch[1])
        return loss + PENALTY * model[1].weight.square().sum() + 0 * (LOCK is None)

    def net():
        return nn.Sequential(nn.Flatten(), nn.Linear(2, 2))

    def with_frozen_layer():
        frozen = nn.Linear(2, 2).requires_grad_(False)
        frozen.weight.fill_(1.0 if os.getpid() == int(pathlib.Path(__file__).with_name("pid").read_text()) else 2.0)
        return nn.Sequential(frozen, nn.Linear(2, 2))

    class Noisy(torch.utils.data.Dataset):
        def __len__(self):
            return 40

        def __getitem__(self, index):
            return torch.randn(2) + SHIFT * (index % 2), index % 2
"""


@pytest.fixture
def mine(tmp_path, monkeypatch):
    name = f"mine_{uuid4().hex}"
    write_files(tmp_path, {f"{name}.py": MODULE, "pid": str(os.getpid())})
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module(name)
    del sys.modules[name]


def experiment_of(mine, **runtime):
    return fedgen.Experiment(
        data={"dataset": mine.Noisy, "clients": 2, "partition": "iid"},
        model={"name": mine.net},
        training={"compute_loss": mine.compute_loss, "block": 1, "batch_size": 4},
        federation={"rounds": 2, "cohort": 1.0},
        runtime=runtime,
        tracking={"report": False},
    )


@pytest.mark.release
@pytest.mark.needs("ray")
def test_kept_ray_workers_follow_each_change_of_a_variable(mine, tmp_path):
    hashes = []
    for index, penalty in enumerate((0.0, 2.0, 0.0)):
        mine.PENALTY = penalty
        serial = fedgen.run(experiment_of(mine, backend="serial"), tmp_path / f"serial-{index}")
        on_ray = fedgen.run(experiment_of(mine, backend="ray", workers=1), tmp_path / f"ray-{index}")
        assert on_ray.sha256 == serial.sha256
        hashes.append(on_ray.sha256)
    assert hashes[0] == hashes[2] != hashes[1]


@pytest.mark.ci
@pytest.mark.needs("ray")
def test_other_frozen_weights_on_a_worker_are_an_error(mine, tmp_path):
    experiment = experiment_of(mine, backend="ray", workers=1).replace(model={"name": mine.with_frozen_layer})
    with pytest.raises(FedgenError, match=r"model\.name .*frozen weights"):
        fedgen.run(experiment, tmp_path / "run")


@pytest.mark.release
def test_spawned_readers_get_a_changed_variable(mine, tmp_path, monkeypatch):
    mine.SHIFT = 3.0
    alone = fedgen.run(experiment_of(mine, backend="serial", loader_workers=0), tmp_path / "alone")
    monkeypatch.setattr("fedgen.clients.readers.start_method", lambda threads: "spawn")
    with_reader = fedgen.run(experiment_of(mine, backend="serial", loader_workers=1), tmp_path / "with-reader")
    assert with_reader.sha256 == alone.sha256
    assert "training process" not in (with_reader.folder / "events.jsonl").read_text()


@pytest.mark.release
def test_the_spawned_runs_of_a_study_get_changed_variables_and_one_note_on_the_others(mine, tmp_path):
    mine.PENALTY, mine.LOCK = 2.0, threading.Lock()
    experiment = experiment_of(mine, backend="serial").replace(training={"threads": 2})
    with pytest.warns(UserWarning, match="LOCK") as warned:
        study = fedgen.sweep(experiment, out=tmp_path / "study", seeds=2, runs_at_once=1)
    assert len(warned) == 1
    first = min(study.runs, key=lambda run: run.seed)
    assert "LOCK" in (first.folder / "events.jsonl").read_text()
    assert fedgen.Result.open(first.folder).sha256 == fedgen.run(experiment, tmp_path / "alone").sha256
