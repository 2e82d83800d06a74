"""A normalisation layer after the classifier is a part of the head."""

import pytest
import torch
from torch import nn

import fedgen
from fedgen.federation import Federation
from fedgen.models.inspection import head_trace
from fedgen.server.migrations import corrections


def net(norm=nn.BatchNorm1d):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 32), nn.LayerNorm(32), nn.Linear(32, 10), norm(10))


@pytest.mark.parametrize("norm", [nn.BatchNorm1d, nn.LayerNorm])
def test_the_head_has_the_classifier_and_its_inputs_are_the_features(norm, tiny):
    federation = Federation(tiny(model={"name": net(norm)}))
    model = federation.learner.model
    assert model.last_layer == {"3.weight", "3.bias", "4.weight", "4.bias"}
    assert model.features(federation.method.initial_state(0)["model"], federation.dataset.x[:5]).shape == (5, 32)


class CustomNorm(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(width))

    def forward(self, x):
        return self.weight * nn.functional.normalize(x)


class NormedLinear(nn.Linear):
    def __init__(self, width):
        super().__init__(width, width, bias=False)


@pytest.mark.parametrize(
    ("last", "head"),
    [
        (CustomNorm, {"3.weight", "3.bias", "4.weight"}),
        (nn.PReLU, {"3.weight", "3.bias", "4.weight"}),
        (NormedLinear, {"4.weight"}),
    ],
)
def test_a_custom_norm_or_an_activation_is_no_classifier(last, head):
    x = torch.ones(2, 64)
    assert head_trace.find_used_last(net(last), lambda module: module(x)) == head


@pytest.mark.ci
@pytest.mark.parametrize("norm", [nn.BatchNorm1d, CustomNorm])
def test_a_stored_run_keeps_its_head_and_warns(norm, tiny, run_in, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(head_trace, "find_elementwise_parameters", lambda module: set())
        patch.setattr(corrections, "CORRECTIONS", ())
        stored = run_in(tiny(model={"name": lambda: net(norm), "trained": "head"}))
    classifier = stored.model()[3].weight
    resumed = fedgen.resume(stored.folder, rounds=3)
    assert torch.equal(resumed.model()[3].weight, classifier)
    assert any("model.head" in warning for warning in resumed.warnings)
