"""Train on a table, and export the model."""

import json
from pathlib import Path

from safetensors.torch import save
from torch import nn

from fedgen.basics.json_types import Json
from fedgen.data.preparation import Preparation
from fedgen.plugins.tables.schema import Missing
from fedgen.plugins.tables.table_source import OwnTable
from fedgen.server.exports.export_model import write_model
from fedgen.server.exports.torch_program import layers_of
from fedgen.server.run.trained.trained_model import TrainedModel
from fedgen.server.store.file_names import WEIGHTS


def trained_on(path: Path, missing: Missing = "refuse", categorical: tuple[str, ...] = ()) -> TrainedModel:
    """A model from random weights, which reads samples as the rows of that table."""
    data = OwnTable(path=str(path), missing=missing, categorical=categorical).load(path.parent).single()
    preparation = Preparation.read(json.loads(json.dumps(Preparation.of(data).record())), "it")
    return TrainedModel(nn.Sequential(nn.Linear(data.x.shape[1], 2)), preparation, path.parent)


def exported(trained: TrainedModel) -> Path:
    origin: dict[str, Json] = {"client": None, "notice": "", "privacy": "none", "metrics": {}, "training": TRAINING}
    assert isinstance(trained.module, nn.Sequential)
    network: dict[str, Json] = {"layers": layers_of(trained.module, trained.preparation.example_data.x)}
    files = {WEIGHTS: save(trained.module.state_dict())}
    return write_model(trained.folder / "model", trained, (files, network), {**origin, "data": DATA}, {})


DATA: Json = {"dataset": "table", "sha256": None}

TRAINING: Json = {
    **{"name": "it", "method": "sgd", "mode": "star", "participants": 1, "rounds": 1},
    "experiment": {"model": {"name": "logistic"}, "training": {"method": {"name": "sgd"}}},
}
