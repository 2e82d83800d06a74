"""`extra_loss`, `Model.features` and `model.weights` find the same head."""

import pytest
import torch
from safetensors.torch import save_file
from torch import nn
from torch.nn.functional import linear, normalize

from fedgen.federation import Federation


class Net(nn.Module):
    """Has a parameter of its own, as a ViT does, and creates its head first."""

    def __init__(self, is_cosine=False, outputs=10):
        super().__init__()
        self.head = nn.Linear(5, outputs, bias=False)
        self.body = nn.Sequential(nn.Flatten(), nn.Linear(64, 7), nn.ReLU(), nn.Linear(7, 5))
        self.position, self.scale = nn.Parameter(torch.zeros(8, 8)), nn.Parameter(torch.ones(()))
        self.is_cosine = is_cosine

    def features(self, x):
        features = self.body(x + self.position)
        return normalize(features) if self.is_cosine else features

    def forward(self, x):
        features = self.features(x)
        if self.is_cosine:
            return self.scale * linear(features, normalize(self.head.weight).to(x))
        return self.scale * self.head(features)


def layers():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 7), nn.ReLU(), nn.Linear(7, 5), nn.ReLU(), nn.Linear(5, 10))


def train_with_penalty(experiment):
    """Return a client's trained weights, and the widths of the features and outputs that the penalty has got."""
    federation, widths = Federation(experiment), set()

    def penalty(features, outputs, y):
        widths.add((features.shape[-1], outputs.shape[-1]))
        return features.square().sum(1) + outputs.square().mean(1)

    start = federation.learner.model.initial(federation.streams, 0)
    block = federation.block(torch.tensor([0]), start, {}, 0)
    return federation.learner.trainer.train(block, extra_loss=penalty).rows, widths


@pytest.mark.covering_set
@pytest.mark.parametrize("trained", ["all", "lora"])
@pytest.mark.parametrize("is_cosine", [False, True])
def test_features_are_the_inputs_of_the_head(tiny, is_cosine, trained):
    federation = Federation(tiny(model={"name": Net, "is_cosine": is_cosine, "trained": trained}))
    model, x = federation.learner.model, federation.dataset.x[:3]
    row = model.initial(federation.streams, 0)
    torch.testing.assert_close(model.features(row, x), model.module_at(row).features(x))


@pytest.mark.ci
@pytest.mark.parametrize(
    ("model", "engine", "width"),
    [
        ({"name": Net}, "vmap", 5),
        ({"name": Net, "is_cosine": True}, "vmap", 5),
        ({"name": layers, "head": ["3", "5"]}, "stacked", 7),
    ],
)
def test_all_engines_give_a_term_the_same_features(tiny, model, engine, width):
    rows, widths = train_with_penalty(tiny(model=model, training={"engine": engine}))
    expected, sequential_widths = train_with_penalty(tiny(model=model, training={"engine": "sequential"}))
    assert widths == sequential_widths == {(width, 10)}
    torch.testing.assert_close(rows, expected)


@pytest.mark.ci
def test_weights_skip_a_cosine_head_for_other_classes(tiny, tmp_path):
    saved = Net(is_cosine=True, outputs=100).state_dict()
    save_file(saved, path := tmp_path / "start.safetensors")
    module = Federation(tiny(model={"name": Net, "is_cosine": True, "weights": str(path)})).learner.model.module
    assert torch.equal(module.body[1].weight, saved["body.1.weight"])


class RefusesFreezing(nn.Linear):
    def __init__(self):
        super().__init__(64, 10)

    def forward(self, x):
        if self.weight.requires_grad is False and torch.is_grad_enabled():  # as in the trial that finds the head
            raise ValueError("the weights are frozen")
        return super().forward(x.flatten(1))


def test_a_failed_trial_stops_no_run_that_trains_all_layers(tiny):
    assert Federation(tiny(model={"name": RefusesFreezing})).learner.model.last_layer == {"weight", "bias"}
