"""The settings of a data set that follow from a pretrained model."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from fedgen import Experiment
from fedgen.data import hub_models
from fedgen.federation.defaults import implied_settings
from fedgen.federation.defaults.hub_revisions import pin_revisions


def test_planning_compares_vocabularies_without_large_weights(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    asks_for_weights = []

    def fetch(name: str, revision: str | None, weights: bool) -> hub_models.HubSnapshot:
        asks_for_weights.append(weights)
        return hub_models.HubSnapshot(name, "0" * 40, tmp_path)

    monkeypatch.setattr(hub_models, "_of_hub", fetch)
    monkeypatch.setattr(implied_settings, "from_folder", Mock())  # all tokenizers have the same vocabulary
    dataset = {"name": "tokenised", "train": "texts.csv", "test": "texts.csv", "tokenizer": "owner/large"}
    experiment = Experiment(data={"dataset": dataset}, model={"name": "owner/small"})
    snapshot = hub_models.HubSnapshot("owner/small", "1" * 40, tmp_path)
    with hub_models.without_loading_large_models():
        assert implied_settings.tokenizer_settings(experiment, snapshot) == {}
    assert asks_for_weights == [False]


def test_planning_pins_a_tokenizer_without_large_weights(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fetch = Mock(return_value=hub_models.HubSnapshot("owner/large", "0" * 40, tmp_path))
    monkeypatch.setattr(hub_models, "_of_hub", fetch)
    dataset = {"name": "tokenised", "train": "texts.csv", "test": "texts.csv", "tokenizer": "owner/large"}
    with hub_models.without_loading_large_models():
        pinned = pin_revisions(Experiment(data={"dataset": dataset}))
    assert pinned.data.dataset.params["revision"] == "0" * 40
    _, _, asks_for_weights = fetch.call_args.args
    assert not asks_for_weights
