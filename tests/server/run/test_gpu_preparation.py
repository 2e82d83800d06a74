"""A worker prepares a GPU run once, and stored runs survive embeddings from another device. The GPU is a mock."""

import json
import shutil
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from pretended import PretendedGpu
from simulated_cluster import simulate
from torch import nn

import fedgen
from fedgen.data.embedded import encoded
from fedgen.errors import FedgenError, SettingError
from fedgen.federation import Federation
from fedgen.server.run import coordinator
from fedgen.server.run.coordinator import coordinator_of
from fedgen.server.run.deployment import Deployment
from fedgen.server.run.trial_worker import TrialWorker
from fedgen.server.store.stored_run import StoredRun
from fedgen.server.study.reuse.changed_data import DataCheck

X = torch.randn(120, 6, generator=torch.Generator().manual_seed(0))
Y = (X.sum(1) > 0).long().numpy()


class Log(list):
    """Whether each batch was on the CPU, and its size."""

    def count(self, on_cpu):
        return sum(size for is_cpu, size in self if is_cpu == on_cpu)


@pytest.fixture
def passes():
    log = Log()

    def record(module, inputs):
        if isinstance(module, Encoder):
            log.append((inputs[0].device.type == "cpu", len(inputs[0])))

    with nn.modules.module.register_module_forward_pre_hook(record):
        yield log


class Encoder(nn.Linear):
    """Rounds differently on a GPU."""

    def __init__(self):
        super().__init__(6, 4)

    def forward(self, x):
        return super().forward(x) * (1 if x.device.type == "cpu" else 1.0001)


def save_samples(folder, x):
    np.savez(folder / "samples.npz", x_train=x[:80], y_train=Y[:80], x_test=x[80:], y_test=Y[80:])


@pytest.fixture
def experiment(tmp_path):
    save_samples(tmp_path, X.numpy())
    dataset = {"name": "features", "path": str(tmp_path / "samples.npz")}
    return fedgen.Experiment(
        data={"dataset": dataset, "encoder": f"{__name__}:Encoder", "clients": 2, "partition": "iid"},
        model={"name": "logistic"},
        training={"device": "cuda", "block": 1},
        federation={"rounds": 1, "cohort": 1.0},
        runtime={"backend": "ray", "data_dir": str(tmp_path / "data")},
        tracking={"report": False},
    )


@pytest.fixture
def worker_calls(monkeypatch):
    """Simulate Ray, and list the functions that the preparing worker gets."""
    simulate(monkeypatch)
    calls, call = [], TrialWorker.call
    monkeypatch.setattr(TrialWorker, "call", lambda worker, function: calls.append(function) or call(worker, function))
    with PretendedGpu():
        yield calls


@contextmanager
def encoding_on_cpu(monkeypatch):
    """This process encodes as a head without a GPU does, and the simulated worker as before."""
    device = encoded.encoder_device
    is_worker = []
    encode_part = encoded._SampleEncoder.encode_part

    def on_worker(*arguments):
        is_worker.append(True)
        try:
            return encode_part(*arguments)
        finally:
            is_worker.clear()

    with monkeypatch.context() as patch:
        patch.setattr(encoded._SampleEncoder, "encode_part", on_worker)
        patch.setattr(encoded, "encoder_device", lambda: device() if is_worker else torch.device("cpu"))
        yield


@pytest.mark.release
def test_a_worker_encodes_each_sample_once_in_parts(experiment, worker_calls, passes, monkeypatch, tmp_path):
    whole = coordinator_of(experiment.replace(runtime={"backend": "serial", "data_dir": str(tmp_path)})).dataset
    assert not worker_calls
    passes.clear()
    monkeypatch.setattr(encoded, "TOGETHER", 16)
    monkeypatch.setattr(encoded, "PART_BYTES", 32 * 6 * 4)
    in_parts = coordinator_of(experiment).dataset
    assert (len(worker_calls), passes.count(on_cpu=False), passes.count(on_cpu=True)) == (3 + 2, 120, 0)
    torch.testing.assert_close(in_parts.x, whole.x)


def test_a_run_with_nothing_to_prepare_starts_no_worker(experiment, tiny, worker_calls):
    coordinator_of(experiment)
    worker_calls.clear()
    coordinator_of(experiment)  # whose embeddings are cached
    coordinator_of(tiny(training={"device": "cuda"}, runtime={"backend": "ray"}))
    coordinator_of(experiment.replace(training={"device": "cpu"}, model={"name": lambda: nn.Linear(4, 2)}))
    assert not worker_calls


def test_without_a_worker_the_head_encodes_once_and_warns(experiment, passes, monkeypatch, tmp_path):
    def fail(worker, function):
        raise FedgenError("no usable node is left")

    monkeypatch.setattr(TrialWorker, "call", fail)
    monkeypatch.setattr(encoded.Encoding, "_hash", lambda *arguments: "")  # so that nothing is cached
    on_cluster = experiment.replace(runtime={"address": "head:1"})
    with PretendedGpu(count=0):
        federation = coordinator_of(on_cluster)
    (warning,) = federation.dataset.remarks
    assert "CPU" in warning
    assert "no usable node is left" in warning
    assert passes.count(on_cpu=True) == 120


def test_the_coordinator_gets_all_that_the_test_loop_has_shown(tiny, worker_calls):
    devices = []

    def evaluate(model, loader, context):
        devices.append(context.device.type)
        return {"accuracy": 80.0}

    federation = coordinator_of(tiny(training={"device": "cuda", "evaluate": evaluate}, runtime={"backend": "ray"}))
    assert (len(worker_calls), devices) == (1, ["meta"])
    assert federation.units.in_per_cent == {"accuracy"}
    assert federation.custom_evaluation.findings.ignores_loader


def test_a_run_that_ray_does_not_train_is_tried_on_its_own_gpu(tiny, worker_calls, monkeypatch):
    monkeypatch.setattr(coordinator, "gpus", lambda: 2)
    one_block = {"device": "cuda", "block": 100, "evaluate": lambda model, loader, context: {"score": 1.0}}
    federation = coordinator_of(tiny(training=one_block, runtime={"backend": "auto"}))
    assert not worker_calls
    assert not federation.only_workers_have_gpus


def test_a_plan_gives_the_test_loop_few_samples_on_the_cpu(tiny):
    sizes = []

    def evaluate(model, loader, context):
        sizes.append(len(loader.dataset))
        return {"score": 1.0}

    federation = Federation(tiny(training={"device": "cuda", "evaluate": evaluate}), on_host=True)
    assert sum(sizes) <= 32 < len(federation.dataset.test_y)
    assert [*federation.measures] == ["score"]


def edit_sample(folder):
    x = X.clone()
    x[5, 0] += 1e-3
    save_samples(folder, x.numpy())


@pytest.mark.release
@pytest.mark.parametrize("version", ["0.7", "current"])
@pytest.mark.parametrize("standardise", [False, True])
def test_embeddings_from_another_device_resume_and_edited_samples_do_not(
    standardise, version, experiment, worker_calls, monkeypatch, tmp_path
):
    experiment = experiment.replace(data={"standardise": standardise})
    out = tmp_path / "out"

    def start(rounds):
        return fedgen.run(experiment.replace(federation={"rounds": rounds}), out, resume=True).state

    def change_seen_by_study():
        # A study starts its runs in other processes, which do not have the mock GPU.
        return DataCheck("it began").describe_change(SimpleNamespace(experiment=experiment), StoredRun(out))

    with encoding_on_cpu(monkeypatch):
        with monkeypatch.context() as patch:
            patch.setattr(encoded, "encode_on_worker", lambda jobs: None)
            assert start(rounds=1) == "completed"
        path = out / "environment.json"
        environment = json.loads(path.read_text())
        if version == "0.7":
            del environment["data"]["embedded"]
            path.write_text(json.dumps(environment))
        shutil.rmtree(tmp_path / "data")
        assert coordinator_of(experiment).dataset.sha256 != environment["data"]["sha256"]
        assert change_seen_by_study() == ""
        assert start(rounds=2) == "completed"
        edit_sample(tmp_path)
        assert "has changed" in change_seen_by_study()
        with pytest.raises(SettingError, match=r"data\.dataset .* has changed"):
            start(rounds=3)


def validating_rule(updates, model):
    return updates.mean(0)


def copying_attack(honest, model):
    return honest.mean(0)


RULE = {"aggregation": {"rule": validating_rule}}
ATTACK = {"byzantine": {"attack": copying_attack, "clients": 1}}


@pytest.mark.parametrize(
    ("tables", "is_warned"),
    [
        (RULE, True),
        (ATTACK, True),
        (RULE | ATTACK, True),
        ({"aggregation": {"rule": lambda updates: updates.mean(0)}}, False),
        (RULE | {"runtime": {"backend": "serial"}}, False),
        (RULE | {"runtime": {"transport": "collective"}}, False),
        (RULE | {"training": {"device": "cpu"}}, False),
        (RULE | {"federation": {"mode": "gossip", "cohort": 1.0}}, False),
    ],
)
@pytest.mark.parametrize("build", [coordinator_of, partial(Federation, on_host=True)], ids=["run", "plan"])
def test_a_function_that_gets_the_model_on_a_cpu_is_warned_of_once(tables, is_warned, build, tiny):
    with PretendedGpu():
        federation = build(tiny(training={"device": "cuda"}, runtime={"backend": "ray"}).replace(**tables))
        warnings = [note for note in Deployment().notes(federation) if "CPU" in note]
    assert ["collective" in each for each in warnings] == [True] * is_warned
