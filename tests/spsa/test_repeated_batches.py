"""Under `training.compute_loss`, the passes of a round share one reading of the batch."""

import random
from contextlib import nullcontext

import pytest
import torch
from torch.nn.functional import cross_entropy

import fedgen
from fedgen import Experiment

X = torch.randn(32, 6, generator=torch.Generator().manual_seed(0))
COLLATED = []


def collate(samples):
    COLLATED.append(len(samples))
    x = torch.stack(samples)
    return {"x": x + 0.1 * random.random() * torch.randn_like(x), "y": [int(row[0] > 0) for row in samples]}


def spoiling_loss(model, batch):
    x = batch.pop("x").mul_(1 + random.random())
    batch["y"].reverse()
    return cross_entropy(model(x.flip(0) + 0.1 * torch.randn_like(x)), torch.tensor(batch["y"]))


def network():
    return torch.nn.Linear(6, 2)


@pytest.mark.ci
@pytest.mark.parametrize("is_copyable", [True, False])
@pytest.mark.parametrize("mode", ["star", "gossip"])
def test_a_batch_is_read_once_and_gives_the_weights_of_repeated_readings(mode, is_copyable, tmp_path, monkeypatch):
    experiment = Experiment(
        data={
            "train": {"north": [*X[:12]], "south": [*X[12:24]]},
            "test": [*X[24:]],
            "validation": 0,
            "collate": collate
            if is_copyable
            else lambda samples: collate(samples) | {"rest": (row for row in samples)},
        },
        model=network,
        training={
            "method": {"name": "spsa", "samples": 4},
            "compute_loss": spoiling_loss,
            "optimizer": {"lr": 0.05},
            "batch_size": 12,
        },
        federation={"mode": mode, "rounds": 3},
        runtime={"backend": "serial", "loader_workers": 0},
        tracking={"report": False},
    )

    def run(name):
        COLLATED.clear()
        return fedgen.run(experiment, tmp_path / name).model().weight, len(COLLATED)

    weights, readings = run("once")
    monkeypatch.setattr("fedgen.spsa.perturbed_losses.reading_batches_once", nullcontext)
    expected, repeated_readings = run("repeated")
    assert weights.equal(expected)
    assert repeated_readings - readings == (3 * 2 * 7 if is_copyable else 0)  # rounds, clients and further passes
