"""With `training.method = "local"`, every client trains alone and is evaluated with its own model."""

import json

import numpy as np
import pytest
import torch
from messages import missing
from torch.nn import functional

import fedgen
from fedgen.errors import SettingError
from fedgen.federation import Federation

LOCAL = {"method": "local", "steps": 2, "batch_size": 2000, "optimizer": {"lr": 0.5}}


@pytest.mark.ci
def test_each_client_descends_on_its_own_samples_without_traffic(tiny, run_in):
    experiment = tiny(data={"clients": 3, "partition": "dirichlet"}, training=LOCAL, federation={"cohort": 3})
    result, federation = run_in(experiment), Federation(experiment)
    x, y = federation.dataset.x, federation.dataset.y
    accuracies = []
    for client, shard in enumerate(federation.shards):
        module = federation.learner.model.fresh()
        optimizer = torch.optim.SGD(module.parameters(), lr=0.5)
        for _ in range(4):
            optimizer.zero_grad()
            functional.cross_entropy(module(x[shard]), y[shard]).backward()
            optimizer.step()
        expected = module(federation.dataset.test_x).detach().softmax(1)
        found = fedgen.predict(result, federation.dataset.test_x, client=client).probabilities
        np.testing.assert_allclose(found, expected, atol=1e-5)
        accuracies.append(float((expected.argmax(1) == federation.dataset.test_y).double().mean()))
    assert result.metrics["accuracy"] == pytest.approx(np.mean(accuracies))
    assert result.metrics["worst_accuracy"] == pytest.approx(min(accuracies))
    assert all(record.bytes.up == record.bytes.down == 0 for record in result.records)
    with pytest.raises(SettingError, match="--client"):
        result.predict(x[:1])


@pytest.mark.ci
def test_the_card_of_a_client_names_its_local_test_set(tiny, run_in, tmp_path, monkeypatch):
    monkeypatch.setattr("fedgen.server.exports.export_model.program_of", lambda *_: None)  # tracing takes seconds
    result = run_in(tiny(data={"client_test": 0.2}, training=LOCAL))
    assert "client_accuracy" in result.metrics
    folder = fedgen.export(result.folder, tmp_path / "own", client=2)
    assert "local test set of client 2" in json.loads((folder / "card.json").read_text())["measured_on"]
    assert "local test set of client 2" in (folder / "README.md").read_text()
    common = fedgen.export(run_in(tiny(), "sgd").folder, tmp_path / "common")
    assert f"{len(Federation(tiny()).dataset.test_y)} test samples" in (common / "README.md").read_text()


def test_all_clients_train_by_default():
    assert fedgen.Experiment(training={"method": "local"}).cohort_size == fedgen.Experiment().data.clients


def test_settings_for_updates_are_refused(tiny):
    with pytest.raises(SettingError) as caught:
        Federation(tiny(training=LOCAL, aggregation={"rule": "median"}))
    assert not missing(str(caught.value), "aggregation.rule", "local")
