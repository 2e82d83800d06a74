"""The settings of a data set that follow from a pretrained model: its tokenizer, and the size of its images.

A `HubSnapshot` is the local folder of one commit, the `revision`, of a model from the Hugging Face Hub.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fedgen import registry
from fedgen.basics.json_types import Table
from fedgen.custom import objects
from fedgen.custom.origin import names_custom_code
from fedgen.custom.weight_copies import is_hugging_face
from fedgen.data.embeddings import build_component
from fedgen.data.hub import HubSnapshot
from fedgen.data.hub_images import HubImages
from fedgen.data.own_images import OwnImages
from fedgen.errors import SettingError
from fedgen.files.folders import data_folder
from fedgen.models.hub.images import ImageFormat
from fedgen.models.pretrained import from_folder
from fedgen.settings.experiment import Experiment


def tokenizer_settings(experiment: Experiment, snapshot: HubSnapshot | None) -> Table:
    """Return the settings that give the data set the model's tokenizer, or {} if it does not take that."""
    model = experiment.model
    dataset = experiment.data.dataset
    if snapshot is not None:
        if "tokenizer" in dataset.params and _takes_model_tokenizer(experiment, snapshot):
            return {"tokenizer": model.name, "revision": snapshot.revision}
        return {}
    # The model is a local folder or an object. Only the data set "chat" can take the tokenizer of such a model.
    if dataset.name != "chat" or dataset.params["tokenizer"] != "model":
        return {}
    if model.name == "transformers":
        return {"tokenizer": "transformers", "parameters": {"folder": model.params["folder"]}}
    origin = _find_origin(model.name)
    if not origin:
        return {}
    return {"tokenizer": origin, "revision": HubSnapshot.of(origin, dataset.params["revision"], weights=False).revision}


def _takes_model_tokenizer(experiment: Experiment, model: HubSnapshot) -> bool:
    """Return whether a text data set uses the model's tokenizer. Refuse one with a different vocabulary."""
    dataset = experiment.data.dataset
    name = dataset.params["tokenizer"]
    default = registry.parameters(registry.find("dataset", dataset.name)).model_fields["tokenizer"].default
    if name in (default, model.name):
        return True
    if names_custom_code(name):
        return False  # the data set keeps the user's tokenizer, which cannot be compared
    if registry.is_pretrained(name):
        folder = str(HubSnapshot.of(name, dataset.params["revision"]).folder)
        vocabulary = from_folder("AutoTokenizer", folder).get_vocab()
        model_vocabulary = from_folder("AutoTokenizer", str(model.folder)).get_vocab()
        if vocabulary == model_vocabulary:
            return False  # it keeps its own tokenizer, which fits the model
    raise SettingError(
        f"data.dataset.tokenizer = {name!r} differs from the tokenizer that {model.name!r} was trained with; leave it "
        "out, and the data set takes that of the model"
    )


def _find_origin(name: str) -> str:
    """Return the hub name or folder from which a model that was passed as an object has been loaded, or ""."""
    passed_object = objects.lookup(name)
    if passed_object is None or not is_hugging_face(passed_object.value):
        return ""
    origin = str(passed_object.value.config.name_or_path)
    is_bare_folder_name = origin and "/" not in origin and Path(origin).is_dir()
    return f"./{origin}" if is_bare_folder_name else origin


def resize_settings(table: Table, model: HubSnapshot, experiment: Experiment) -> Table:
    """Return the changes to `table`, the settings of a data set, that resize its image files for the model."""
    inner = table.get("dataset")
    if isinstance(inner, dict):  # the data set "encoded" wraps another one
        changed = resize_settings(inner, model, experiment)
        return {"dataset": {**inner, **changed}} if changed else {}
    name = str(table["name"])
    if name != "images" and not registry.is_hub_dataset(name):
        return {}
    parameters: dict[str, Any] = {key: value for key, value in table.items() if key != "name"}
    images: OwnImages | HubImages = build_component("dataset", "data.dataset", name, parameters)
    size = images.size_within(data_folder(experiment.runtime.data_dir), ImageFormat.of(str(model.folder)).size)
    return {} if size is None or size == images.size else {"size": [*size]}
