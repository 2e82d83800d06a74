"""The settings of a data set that follow from a pretrained model: its tokenizer, and the size of its images.

A `HubSnapshot` is the local folder of one commit, the `revision`, of a model from the Hugging Face Hub.
"""

from typing import TYPE_CHECKING, Any

from fedgen import registry
from fedgen.basics.json_types import Table
from fedgen.custom.origin import is_pretrained_model, names_custom_code
from fedgen.data.embedded.embeddings import build_component
from fedgen.data.hub_models import TOKENIZER_FILES, HubSnapshot, origin_of
from fedgen.data.loaded_revision import loaded_snapshot, small_files_of
from fedgen.errors import SettingError
from fedgen.federation.defaults.model_objects import load_custom_module
from fedgen.models.hub.images import ImageFormat
from fedgen.models.hub.pretrained import from_folder
from fedgen.settings.choice import Choice
from fedgen.settings.experiment import Experiment, data_folder_of

if TYPE_CHECKING:
    from fedgen.data.own_images import OwnImages
    from fedgen.data.vision.hub_images import HubImages


def tokenizer_settings(experiment: Experiment, snapshot: HubSnapshot | None) -> Table:
    """Return the settings that give the data set the model's tokenizer, or {} if its settings stay as they are.

    `snapshot` is that of the model, or None if `model.name` does not name a pretrained model.
    """
    if snapshot is not None:
        return _tokenizer_of_snapshot(experiment, snapshot)
    dataset = experiment.data.dataset
    names = ("chat",) if experiment.model.legacy_object else ("chat", "corpus", "tokenised")
    if dataset.name not in names or dataset.params["tokenizer"] != _default_tokenizer(dataset):
        return {}
    if experiment.model.name == "transformers" and dataset.name == "chat":  # a model in a local folder
        return {"tokenizer": "transformers", "parameters": {"folder": experiment.model.params["folder"]}}
    return _tokenizer_of_object(experiment)


def _default_tokenizer(dataset: Choice) -> object:
    return registry.parameters(registry.find("dataset", dataset.name)).model_fields["tokenizer"].default


def _tokenizer_of_snapshot(experiment: Experiment, snapshot: HubSnapshot) -> Table:
    has_texts = "tokenizer" in experiment.data.dataset.params
    if has_texts and _takes_model_tokenizer(experiment, snapshot):
        return {"tokenizer": experiment.model.name, "revision": snapshot.revision}
    return {}


def _takes_model_tokenizer(experiment: Experiment, snapshot: HubSnapshot) -> bool:
    """Return whether a text data set uses the model's tokenizer. Refuse one with a different vocabulary."""
    dataset = experiment.data.dataset
    name = dataset.params["tokenizer"]
    if name in (_default_tokenizer(dataset), snapshot.name):
        return True
    if names_custom_code(name):
        return False  # the data set keeps the user's tokenizer, which cannot be compared
    if registry.is_pretrained(name):
        folder = str(HubSnapshot.of_small_files(name, dataset.params["revision"]).folder)
        vocabulary = from_folder("AutoTokenizer", folder).get_vocab()
        model_vocabulary = from_folder("AutoTokenizer", str(snapshot.folder)).get_vocab()
        if vocabulary == model_vocabulary:
            return False  # it keeps its own tokenizer, which fits the model
    raise SettingError(
        f"data.dataset.tokenizer = {name!r} differs from the tokenizer that {snapshot.name!r} was trained with; leave "
        "it out, and the data set takes that of the model"
    )


def _tokenizer_of_object(experiment: Experiment) -> Table:
    """Return the settings for the tokenizer of a model that the user has loaded, or {} if its files have none."""
    model: Any = load_custom_module(experiment.model)
    origin = origin_of(model.config) if is_pretrained_model(model) else ""
    if not origin:
        return {}
    if revision := experiment.data.dataset.params["revision"]:
        snapshot = small_files_of(model, revision)
    else:
        snapshot = loaded_snapshot(model, TOKENIZER_FILES, remedy="name the model's revision in data.dataset.revision")
    has_tokenizer = any((snapshot.folder / name).exists() for name in TOKENIZER_FILES)
    return {"tokenizer": origin, "revision": snapshot.revision} if has_tokenizer else {}


def resize_settings(table: Table, snapshot: HubSnapshot, experiment: Experiment) -> Table:
    """Return the changes to `table`, the settings of a data set, that resize its image files for the model."""
    inner = table.get("dataset")
    if isinstance(inner, dict):  # the data set "encoded" wraps another one
        changed = resize_settings(inner, snapshot, experiment)
        return {"dataset": {**inner, **changed}} if changed else {}
    name = str(table["name"])
    if name != "images" and not registry.is_hub_dataset(name):
        return {}
    parameters: dict[str, Any] = {key: value for key, value in table.items() if key != "name"}
    images: OwnImages | HubImages = build_component("dataset", "data.dataset", name, parameters)
    model_input_size = ImageFormat.of(str(snapshot.folder)).size
    # Images of one size keep it unless the model's is smaller. Arrays, which are not resized, give None.
    size = images.size_within(folder=data_folder_of(experiment), largest=model_input_size)
    if size is None or size == images.size:
        return {}
    return {"size": [*size]}
