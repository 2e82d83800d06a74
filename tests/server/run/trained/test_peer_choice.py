"""A gossip run saves its median honest peer if the mean of the peers' models is clearly worse."""

import json
from statistics import median_high

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import fedgen
from fedgen.server.run.resuming.run_record import Recorded
from fedgen.server.run.trained.trained_model import StoredModels, preparation_of

X = torch.randn(900, 8, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long() + 2 * (X[:, 1] > 0)


def network(outputs=4):
    return nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, 32), nn.ReLU(), nn.Linear(32, outputs))


def experiment(y=Y, test_y=None, validation=0.2, agree=False, **tables):
    test = TensorDataset(X[700:], y[700:] if test_y is None else test_y)
    data = {"train": TensorDataset(X[:700], y[:700]), "test": test, "validation": validation}
    return fedgen.Experiment(
        data={**data, "clients": 9, "partition": "iid"},
        training={"optimizer": {"name": "adam", "lr": 0.01}, "steps": 30},
        federation={"mode": "gossip", "rounds": 3},
        gossip={"topology": "ring", "seed_agreement": agree},
        runtime={"backend": "serial"},
        **{"model": network, "tracking": {"report": False}, **tables},
    )


def accuracy(model):
    return (model(X[700:]).argmax(1) == Y[700:]).float().mean().item()


def has_weights_of(model, other):
    return all(map(torch.equal, model.parameters(), other.parameters(), strict=True))


@pytest.mark.release
def test_the_median_peer_is_saved_and_the_report_says_so(tmp_path):
    result = fedgen.run(experiment(tracking={"report": True}), tmp_path, progress=False)
    scores = result.records[-1].peers["validation_accuracy"]
    assert scores[result.saved_peer] == median_high(scores)
    assert has_weights_of(result.model(), result.model(client=result.saved_peer))
    assert accuracy(result.model()) == pytest.approx(result.saved_metrics["accuracy"])
    assert min(accuracy(result.model()), accuracy(result.model(best=True))) > result.metrics["accuracy"] - 0.05
    assert "median honest peer" in result.report.read_text()
    assert fedgen.Result.open(tmp_path).saved_peer == result.saved_peer

    recorded = Recorded.read(tmp_path)  # adapters are exported from the checkpoint
    stored = StoredModels.of(
        tmp_path, recorded.experiment({}), preparation_of(recorded, recorded.experiment({})).example_data
    )
    assert torch.equal(stored.row(), stored.row(result.saved_peer))


@pytest.mark.ci
@pytest.mark.parametrize("validation", [0.2, 0])
def test_the_test_samples_and_the_attackers_play_no_part(validation, tmp_path):
    attack = {"clients": [0, 1], "attack": "label_flip"}
    first, second = (
        fedgen.run(experiment(test_y=y, validation=validation, byzantine=attack), tmp_path / name, progress=False)
        for name, y in {"first": Y[700:], "second": 3 - Y[700:]}.items()
    )
    assert first.saved_peer == second.saved_peer >= 2


@pytest.mark.ci
def test_a_regression_has_a_relative_margin(tmp_path):
    model = {"name": lambda: network(outputs=1), "loss": nn.MSELoss(), "metrics": ["r_squared"]}
    result = fedgen.run(experiment(y=X[:, :1] * X[:, 1:2], model=model), tmp_path, progress=False)
    assert result.saved_metrics["loss"] < 1.5 * result.metrics["loss"]
    assert result.saved_peer is not None


def test_peers_that_agree_keep_the_mean(tmp_path):
    assert fedgen.run(experiment(agree=True), tmp_path, progress=False).saved_peer is None


def test_private_training_samples_choose_nothing(tmp_path):
    privacy = {"release": {"name": "local", "multiplier": 1e-6, "clip": 100.0}}
    assert fedgen.run(experiment(validation=0, privacy=privacy), tmp_path, progress=False).saved_peer is None


@pytest.mark.ci
@pytest.mark.parametrize("is_earlier", [True, False])
def test_a_finished_run_keeps_its_model(is_earlier, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        if is_earlier:
            patch.setattr("fedgen.server.run.trained.final_evaluation.choose_peer", lambda *arguments: None)
        first = fedgen.run(experiment(), tmp_path, progress=False)
    model = first.model()
    assert has_weights_of(fedgen.resume(tmp_path, experiment=experiment(), progress=False).model(), model)
    assert json.loads((tmp_path / "result.json").read_text())["saved_peer"] == first.saved_peer
    assert fedgen.resume(tmp_path, experiment=experiment(), rounds=4, progress=False).saved_peer is not None
