"""The trial that finds the head of a custom module."""

from __future__ import annotations

import pytest
from torch import Tensor, nn
from torch.nn.utils import prune

from fedgen import Experiment
from fedgen.federation import Federation


def pruned_network() -> nn.Module:
    """Return a network with a computed weight, which `deepcopy` refuses."""
    body = prune.l1_unstructured(nn.Linear(64, 8), "weight", amount=0.5)
    network = nn.Sequential(nn.Flatten(), body)
    network.add_module("head", nn.Linear(8, 10))
    return network


class NetworkWithClosure(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Linear(64, 8)
        self.head = nn.Linear(8, 10)
        self.classify = lambda features: self.head(features.relu())

    def forward(self, x: Tensor) -> Tensor:
        return self.classify(self.body(x.flatten(1)))


@pytest.mark.parametrize("name", ["pruned_network", "NetworkWithClosure"])
def test_the_head_is_found_in_a_module_that_deepcopy_cannot_copy(name: str) -> None:
    model = {"name": f"{__name__}:{name}", "trained": "head"}
    experiment = Experiment(data={"dataset": "digits", "clients": 2}, model=model)
    trained = Federation(experiment).learner.model.parameters
    assert set(trained.shapes) == {"head.weight", "head.bias"}


def test_the_legacy_head_stays_the_layer_that_stored_runs_have_trained() -> None:
    model = {"name": f"{__name__}:NetworkWithClosure", "trained": "head", "head": "legacy"}
    experiment = Experiment(data={"dataset": "digits", "clients": 2}, model=model)
    assert set(Federation(experiment).learner.model.parameters.shapes) == {"body.weight", "body.bias"}
