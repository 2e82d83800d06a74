"""Frozen BatchNorm layers keep their running statistics."""

import re

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

import fedgen
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.models.builtin.resnet import ResNet


@pytest.fixture
def weights(tmp_path):
    """A ResNet whose statistics are not the initial ones."""
    torch.manual_seed(0)
    module = ResNet(depth=8).module((1, 8, 8), 10)
    for _ in range(10):
        module(torch.rand(16, 1, 8, 8))
    save_file(module.state_dict(), tmp_path / "start.safetensors")
    return tmp_path / "start.safetensors"


def moved(before, after):
    return {name.rpartition(".")[0] for name in before if "running" in name and not before[name].equal(after[name])}


@pytest.mark.ci
@pytest.mark.release(unless=["head-0"])
@pytest.mark.parametrize(
    ("trained", "layers"),
    [
        ("head", 0),
        ("lora", 0),
        ({"name": "names", "patterns": ["layer3.*"]}, 3),
        ("biases", 9),
        ({"name": "subspace", "size": 20}, 9),
    ],
)
def test_only_trained_layers_update_their_statistics(trained, layers, weights, tiny, run_in):
    result = run_in(tiny(model={"name": "resnet", "depth": 8, "weights": str(weights), "trained": trained}))
    assert len(moved(load_file(weights), load_file(result.folder / "model.safetensors"))) == layers


@pytest.mark.ci
def test_training_normalises_with_the_frozen_statistics(weights, tiny):
    model = {"name": "resnet", "depth": 8, "weights": str(weights), "trained": "head"}
    module = Federation(tiny(model=model)).learner.model.fresh()
    reference = ResNet(depth=8).module((1, 8, 8), 10).eval()
    reference.load_state_dict(load_file(weights))
    x = torch.rand(4, 1, 8, 8)
    torch.testing.assert_close(module.train()(x), reference(x))


class FreezesItsBody(nn.Sequential):
    def __init__(self):
        body = nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.BatchNorm1d(8, affine=False)).requires_grad_(False)
        super().__init__(body, nn.Linear(8, 8), nn.BatchNorm1d(8, affine=False), nn.Linear(8, 10))


def test_a_norm_without_parameters_follows_the_layer_before_it(tiny):
    layout = Federation(tiny(model={"name": FreezesItsBody})).learner.model.layout
    assert layout.statistics == {"2.running_mean", "2.running_var"}


@pytest.mark.ci
def test_a_run_from_before_the_setting_resumes_with_moving_statistics(weights, tiny, run_in, monkeypatch):
    model = {"name": "resnet", "depth": 8, "weights": str(weights), "trained": "head"}
    whole = run_in(tiny(model={**model, "frozen_statistics": False}, federation={"rounds": 3}), "whole")
    assert len(moved(load_file(weights), load_file(whole.folder / "model.safetensors"))) == 9
    with monkeypatch.context() as patch:
        patch.setattr("fedgen.federation.model.module_factory.freeze_statistics", lambda module: None)
        folder = run_in(tiny(model=model), "old").folder
    resolved = folder / "resolved.toml"
    resolved.write_text(re.sub(r"frozen_statistics = true\n", "", resolved.read_text()))
    assert fedgen.resume(folder, rounds=3).sha256 == whole.sha256


def in_evaluation_mode(part: str = "body"):
    body = nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.BatchNorm1d(8), nn.Dropout())
    if part == "norm":
        body[2].eval()
    else:
        body.eval().requires_grad_(part == "trained body")
    return nn.Sequential(body, nn.Linear(8, 10))


@pytest.mark.parametrize(
    ("model", "norm_trains", "dropout_trains"),
    [
        ({"part": "body"}, False, False),
        ({"part": "body", "frozen_dropout": True}, False, True),
        ({"part": "body", "frozen_statistics": False}, True, True),
        ({"part": "norm"}, False, True),
        ({"part": "trained body"}, True, True),  # as `from_pretrained` returns it
    ],
)
def test_norms_and_frozen_parts_stay_in_evaluation_mode(model, norm_trains, dropout_trains, tiny):
    model = Federation(tiny(model={"name": in_evaluation_mode, **model})).learner.model
    body = model.fresh().train()[0]
    assert (body[2].training, body[3].training) == (norm_trains, dropout_trains)
    assert bool(model.layout.statistics) == norm_trains


def dropout_in_evaluation_mode():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.Dropout().eval(), nn.Linear(8, 10))


def without_dropout():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.Identity(), nn.Linear(8, 10))


@pytest.mark.ci
def test_the_chosen_engine_applies_no_dropout_in_evaluation_mode(tiny, run_in):
    runs = [run_in(tiny(model={"name": each}), each.__name__) for each in (dropout_in_evaluation_mode, without_dropout)]
    torch.testing.assert_close(*(load_file(each.folder / "model.safetensors") for each in runs))


class Detaches(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(64, 8), nn.Linear(8, 10))

    def forward(self, x):
        with torch.no_grad():
            features = self[0](x.flatten(1))
        return self[1](features)


@pytest.mark.ci
def test_a_note_says_that_weight_decay_shrinks_layers_without_gradients(tiny):
    def notes_for(model, optimizer):
        return " ".join(notes(Federation(tiny(model={"name": model}, training={"optimizer": optimizer}))))

    assert "2 parameters, such as '0.weight', got no gradient" in notes_for(Detaches, "adamw")
    assert "no gradient" not in notes_for(Detaches, "adam") + notes_for(FreezesItsBody, "adamw")
