"""`training.server` may not change what the layers read, as no client would receive it."""

import re
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import fedgen
from fedgen import FedgenError
from fedgen.methods.server_attributes import guarding_attributes


class Net(nn.Module):
    gain = 1.0

    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.utils.spectral_norm(nn.Linear(64, 8)), nn.BatchNorm1d(8), nn.Dropout(0.1))
        self.memory, self.head, self.activation = nn.LSTM(8, 8), nn.Linear(8, 10), nn.ReLU()
        self.temperature, self.prior, self.scales = 1.0, torch.zeros(10), [1.0, 2.0]
        self.config = SimpleNamespace(slope=1.0, note="")
        self.calls, self.seen, self.total, self.server_rounds, self.is_noisy = 0, [], torch.zeros(()), 0, True

    def train(self, mode=True):
        self.is_noisy = mode
        return super().train(mode)

    def features(self, x):
        return self.activation(self.memory(self.body(x.flatten(1)))[0]) * self.config.slope * self.scales[0]

    def forward(self, x):
        self.calls += 1
        self.seen.append(len(x))
        self.total.add_(len(x))
        noise = 0.1 * torch.randn(10) if self.is_noisy else 0
        return self.gain * self.head(self.features(x)) / self.temperature + self.prior + getattr(self, "shift", noise)


@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("model.temperature", lambda model: setattr(model, "temperature", 2.0)),
        ("model.gain", lambda model: setattr(model, "gain", 2.0)),
        ("model.shift", lambda model: setattr(model, "shift", 2.0)),
        ("model.body.2.p", lambda model: setattr(model.body[2], "p", 0.5)),
        ("model.body.1.momentum", lambda model: setattr(model.body[1], "momentum", None)),
        ("model.config.slope", lambda model: setattr(model.config, "slope", 2.0)),
        ("model.activation", lambda model: setattr(model, "activation", nn.Tanh())),
        ("model.prior", lambda model: model.prior.add_(1)),
        ("model.scales", lambda model: model.scales.reverse()),
        ("model.head.weight", lambda model: model.head.requires_grad_(False)),
    ],
)
def test_a_change_that_no_client_receives_is_named(name, change):
    model = Net()
    message = rf"round 3.*`{re.escape(name)}`.*context\.send"
    with pytest.raises(FedgenError, match=message), guarding_attributes(model, None, round=3):
        change(model)


@pytest.mark.parametrize(
    "change",
    [
        lambda model: model.eval().requires_grad_(False),
        lambda model: model(torch.randn(4, 64)).sum().backward(),
        lambda model: model.load_state_dict(Net().state_dict()),
        lambda model: model.double().float(),
        lambda model: vars(model).update(server_rounds=1, flatten=0.5, temperature=1, prior=torch.zeros(10)),
        lambda model: setattr(model.config, "note", "mine"),
        lambda model: setattr(model, "criterion", nn.MSELoss()),
    ],
    ids=["mode", "pass", "weights", "dtype", "own attributes", "own setting", "own layer"],
)
def test_modes_passes_weights_and_the_servers_own_attributes_may_change(change):
    model = Net()
    with guarding_attributes(model, None, round=0):
        change(model)
    assert model(torch.randn(4, 64)).shape == (4, 10)


@pytest.mark.ci
def test_the_round_fails_and_the_advised_way_works(tiny, tmp_path):
    rates = set()

    def network():
        return nn.Sequential(nn.Flatten(), nn.Dropout(0.1), nn.Linear(64, 10))

    def setting(model, replies, context):
        model[1].p = 0.5 if context.round else 0.1

    def sending(model, replies, context):
        context.send["p"] = 0.5

    def fit(model, loader, context):
        model[1].p = context.received.get("p", model[1].p)
        rates.add(model[1].p)
        model[2].bias.data.add_(0.1)

    experiment = tiny().replace(model={"name": network}, federation={"rounds": 2})
    with pytest.raises(FedgenError, match=r"round 1.*model\.1\.p"):
        fedgen.run(experiment.replace(training={"server": setting}), tmp_path / "setting")
    fedgen.run(experiment.replace(training={"server": sending, "fit": fit}), tmp_path / "sending")
    assert rates == {0.1, 0.5}
