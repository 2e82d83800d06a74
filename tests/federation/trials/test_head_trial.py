"""The trial that finds the head of a custom module."""

import pytest
from torch import Tensor, nn
from torch.nn.utils import prune

from fedgen import Experiment, SettingError, registry
from fedgen.federation import Federation
from fedgen.federation.notes.module_notes import module_notes
from fedgen.methods.fedrep import FedRep
from fedgen.migrations.apply_history import complete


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


class CustomFedRep(FedRep):
    """A method whose name does not show that it uses the head."""


@pytest.mark.parametrize("method", ["fedrep", f"{__name__}:CustomFedRep"], ids=["built-in", "custom"])
def test_a_registered_model_gets_its_head_and_a_stored_run_keeps_its_own(
    method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(registry._MEMBERS["model"], "with_closure", NetworkWithClosure)
    experiment = Experiment(data={"dataset": "digits", "clients": 2}, model="with_closure", training={"method": method})
    assert Federation(experiment).learner.model.last_layer == {"head.weight", "head.bias"}

    tables = experiment.model_dump()
    del tables["model"]["head"]  # as version 0.4 stored them
    stored = Federation(Experiment(**complete(tables)))
    assert any("head.weight" in note for note in module_notes(stored))
    assert stored.learner.model.last_layer == {"body.weight", "body.bias"}


class NetworkWithSkip(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Linear(64, 10)
        self.head = nn.Linear(10, 10)

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.body(x.flatten(1))
        return hidden + 0.5 * self.head(hidden).relu()


class SideBySide(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Linear(64, 10)
        self.head = nn.Linear(64, 10)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(x.flatten(1)) + self.body(x.flatten(1)).relu()


@pytest.mark.parametrize("method", ["fedrep", f"{__name__}:CustomFedRep"], ids=["built-in", "custom"])
@pytest.mark.parametrize("network", ["NetworkWithSkip", "SideBySide"])
def test_fedrep_takes_the_layer_used_last_and_warns_if_there_is_none(network: str, method: str) -> None:
    data = {"dataset": "digits", "clients": 2}
    federation = Federation(Experiment(data=data, model=f"{__name__}:{network}", training={"method": method}))
    assert federation.learner.model.last_layer == {"head.weight", "head.bias"}
    assert any("model.head" in note for note in module_notes(federation)) == (network == "SideBySide")


def with_frozen_stem() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 64).requires_grad_(False), SideBySide())


@pytest.mark.parametrize("head", ["auto", "legacy"])
def test_a_frozen_layer_is_no_body_for_fedrep(head: str) -> None:
    model = {"name": f"{__name__}:with_frozen_stem", "head": head}
    federation = Federation(Experiment(data={"clients": 2}, model=model, training={"method": "fedrep"}))
    assert federation.learner.model.last_layer == {"2.head.weight", "2.head.bias"}
    assert any("side by side" in note for note in module_notes(federation))


def test_with_compute_loss_fedrep_asks_for_the_head_of_layers_side_by_side() -> None:
    def compute_loss(model: nn.Module, batch: list[Tensor]) -> Tensor:
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    training = {"method": "fedrep", "compute_loss": compute_loss}
    experiment = Experiment(data={"clients": 2}, model=f"{__name__}:SideBySide", training=training)
    with pytest.raises(SettingError, match=r"model\.head"):
        Federation(experiment)
    named = Federation(experiment.replace(model={"head": "head"}))
    assert named.learner.model.last_layer == {"head.weight", "head.bias"}
