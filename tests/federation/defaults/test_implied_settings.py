"""The settings of a data set that follow from a pretrained model."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from fedgen import Experiment
from fedgen.data import hub_models
from fedgen.federation.defaults import implied_settings
from fedgen.federation.defaults.hub_revisions import pin_revisions


@pytest.fixture
def fetch_weights(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Let the hub have a tokenizer for every name, and return what would fetch weights."""
    folder = tmp_path / ("0" * 40)
    folder.mkdir()
    (folder / "tokenizer.json").touch()
    monkeypatch.setattr(hub_models, "_download_small_files", lambda name, revision: folder)
    monkeypatch.setattr(hub_models, "_of_hub", fetch := Mock())
    return fetch


DATASET = {"name": "tokenised", "train": "texts.csv", "test": "texts.csv", "tokenizer": "owner/large"}


def test_vocabularies_are_compared_without_weights(
    fetch_weights: Mock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(implied_settings, "from_folder", Mock())  # all tokenizers have the same vocabulary
    experiment = Experiment(data={"dataset": DATASET}, model={"name": "owner/small"})
    snapshot = hub_models.HubSnapshot("owner/small", "1" * 40, tmp_path)
    assert implied_settings.tokenizer_settings(experiment, snapshot) == {}
    fetch_weights.assert_not_called()


def test_a_tokenizer_is_pinned_without_weights(fetch_weights: Mock) -> None:
    pinned = pin_revisions(Experiment(data={"dataset": DATASET}))
    assert pinned.data.dataset.params["revision"] == "0" * 40
    fetch_weights.assert_not_called()
