"""The counter of BatchNorm stays with each client, and does not prevent copies of the module or the frozen cache."""

from collections import Counter

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import fedgen
from fedgen.server.migrations.corrections import CORRECTIONS
from fedgen.server.store.stored_run import StoredRun

pytestmark = pytest.mark.ci

CALLS = Counter()


def samples(count, width):
    return TensorDataset(torch.rand(count, width), torch.arange(count) % 2)


def cumulative_network():
    CALLS["builds"] += 1
    return nn.Sequential(nn.BatchNorm1d(4, momentum=None), nn.Linear(4, 2))


def fit(model, loader, context):
    optimizer = context.optimizer(model)
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


def run(folder, clients, model, rounds, **training):
    CALLS.clear()
    experiment = fedgen.Experiment(
        data={"train": clients, "test": clients[0], "validation": 0},
        model=model,
        training=training,
        federation={"rounds": rounds, "cohort": 1.0},
        runtime={"backend": "serial", "data_dir": str(folder)},
    )
    return fedgen.run(experiment, out=folder / f"run-{rounds}")


@pytest.mark.parametrize("training", [{}, {"fit": fit}], ids=["built-in", "fit"])
def test_cumulative_averages_follow_the_counter_of_each_client(tmp_path, training):
    clients, rounds = [samples(8, 4) for _ in range(3)], 3
    result = run(tmp_path, clients, cumulative_network, rounds, batch_size=8, **training)

    layers = [nn.BatchNorm1d(4, momentum=None) for _ in clients]
    for _ in range(rounds):
        for layer, client in zip(layers, clients, strict=True):
            layer(client.tensors[0])
        means = {name: sum(getattr(each, name) for each in layers) / 3 for name in ("running_mean", "running_var")}
        for layer in layers:
            layer.load_state_dict(means | {"num_batches_tracked": layer.num_batches_tracked}, strict=False)
    trained = result.model().state_dict()
    for name, expected in means.items():
        torch.testing.assert_close(trained[f"0.{name}"], expected)


class RecordsCounter(nn.BatchNorm1d):
    def forward(self, x):
        if self.training and len(x) == 5:  # trials have other sizes
            CALLS[int(self.num_batches_tracked)] += 1
        return super().forward(x)


@pytest.mark.parametrize("training", [{}, {"fit": fit}], ids=["built-in", "fit"])
def test_no_client_gets_the_counter_of_another(tmp_path, training):
    model = nn.Sequential(RecordsCounter(4, momentum=None), nn.Linear(4, 2))
    run(tmp_path, [samples(10, 4) for _ in range(3)], model, 3, batch_size=5, **training)
    assert [CALLS[counter] for counter in range(2, 7)] == [3, 3, 3, 3, 0]  # trials also start from 0


def test_more_rounds_build_the_module_no_more_often(tmp_path):
    clients, builds = [samples(8, 4) for _ in range(6)], []
    for rounds in (1, 4):
        run(tmp_path, clients, cumulative_network, rounds, fit=fit)
        builds.append(CALLS["builds"])
    assert builds[1] - builds[0] < len(clients)


class CountsSamples(nn.Linear):
    def forward(self, x):
        CALLS["samples"] += len(x)
        return super().forward(x)


def test_a_frozen_backbone_before_batch_norm_is_cached(tmp_path):
    model = nn.Sequential(CountsSamples(1024, 1024).requires_grad_(False), nn.BatchNorm1d(1024), nn.Linear(1024, 2))
    run(tmp_path, [samples(40, 1024) for _ in range(2)], model, 8)
    assert CALLS["samples"] < 8 * 80 / 2


def test_frozen_dropout_can_be_switched_off_before_batch_norm(tmp_path):
    backbone = nn.Sequential(nn.Linear(4, 4), nn.Dropout(1.0)).requires_grad_(False)
    model, clients = nn.Sequential(backbone, nn.BatchNorm1d(4), nn.Linear(4, 2)), [samples(8, 4)]
    (correction,) = (each for each in CORRECTIONS if each.name == "frozen_dropout")
    for has_dropout in (True, False):
        result = run(tmp_path / str(has_dropout), clients, {"name": model, "frozen_dropout": has_dropout}, 1)
        assert bool(result.model()[1].running_mean.any()) != has_dropout  # which drops all values
        assert correction.affects(StoredRun(result.folder)) != has_dropout


@pytest.mark.release
def test_spsa_with_its_single_module_on_a_gpu_learns_as_on_the_cpu(tmp_path, gpu):
    clients, training = [samples(8, 4) for _ in range(2)], {"method": "spsa", "optimizer": {"lr": 0.05}}
    on_cpu, on_gpu = (
        run(tmp_path / device, clients, cumulative_network, 3, device=device, **training) for device in ("cpu", "cuda")
    )
    assert on_gpu.metrics["loss"] == pytest.approx(on_cpu.metrics["loss"], rel=1e-3)
    assert on_gpu.metrics["loss"] != on_gpu.initial_metrics["loss"]
