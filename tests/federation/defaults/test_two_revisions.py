"""A run whose model and encoder are two commits of one repository."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from fedgen.data.hub_models import HubSnapshot
from fedgen.federation.defaults.hub_revisions import list_hub_models
from fedgen.server.run.resuming import run_record
from fedgen.settings.choice import Choice


def test_the_weights_of_both_commits_are_checked(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    hashes = {"old": "1", "new": "2"}
    monkeypatch.setattr(HubSnapshot, "of", lambda name, revision: HubSnapshot(name, revision, tmp_path))
    monkeypatch.setattr(HubSnapshot, "weights", property(lambda model: {"model.safetensors": hashes[model.revision]}))
    experiment = Mock()
    experiment.data.dataset.params = experiment.training.method.params = {}
    experiment.model = Choice.model_validate({"name": "owner/model", "revision": "old"})
    experiment.data.encoder = Choice.model_validate({"name": "owner/model", "revision": "new"})
    records = [
        {"name": model.name, "revision": model.revision, "sha256": model.weights}
        for model in list_hub_models(experiment)
    ]
    assert [record["revision"] for record in records] == ["old", "new"]

    def changed_model(records):
        return run_record.changed_pretrained_model({"pretrained": {"models": records}}, experiment)

    assert not changed_model(records)
    assert not changed_model(records[1:])  # as earlier versions recorded it
    assert not changed_model([{**records[1], "revision": "before the branch moved"}])
    hashes["old"] = "3"
    assert changed_model(records) == "owner/model"
