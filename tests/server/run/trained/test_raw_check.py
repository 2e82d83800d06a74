"""A run with the user's module is degraded if `result.model()` disagrees with what was scored, and only then."""

import json
from dataclasses import replace

import pytest
import torch
from messages import missing
from PIL import Image
from torch import nn
from torch.utils.data import TensorDataset

import fedgen
from fedgen.data.torch_sets import imported

X = 5 + 3 * torch.randn(60, 1, 4, 4, generator=torch.Generator().manual_seed(0))
BYTES = (10 * X).clamp(0, 255).to(torch.uint8)
Y = torch.tensor([0, 1, 3])[torch.arange(60) % 3]


class Net(nn.Module):
    def __init__(self, middle=None, scale=1, outputs=4):
        super().__init__()
        torch.manual_seed(0)
        self.scale = scale
        self.layers = nn.Sequential(nn.Conv2d(1, 4, 3), middle or nn.ReLU(), nn.Flatten(), nn.Linear(16, outputs))

    def forward(self, x):
        return self.layers(x if self.scale == 1 else x / self.scale)


def run(folder, net=None, samples=None, **tables):
    samples = samples or TensorDataset(X, Y)
    given = {
        "data": {"dataset": samples, "clients": 3, "partition": "iid"},
        "model": {"name": net or Net()},
        "training": {"optimizer": {"name": "sgd", "lr": 0.05}},
        "federation": {"rounds": 2, "cohort": 1.0},
        "runtime": {"backend": "serial"},
        "tracking": {"report": False},
    }
    tables = {name: given.get(name, {}) | tables.get(name, {}) for name in given | tables}
    return fedgen.run(fedgen.Experiment(**tables), folder)


class Unsaved(Net):
    """Leaves its last layer out of its state dict."""

    def state_dict(self, **options):
        return {name: value for name, value in super().state_dict(**options).items() if "layers.3" not in name}


@pytest.mark.ci
def test_state_that_is_not_saved_degrades_the_run_also_after_a_resume(tmp_path):
    result = run(tmp_path, Unsaved(), training={"epochs": 5})
    for each in (result, fedgen.Result.open(tmp_path), fedgen.resume(tmp_path, rounds=3)):
        assert each.state == "degraded"
        assert not missing(each.message, "result.model()", "state_dict()")
        assert each.message.count("state_dict()") == 1
    assert "model_mismatch" in [
        json.loads(line)["event"] for line in (tmp_path / "events.jsonl").read_text().splitlines()
    ]


@pytest.mark.ci
def test_renumbered_labels_would_degrade_the_run(tmp_path, monkeypatch):
    def as_ranks(name, y, x, receiver):
        return replace(imported.imported_targets(name, y, [x], False, 5), are_ranks=False)

    monkeypatch.setattr(imported, "own_targets", as_ranks)
    result = run(tmp_path)
    assert result.state == "degraded"
    assert not missing(result.message, "target 3", "against 2")


@pytest.mark.ci
def test_scaled_bytes_would_degrade_the_run(tmp_path, monkeypatch):
    monkeypatch.setattr(imported, "samples_of", lambda x, byte_form: x / 255)
    result = run(tmp_path, Net(scale=25), TensorDataset(BYTES, Y))
    assert result.state == "degraded"
    assert not missing(result.message, "other outputs", "raw test samples")


class AlwaysDropping(nn.Module):
    def forward(self, x):
        return nn.functional.dropout(x, 0.5)


class Drawn(torch.utils.data.Dataset):
    def __init__(self, transform):
        self.transform = transform

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return self.transform(index), Y[index]


def noisy(index):
    return X[index] + torch.randn(1, 4, 4)


def unseeded(index):
    generator = torch.Generator()
    generator.seed()
    return X[index] + torch.randn(1, 4, 4, generator=generator)


def compute_loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0] + torch.randn_like(batch[0])), batch[1])


HARMLESS = {
    "dropout in evaluation": {"net": Net(AlwaysDropping())},
    "statistics of the batch": {"net": Net(nn.BatchNorm2d(4, track_running_stats=False))},
    "random transforms": {"samples": Drawn(noisy), "data": {"standardise": True, "augment": ["flip"]}},
    "unseeded transforms": {"samples": Drawn(unseeded)},
    "random bytes": {"net": Net(scale=25), "samples": Drawn(lambda index: noisy(index).abs().byte())},
    "standardised bytes": {"net": Net(scale=2), "samples": TensorDataset(BYTES, Y), "data": {"standardise": True}},
    "scaled bytes": {"samples": TensorDataset(BYTES, Y)},
    "Pillow": {"samples": Drawn(lambda index: Image.fromarray(BYTES[index, 0].numpy()))},
    "float64": {"samples": TensorDataset(X.double() + 1e9, Y), "data": {"standardise": True}},
    "renumbered": {"net": Net(outputs=3)},
    "bf16": {"training": {"precision": "bf16"}},
    "gossip": {"federation": {"mode": "gossip"}, "gossip": {"topology": "ring"}},
    "personal": {"net": Net(nn.BatchNorm2d(4)), "training": {"method": "fedbn"}, "data": {"client_test": 0.2}},
    "normalised by GGEUR": {"training": {"wrappers": [{"name": "ggeur", "start": "none", "normalise": True}]}},
    "random loss": {"training": {"compute_loss": compute_loss}},
}


@pytest.mark.ci
@pytest.mark.release(unless=["personal"])
@pytest.mark.parametrize("name", HARMLESS)
def test_there_is_no_false_alarm(name, tmp_path):
    result = run(tmp_path, **HARMLESS[name])
    assert (result.state, result.saved_metrics is None) == ("completed", False), result.message
