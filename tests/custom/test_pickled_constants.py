"""A pickled result keeps what the methods of its model read, unless that holds rows of samples."""

import pickle

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

import fedgen
from fedgen import Experiment


def rows():
    x = torch.randn(400, 12, generator=torch.Generator().manual_seed(0))
    return x, x[:, :3].argmax(1)


def data():
    x, y = rows()
    clients = [TensorDataset(x[start : start + 60], y[start : start + 60]) for start in range(0, 300, 60)]
    return {"train": clients, "test": TensorDataset(x[300:], y[300:])}


@pytest.mark.ci
@pytest.mark.parametrize("form", ["objects", "function", "compute_loss"])
def test_constants_stay_and_copies_of_a_clients_rows_do_not(form, tmp_path):
    x, y = rows()
    constants = {
        "temperatures": torch.tensor([1.0, 2.0, 3.0]) + 0.0625,
        "schedule": torch.linspace(0.001, 0.02, 1000),
        "short_schedule": torch.linspace(0.003, 0.05, 100),
        "matrix": torch.randn(5, 12),
        "projection": torch.randn(20, 12),
        "centre": x.mean(0),
        "prototypes": torch.randn(10, 12),
    }
    samples = {
        "copied": x[60:120].clone(),
        "scaled": x[120:180] / 255,
        "standardised": (x[180:240] - x.mean(0)) / x.std(0),
        "reshaped": x[240:243].reshape(3, 3, 4).clone(),
        "neighbours": (x[:60] - x.mean(0)) / x.std(0) + 1,
        "one": x[7].clone(),
        "labels": y[:60].clone(),
        "unread": x[:60].cumsum(1),
    }

    class Net(nn.Module):
        def __init__(self, **arrays):
            super().__init__()
            self.linear, self.names = nn.Linear(12, 3), [f"name of {number}" for number in range(12)]
            vars(self).update(arrays)

        def forward(self, x):
            return self.linear(x)

        def nearest(self, x):
            return torch.cdist(x, self.prototypes).argmin(1)

        def embed(self, x):
            return x @ self.projection.T, x @ self.neighbours.T

        def describe(self):
            copies = self.copied, self.scaled, self.standardised, self.reshaped, self.one, self.labels
            return self.temperatures, self.schedule, self.short_schedule, self.matrix, self.centre, self.names, copies

    def loss(model, batch):
        return cross_entropy(model(batch[0]), batch[1])

    experiment = Experiment(
        data={"dataset": data() if form == "objects" else data},
        model=Net(**constants, **samples),
        training={"compute_loss": loss} if form == "compute_loss" else {},
        federation={"rounds": 1},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    pickled = pickle.dumps(fedgen.run(experiment, tmp_path / "run"))
    found = {name for name, array in (constants | samples).items() if array.numpy().tobytes() in pickled}
    assert found == constants.keys()
    assert b"name of 11" in pickled
