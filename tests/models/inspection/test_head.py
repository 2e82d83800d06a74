"""The head of a custom module is the layer that it uses last."""

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, linear, normalize

import fedgen
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.models.inspection.head_trace import find_used_last

FC = {"fc.weight", "fc.bias"}


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.ones(()))
        self.centres = nn.Parameter(torch.randn(10, 10))
        self.fc = nn.Linear(10, 10)
        self.body = nn.Linear(64, 10)

    def forward(self, x):
        weight = normalize(self.fc.weight - self.fc.weight.mean(0))
        return linear(self.body(x.flatten(1)), weight)


@pytest.mark.parametrize(
    ("run", "expected"),
    [
        (lambda net, x: net(x), FC),
        (lambda net, x: net.scale.exp() * net(x), {*FC, "scale"}),
        (lambda net, x: net.body(x) + net(x), FC),
        (lambda net, x: -torch.cdist(net(x), net.centres), {"centres"}),
        (lambda net, x: net(x).mean() + sum(each.square().sum() for each in net.body.parameters()), FC),
        (lambda net, x: net(x) - (net(x) @ net.centres).detach(), FC),
    ],
    ids=["cosine", "temperature", "skip", "prototypes", "penalty", "teacher"],
)
def test_the_trace_finds_the_layer_that_is_used_last(run, expected):
    x = torch.ones(2, 64)
    assert find_used_last(Net(), lambda net: run(net, x)) == expected


def test_a_parametrised_layer_is_found_as_a_whole():
    net = nn.Sequential(nn.Linear(3, 3), nn.utils.parametrizations.weight_norm(nn.Linear(3, 2)))
    x = torch.ones(2, 3)
    assert find_used_last(net, lambda net: net(x)) == dict(net[1].named_parameters("1")).keys()


@pytest.mark.parametrize(("head", "layer"), [("auto", "fc"), ("body", "body"), ("legacy", "body")])
def test_the_head_is_found_named_or_kept_with_a_warning(head, layer, tiny):
    federation = Federation(tiny(model={"name": Net, "trained": "head", "head": head}))
    assert federation.method.layout.shapes.keys() == {f"{layer}.weight", f"{layer}.bias"}
    assert any("model.head" in note and "fc.weight" in note for note in notes(federation)) == (head == "legacy")


def test_an_unknown_head_is_refused(tiny):
    with pytest.raises(fedgen.SettingError, match=r"model\.head.*'body'"):
        Federation(tiny(model={"name": Net, "trained": "head", "head": "bodi"}))


@pytest.mark.ci
def test_fedrep_keeps_the_head_of_a_custom_task(tiny, run_in):
    samples = [{"x": torch.eye(64)[index], "y": index % 10} for index in range(40)]
    training = {"method": "fedrep", "compute_loss": lambda model, batch: cross_entropy(model(batch["x"]), batch["y"])}
    data = {"dataset": {"train": samples, "test": samples}, "clients": 4}
    result = run_in(tiny(data=data, model={"name": Net}, training=training))
    one, other = (result.model(client=client).state_dict() for client in (0, 1))
    assert [name for name in one if not torch.equal(one[name], other[name])] == ["fc.weight"]
    assert fedgen.resume(result.folder, rounds=3).rounds == 3
