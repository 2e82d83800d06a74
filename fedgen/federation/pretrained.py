"""The settings that a pretrained model implies: a pinned revision, its tokenizer and its image format."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import asdict
from pathlib import Path
from types import MappingProxyType
from typing import Any

from fedgen import registry
from fedgen.basics.json_types import Json, Table
from fedgen.custom import objects
from fedgen.custom.weight_copies import is_hugging_face
from fedgen.data.adapter_files import ADAPTER_CONFIG, read_adapter
from fedgen.data.embeddings import build_component
from fedgen.data.hub import HubSnapshot, settings_in, versions
from fedgen.data.hub_datasets import dataset_revision
from fedgen.data.hub_images import HubImages
from fedgen.data.own_images import OwnImages
from fedgen.errors import SettingError
from fedgen.federation.quantisation import model_folder
from fedgen.files.folders import data_folder
from fedgen.models.hub.images import ImageFormat
from fedgen.models.pretrained import from_folder
from fedgen.settings.choice import Choice, name_of
from fedgen.settings.experiment import Experiment
from fedgen.settings.sections import ModelSection

READERS = ("encoder", "tokenizer")
"""Parameters of data sets that may name a pretrained model."""


NEWEST: Mapping[str, str] = MappingProxyType({})

DATASETS = "datasets/"
"""The prefix of a data set among revisions by name, as on the Hub, where a model may have the same name."""


def pin_revisions(
    experiment: Experiment, revisions: Mapping[str, str] = NEWEST, resizings: dict[str, Table] | None = None
) -> Experiment:
    """Pin and fetch each pretrained model (at `revisions`, else the newest).

    The data set gets the model's tokenizer, unless it names one of its own. One from the Hub is pinned too.
    `resizings` keeps the sizes of images between calls, as finding them reads every file.
    """
    experiment = _pin_dataset(experiment, revisions)
    model = experiment.model
    dataset = experiment.data.dataset

    # 1. The model.
    snapshot = None
    if registry.is_pretrained(model.name):
        snapshot = HubSnapshot.of(model.name, model.params["revision"] or revisions.get(model.name), weights=False)
        _check_is_no_adapter(model.name, str(snapshot.folder))
    elif model.name == "transformers":
        _check_is_no_adapter(model.params["folder"], model.params["folder"])

    # 2. The data set's tokenizer or encoder, and the size of its images.
    dataset_settings = _tokenizer_settings(experiment, snapshot)
    reader = None
    for key in READERS:
        name = str(dataset.params.get(key, ""))
        if registry.is_pretrained(name) and not dataset_settings:
            reader = HubSnapshot.of(name, dataset.params["revision"] or revisions.get(name))
            dataset_settings = {"revision": reader.revision}
    input_model = reader or snapshot  # the first model that gets the samples
    if input_model:
        resizings = {} if resizings is None else resizings
        key = repr((dataset, input_model, experiment.runtime.data_dir))
        if key not in resizings:
            resizings[key] = _resize_settings(dataset.model_dump(), input_model, experiment)
        dataset_settings |= resizings[key]

    # 3. The settings that change, including the revisions of further encoders.
    changes: dict[str, Table] = {}
    if snapshot and model.params["revision"] != snapshot.revision:
        changes["model"] = {"revision": snapshot.revision}
    if any(dataset.params.get(key) != value for key, value in dataset_settings.items()):
        changes["data"] = {"dataset": {**dataset.model_dump(), **dataset_settings}}
    method = experiment.training.method
    if (encoder := _sample_encoder(experiment)) and not encoder.params.get("revision"):
        revision = HubSnapshot.of(encoder.name, revisions.get(encoder.name)).revision
        pinned = {**encoder.model_dump(), "revision": revision}
        changes["training"] = {"method": {**method.model_dump(), "encoder": pinned}}
    if (encoder := _data_encoder(experiment)) and not encoder.params.get("revision"):
        revision = HubSnapshot.of(encoder.name, revisions.get(encoder.name)).revision
        changes.setdefault("data", {})["encoder"] = {**encoder.model_dump(), "revision": revision}
    return experiment.replace(**changes) if changes else experiment


def _tokenizer_settings(experiment: Experiment, snapshot: HubSnapshot | None) -> Table:
    """Return the settings that give the data set the model's tokenizer, or {} if it does not take that."""
    model = experiment.model
    dataset = experiment.data.dataset
    if snapshot is not None:
        if "tokenizer" in dataset.params and _takes_tokenizer(experiment, snapshot):
            return {"tokenizer": model.name, "revision": snapshot.revision}
        return {}
    if dataset.name != "chat" or dataset.params["tokenizer"] != "model":
        return {}
    if model.name == "transformers":
        return {"tokenizer": "transformers", "parameters": {"folder": model.params["folder"]}}
    home = _home_of(model.name)
    if not home:
        return {}
    return {"tokenizer": home, "revision": HubSnapshot.of(home, dataset.params["revision"], weights=False).revision}


def _home_of(name: str) -> str:
    """Return the hub name or folder from which a model that was passed as an object has been loaded, or ""."""
    held = objects.lookup(name)
    if held is None or not is_hugging_face(held.value):
        return ""
    home = str(held.value.config.name_or_path)
    return f"./{home}" if home and "/" not in home and Path(home).is_dir() else home


def hub_dataset(experiment: Experiment) -> Choice | None:
    """Return the data set from the Hub that an experiment reads or encodes, if it has one."""
    dataset = experiment.data.dataset
    named = dataset.params["dataset"] if dataset.name == "encoded" else dataset.model_dump()
    return Choice.model_validate(named) if registry.is_hub_dataset(str(name_of(named))) else None


def _pin_dataset(experiment: Experiment, revisions: Mapping[str, str]) -> Experiment:
    if (source := hub_dataset(experiment)) is None:
        return experiment
    given = source.params.get("revision")
    revision = dataset_revision(source.name, given or revisions.get(f"{DATASETS}{source.name}"))
    if revision == given:
        return experiment
    pinned = {**source.model_dump(), "revision": revision}
    outer = experiment.data.dataset
    is_encoded = outer.name == "encoded"
    return experiment.replace(data={"dataset": {**outer.model_dump(), "dataset": pinned} if is_encoded else pinned})


def _sample_encoder(experiment: Experiment) -> Choice | None:
    """Return the pretrained encoder with which the method evaluates generated samples, if it has one."""
    encoder = experiment.training.method.params.get("encoder")
    return Choice.model_validate(encoder) if registry.is_pretrained(str(name_of(encoder))) else None


def _data_encoder(experiment: Experiment) -> Choice | None:
    """Return `data.encoder` if it is a pretrained model."""
    encoder = experiment.data.encoder
    return encoder if encoder is not None and registry.is_pretrained(encoder.name) else None


def _check_is_no_adapter(name: str, folder: str) -> None:
    if (adapter := settings_in(folder, ADAPTER_CONFIG)) and not settings_in(folder, "config.json"):
        raise SettingError(
            f"model.name {name!r} is an adapter; set model.name = {adapter.get('base_model_name_or_path')!r}, "
            f'model.weights = {folder!r} and model.trained = "lora"'
        )


def check_has_no_adapter(model: ModelSection) -> None:
    """Refuse a new run whose model has an adapter, which transformers attaches whenever peft is installed."""
    folder = model_folder(model)
    if folder and settings_in(folder, ADAPTER_CONFIG):
        raise SettingError(
            f"the model in {folder!r} has an adapter beside its weights; move the files adapter_* into a folder of "
            "their own, and name that in model.weights to start from the adapter"
        )


def with_lora_settings(experiment: Experiment) -> Experiment:
    """Return the experiment with the settings that LoRA implies.

    An adapter in `model.weights` supplies the rank, alpha and target modules that are left at their defaults. Gossip
    peers start from the same adapter, because averaging different random matrices A would cancel them.
    """
    trained = experiment.model.trained
    if trained.name != "lora" or trained.params["legacy"]:
        return experiment
    if (adapter := read_adapter(experiment.model.weights)) is not None:
        defaults = registry.parameters(registry.find("subset", "lora"))().model_dump()
        implied = {
            key: value for key, value in asdict(adapter.settings).items() if trained.params[key] == defaults[key]
        }
        if trained.params["patterns"] != defaults["patterns"]:
            implied.pop("target_modules", None)
        experiment = experiment.replace(model={"trained": {**trained.model_dump(), **implied}})
    averages = registry.declared_class("method", experiment.training.method.name).traits.gradients
    if averages and experiment.federation.mode == "gossip":
        experiment = experiment.replace(gossip={"seed_agreement": True})
    return experiment


def _takes_tokenizer(experiment: Experiment, model: HubSnapshot) -> bool:
    """Return whether a text data set uses the model's tokenizer. Refuse one with a different vocabulary."""
    dataset = experiment.data.dataset
    name = dataset.params["tokenizer"]
    default = registry.parameters(registry.find("dataset", dataset.name)).model_fields["tokenizer"].default
    if name in (default, model.name):
        return True
    if ":" in name:
        return False
    if registry.is_pretrained(name):
        folder = str(HubSnapshot.of(name, dataset.params["revision"]).folder)
        vocabulary = from_folder("AutoTokenizer", folder).get_vocab()
        model_vocabulary = from_folder("AutoTokenizer", str(model.folder)).get_vocab()
        if vocabulary == model_vocabulary:
            return False
    raise SettingError(
        f"data.dataset.tokenizer = {name!r} differs from the tokenizer that {model.name!r} was trained with; leave it "
        "out, and the data set takes that of the model"
    )


def _resize_settings(table: Table, model: HubSnapshot, experiment: Experiment) -> Table:
    """Return the changes to a data set's settings that resize its image files for the model."""
    inner = table.get("dataset")
    if isinstance(inner, dict):  # that is encoded
        changed = _resize_settings(inner, model, experiment)
        return {"dataset": {**inner, **changed}} if changed else {}
    name = str(table["name"])
    if name != "images" and not registry.is_hub_dataset(name):
        return {}
    parameters: dict[str, Any] = {key: value for key, value in table.items() if key != "name"}
    images: OwnImages | HubImages = build_component("dataset", "data.dataset", name, parameters)
    size = images.size_within(data_folder(experiment.runtime.data_dir), ImageFormat.of(str(model.folder)).size)
    return {} if size is None or size == images.size else {"size": [*size]}


def named_in(experiment: Experiment) -> Iterator[HubSnapshot]:
    """Yield each pretrained model of a pinned experiment once."""
    params = experiment.data.dataset.params
    revisions = {experiment.model.name: experiment.model.params.get("revision")}
    revisions |= {str(params[key]): params["revision"] for key in READERS if key in params and "revision" in params}
    for encoder in filter(None, [_sample_encoder(experiment), _data_encoder(experiment)]):
        revisions[encoder.name] = encoder.params["revision"]
    for name, revision in revisions.items():
        if registry.is_pretrained(name):
            yield HubSnapshot.of(name, revision)


def pretrained_record(experiment: Experiment) -> dict[str, Json]:
    models: list[Json] = [snapshot.record() for snapshot in named_in(experiment)]
    record: dict[str, Json] = {"pretrained": {"models": models, "packages": versions()}} if models else {}
    if (source := hub_dataset(experiment)) is not None:
        record["hub_dataset"] = {"name": source.name, "revision": source.params["revision"]}
    return record
