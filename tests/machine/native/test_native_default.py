"""When "auto" chooses the native engine, and what happens where its library is missing."""

import json
from dataclasses import replace

import pytest
import torch
from compiled import needs_kernels
from paired import FEATURES, experiment_of, keys_of
from site_runs import events, experiment, joined, played  # noqa: F401
from sites import MemoryTransport, shared_out, sites_file
from stopping import StopAfter

from fedgen import RunStopped, resume, run
from fedgen.clients.worker import Worker, WorkerSetup
from fedgen.errors import SettingError
from fedgen.evaluation.losses import mean_squared_error
from fedgen.federation import Federation
from fedgen.machine.native import library
from fedgen.server.pools.on_ray import ray_cluster
from fedgen.server.run.coordinator import coordinator_of
from fedgen.server.store.checkpoint import load_newest
from fedgen.training.engines import native
from fedgen.training.engines.stacked import Stacked
from fedgen.training.optimizers import Sgd

pytestmark = needs_kernels


@pytest.fixture
def remove_library(monkeypatch):
    def remove():
        monkeypatch.setattr(library, "VERSION", -1)
        library.library.cache_clear()
        library.missing.cache_clear()

    yield remove
    library.library.cache_clear()
    library.missing.cache_clear()


def mlp(*hidden, **options):
    return {"model": {"name": "mlp", "hidden": hidden, **options}}


CHOICES = {
    "default": ({}, "native"),
    "dropout and adam": (mlp(16, dropout=0.1) | {"training": {"optimizer": "adam"}}, "native"),
    "wide": (mlp(600, 600) | {"training": {"steps": 5}}, "native"),
    "wide, with one step": (mlp(600, 600), "deferred"),
    "wider": (mlp(1024, 700) | {"training": {"steps": 5}}, "deferred"),
    "large batches": ({"training": {"batch_size": 512}}, "stacked"),
    "another optimiser": ({"training": {"optimizer": "torch.optim:RMSprop"}}, "stacked"),
    "another layer": (mlp(16, norm="layer"), "stacked"),
    "no gradients": ({"training": {"method": "spsa", "steps": None}}, "stacked"),
}


@pytest.mark.parametrize("case", CHOICES)
def test_auto_chooses_by_the_model_and_the_settings(case, tiny):
    tables, engine = CHOICES[case]
    assert Federation(tiny(**tables)).experiment.training.engine == engine


KINDS = ("method.", "optimizer.", "wrapper.", "attack.")
TRAINED = [name for name in FEATURES if name.startswith(KINDS) and "flower" not in name]


@pytest.mark.ci
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", TRAINED)
def test_every_component_gives_the_result_of_stacked(name, tmp_path):
    keys = keys_of([name], rounds=2)
    if Federation(experiment_of(keys)).engine != "native":
        pytest.skip("auto chooses another engine")
    results = [run(experiment_of(keys | {"training.engine": each}), tmp_path / each) for each in ("auto", "stacked")]
    found, expected = (load_newest(result.folder)[0].state["model"] for result in results)
    torch.testing.assert_close(found, expected, rtol=1e-3, atol=1e-4)


class Halved(Sgd):
    def step(self, rows, gradients, state):
        super().step(rows, gradients / 2, state)


@pytest.mark.parametrize("change", ["optimizer", "loss", "control"])
def test_a_method_may_ask_for_more_than_the_kernel_has(change, federation):
    trainer, control = federation.learner.trainer, None
    block = federation.block(torch.arange(3), federation.method.initial_state(0)["model"], {}, 0)
    if change == "optimizer":
        trainer = replace(trainer, optimizer=Halved(lr=0.1))
    elif change == "loss":
        trainer = replace(trainer, model=trainer.model.replace(loss=mean_squared_error))
        block = replace(block, samples=replace(block.samples, pool_y=torch.eye(10)[block.samples.pool_y]))
    else:
        control = torch.ones(1, block.start.shape[1], dtype=torch.float64)
    expected = replace(trainer, engine=Stacked()).train(block, control).rows
    torch.testing.assert_close(trainer.train(block, control).rows, expected)
    assert change == "control" or trainer.add(block, torch.ones(3).double()) is None


def test_a_client_whose_samples_would_fill_the_memory_is_trained_by_stacked(federation, monkeypatch):
    block = federation.block(torch.arange(3), federation.method.initial_state(0)["model"], {}, 0)
    trainer = federation.learner.trainer
    expected = replace(trainer, engine=Stacked()).train(block).rows
    assert not torch.equal(trainer.train(block).rows, expected)
    monkeypatch.setattr(native, "CLIENT_BYTES", 1000)
    assert torch.equal(trainer.train(block).rows, expected)


def test_without_the_library_auto_chooses_stacked_and_a_request_is_refused(tiny, remove_library, tmp_path):
    remove_library()
    assert Federation(tiny()).experiment.training.engine == "stacked"
    with pytest.raises(SettingError, match=r"^training\.engine 'native'.*C compiler.*'auto'"):
        run(tiny(training={"engine": "native"}), tmp_path / "run")


@pytest.mark.ci
def test_a_stored_run_continues_without_the_library(tiny, remove_library, tmp_path):
    whole = run(tiny(federation={"rounds": 4}), tmp_path / "whole")
    with pytest.raises(RunStopped):
        run(tiny(federation={"rounds": 4}), tmp_path / "run", observers=[StopAfter(1)])
    remove_library()
    result = resume(tmp_path / "run")
    (note,) = events(result.folder, "engine")
    assert "'stacked'" in note["reason"]
    assert "last digits" in note["reason"]
    assert 'engine = "native"' in (result.folder / "resolved.toml").read_text()
    torch.testing.assert_close(result.model().state_dict(), whole.model().state_dict())


@pytest.mark.ci
def test_sites_without_the_library_use_stacked(joined, remove_library, tmp_path):
    class Removing(MemoryTransport):
        def answered(self, name, request):
            remove_library()  # the server has made its offer
            return super().answered(name, request)

    joined(Removing(shared_out(experiment(), tmp_path).sites))
    result = played(experiment(), tmp_path, sites_file(tmp_path))
    assert result.state == "completed"
    logs = list(tmp_path.glob("**/*.state/log.jsonl"))
    assert len(logs) == 3
    for log in logs:
        assert [json.loads(line)["event"] for line in log.read_text().splitlines()].count("engine") == 1


@pytest.mark.parametrize(
    ("obstacles", "setting", "is_resumed", "engine"),
    [
        (["", ""], "auto", False, "native"),
        (["", "no kernels"], "auto", False, "stacked"),
        (["", "no kernels"], "native", False, "native"),
        (["", "no kernels"], "native", True, "native"),
        (["no kernels"], "native", True, "stacked"),
    ],
)
def test_a_cluster_has_one_engine(obstacles, setting, is_resumed, engine, tiny, monkeypatch):
    monkeypatch.setattr(ray_cluster, "ask_nodes", lambda address, question: obstacles)
    on_cluster = tiny(training={"engine": setting, "device": "cpu"}, runtime={"backend": "ray", "address": "auto"})
    federation = coordinator_of(on_cluster, is_resumed)
    assert federation.probe.engine == engine
    assert federation.experiment.training.engine == (engine if setting == "auto" else setting)
    assert ("no kernels" in federation.engine_reason) == (engine != "native")


@pytest.mark.ci
@pytest.mark.needs("ray")
def test_nodes_say_whether_they_have_the_library():
    assert ray_cluster.ask_nodes(None, library.missing) == [""]


def test_a_worker_without_the_library_does_not_start(federation, remove_library, monkeypatch):
    monkeypatch.setattr(WorkerSetup, "install", lambda setup: [])
    remove_library()
    startup = Worker().start(WorkerSetup(federation.experiment, None, probe=federation.probe))
    assert "'native'" in startup.failure
    assert "C compiler" in startup.failure
