"""Layers that never change as their gradient is exactly zero are named, and those of correct programs are not."""

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import fedgen
from fedgen.federation import Federation
from fedgen.server.run.notes.zero_gradients import find_zero_gradients

Y = torch.arange(120) % 3
X = torch.eye(3, 8)[Y] + 0.5 * torch.randn(120, 8, generator=torch.Generator().manual_seed(0))


class Sign(nn.Module):
    def forward(self, x):
        return x.sign()


class Tokens(nn.Module):
    def forward(self, x):
        return x.argmax(1)


def net(*between):
    return nn.Sequential(nn.Linear(8, 6), *(between or [nn.ReLU()]), nn.Linear(6, 3))


def zeroed(module, *names):
    for name in names:
        nn.init.zeros_(module.get_parameter(name))
    return module


def partly_dead():
    module = net()
    module[0].bias.data[:3] = -100
    return module


def warn(tmp_path, model, mode="star", rounds=1):
    experiment = fedgen.Experiment(
        data={"train": TensorDataset(X[:90], Y[:90]), "test": TensorDataset(X[90:], Y[90:]), "clients": 5},
        model=model,
        training={"steps": 1},
        federation={"rounds": rounds, "mode": mode},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    return " ".join(each for each in fedgen.run(experiment, tmp_path).warnings if "never changed" in each)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("model", "mode"),
    [
        (lambda: net(Sign()), "star"),
        (lambda: net(Sign()), "gossip"),
        (lambda: zeroed(net(nn.Identity()), "0.weight", "0.bias", "2.weight"), "star"),
    ],
    ids=["sign", "sign in gossip", "zero weights"],
)
def test_a_layer_without_a_gradient_is_named(model, mode, tmp_path):
    warning = warn(tmp_path, {"name": model}, mode, rounds=2)
    assert "'0.weight', '0.bias'" in warning
    assert "exactly zero" in warning


LORA = {"name": "lora", "rank": 2}
CORRECT = {
    "first step of LoRA": {"name": net, "trained": LORA},
    "LoRA under a zero head": {"name": lambda: zeroed(net(), "2.weight"), "trained": LORA},
    "zero head": {"name": lambda: zeroed(net(), "2.weight")},
    "partly dead": {"name": partly_dead},
    "unused rows": {"name": lambda: nn.Sequential(Tokens(), nn.Embedding(50, 6), nn.Linear(6, 3))},
    "bias before BatchNorm": {"name": lambda: net(nn.BatchNorm1d(6))},
    "only biases": {"name": lambda: net(nn.BatchNorm1d(6)), "trained": "biases"},
}


@pytest.mark.ci
@pytest.mark.parametrize("model", CORRECT.values(), ids=CORRECT)
def test_correct_programs_stay_quiet(model, tmp_path):
    assert not warn(tmp_path, model)


def test_the_gradient_is_tried_in_micro_batches(tiny, monkeypatch):
    federation = Federation(tiny(training={"batch_size": 8, "micro_batch_size": 3}))
    model, sizes = federation.learner.model, []
    batch_loss = type(model).batch_loss

    def recording(self, module, x, y):
        sizes.append(len(x))
        return batch_loss(self, module, x, y)

    monkeypatch.setattr(type(model), "batch_loss", recording)
    assert find_zero_gradients(federation, model.layout.view(federation.method.initial_state(0)["model"])) == set()
    assert sizes == [3, 3, 2]
