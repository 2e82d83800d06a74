"""Pins the models and the data set that an experiment takes from the Hub, and lists them for the run folder.

To *pin* a model or data set of the Hugging Face Hub is to write its commit into the settings as `revision`, so that
every process and every resume loads the same files. A `HubSnapshot` is the local folder of one such commit.

`pin_revisions` handles five things that may come from the Hub, in this order:

1. The data set.
2. The model.
3. The *preprocessor*, a tokenizer or an encoder that is a parameter of the data set. The data set's `revision` is then
   that of the preprocessor. A text data set takes the model's tokenizer by default (`implied_settings.py`).
4. The *evaluation encoder*, a parameter of the method, which embeds generated samples to score them.
5. The *data encoder*, `data.encoder`, which embeds the samples of any data set after it has been read.

The data set "encoded" has an encoder as its preprocessor, and wraps another data set, its parameter `dataset`:

    [data.dataset]
    name = "encoded"
    dataset = { name = "owner/images", revision = "..." }  # 1, with the commit of the data
    encoder = "owner/encoder"                              # 3
    revision = "..."                                       # the commit of that encoder
"""

from collections.abc import Iterator, Mapping
from types import MappingProxyType

from fedgen import registry
from fedgen.basics.json_types import Json, Table
from fedgen.data.hub_datasets import dataset_revision
from fedgen.data.hub_models import HubSnapshot, versions
from fedgen.federation.defaults.adapter_settings import check_is_no_adapter
from fedgen.federation.defaults.implied_settings import resize_settings, tokenizer_settings
from fedgen.settings.choice import Choice, name_of
from fedgen.settings.experiment import Experiment, with_values
from fedgen.settings.sections import ModelSection

PREPROCESSOR_KEYS = ("encoder", "tokenizer")
"""Parameters of data sets that may name a pretrained model."""

NO_REVISIONS: Mapping[str, str] = MappingProxyType({})

DATASETS = "datasets/"
"""The prefix of a data set in the keys of `revisions`, as a model may have the same name."""


def pin_revisions(
    experiment: Experiment,
    revisions: Mapping[str, str] = NO_REVISIONS,
    image_size_cache: dict[str, Table] | None = None,
) -> Experiment:
    """Pin and fetch all that comes from the Hub, and give the data set the model's tokenizer and image size.

    Args:
        experiment: The experiment. The revisions that it names stay.
        revisions: Name on the Hub -> the commit to use otherwise. Default: the newest.
        image_size_cache: A cache of the image sizes for several calls, as finding them reads every file.
    """
    if image_size_cache is None:
        image_size_cache = {}
    # The other steps may read the data set, so it is pinned first. Each returns the keys that change in its table.
    experiment = _pin_dataset(experiment, revisions)
    model_snapshot = _fetch_model(experiment.model, revisions)
    model_keys = _pin_model(experiment.model, model_snapshot)
    dataset_keys = _pin_preprocessing(experiment, model_snapshot, revisions, image_size_cache)
    training_keys = _pin_evaluation_encoder(experiment, revisions)
    encoder_keys = _pin_encoder(_data_encoder(experiment), revisions)
    tables = {"model": model_keys, "data": dataset_keys | encoder_keys, "training": training_keys}
    changes = {name: keys for name, keys in tables.items() if keys}
    return with_values(experiment, **changes) if changes else experiment


def _fetch_model(model: ModelSection, revisions: Mapping[str, str]) -> HubSnapshot | None:
    """Fetch a model of the Hub without its weights. Return None for any other model."""
    if registry.is_pretrained(model.name):
        snapshot = HubSnapshot.of(model.name, model.params["revision"] or revisions.get(model.name), weights=False)
        check_is_no_adapter(model.name, str(snapshot.folder))
        return snapshot
    if model.name == "transformers":  # a model in a local folder
        check_is_no_adapter(model.params["folder"], model.params["folder"])
    return None


def _pin_model(model: ModelSection, snapshot: HubSnapshot | None) -> Table:
    if snapshot is None or model.params["revision"] == snapshot.revision:
        return {}
    return {"revision": snapshot.revision}


def _pin_preprocessing(
    experiment: Experiment,
    model_snapshot: HubSnapshot | None,
    revisions: Mapping[str, str],
    image_size_cache: dict[str, Table],
) -> Table:
    """Return {"dataset": its table} with the preprocessor and the image size, or {} if it has these already."""
    dataset = experiment.data.dataset
    preprocessor_settings, input_snapshot = _pin_preprocessor(experiment, model_snapshot, revisions)
    settings = preprocessor_settings | _image_settings(experiment, input_snapshot, image_size_cache)
    if all(dataset.params.get(key) == value for key, value in settings.items()):
        return {}
    return {"dataset": {**dataset.model_dump(), **settings}}


def _pin_preprocessor(
    experiment: Experiment, model_snapshot: HubSnapshot | None, revisions: Mapping[str, str]
) -> tuple[Table, HubSnapshot | None]:
    """Return the data set's settings for its preprocessor, and the first pretrained model that gets the samples."""
    model_tokenizer_settings = tokenizer_settings(experiment, model_snapshot)
    if model_tokenizer_settings:
        return model_tokenizer_settings, model_snapshot
    dataset = experiment.data.dataset
    preprocessor = _find_pretrained_preprocessor(dataset)
    if not preprocessor:
        return {}, model_snapshot
    revision = dataset.params["revision"] or revisions.get(preprocessor)
    is_encoder = preprocessor == dataset.params.get("encoder")  # a tokenizer needs no weights
    resolve = HubSnapshot.of if is_encoder else HubSnapshot.of_small_files
    snapshot = resolve(preprocessor, revision)
    return {"revision": snapshot.revision}, snapshot


def _image_settings(experiment: Experiment, snapshot: HubSnapshot | None, cache: dict[str, Table]) -> Table:
    """Return the data set's settings that resize its images for this pretrained model."""
    if snapshot is None:
        return {}
    dataset = experiment.data.dataset
    key = repr((dataset, snapshot, experiment.runtime.data_dir))
    if key not in cache:
        cache[key] = resize_settings(dataset.model_dump(), snapshot, experiment)
    return cache[key]


def _find_pretrained_preprocessor(dataset: Choice) -> str | None:
    """Return the name of the data set's encoder or tokenizer, if that is pretrained."""
    for key in PREPROCESSOR_KEYS:
        name = str(dataset.params.get(key, ""))
        if registry.is_pretrained(name):
            return name
    return None


def _pin_evaluation_encoder(experiment: Experiment, revisions: Mapping[str, str]) -> Table:
    method_keys = _pin_encoder(_evaluation_encoder(experiment), revisions)
    return {"method": {**experiment.training.method.model_dump(), **method_keys}} if method_keys else {}


def _pin_encoder(encoder: Choice | None, revisions: Mapping[str, str]) -> Table:
    """Return {"encoder": its table with the revision}, or {} if there is nothing to pin."""
    if encoder is None or encoder.params.get("revision"):
        return {}
    revision = HubSnapshot.of(encoder.name, revisions.get(encoder.name)).revision
    return {"encoder": {**encoder.model_dump(), "revision": revision}}


def hub_dataset(experiment: Experiment) -> Choice | None:
    """Return the data set from the Hub that an experiment reads or encodes, if it has one."""
    dataset = experiment.data.dataset
    source = dataset.params["dataset"] if dataset.name == "encoded" else dataset.model_dump()
    source_name = str(name_of(source))  # `source` is a name, or a table with one
    if not registry.is_hub_dataset(source_name):
        return None
    return Choice.model_validate(source)


def _pin_dataset(experiment: Experiment, revisions: Mapping[str, str]) -> Experiment:
    source = hub_dataset(experiment)
    if source is None:
        return experiment
    given = source.params.get("revision")
    revision = dataset_revision(source.name, given or revisions.get(f"{DATASETS}{source.name}"))
    if revision == given:
        return experiment
    pinned = {**source.model_dump(), "revision": revision}
    dataset = experiment.data.dataset
    if dataset.name == "encoded":
        pinned = {**dataset.model_dump(), "dataset": pinned}
    return with_values(experiment, data={"dataset": pinned})


def _evaluation_encoder(experiment: Experiment) -> Choice | None:
    """Return the pretrained encoder with which the method evaluates generated samples, if it has one."""
    encoder = experiment.training.method.params.get("encoder")
    return Choice.model_validate(encoder) if registry.is_pretrained(str(name_of(encoder))) else None


def _data_encoder(experiment: Experiment) -> Choice | None:
    """Return `data.encoder` if it is a pretrained model."""
    encoder = experiment.data.encoder
    return encoder if encoder is not None and registry.is_pretrained(encoder.name) else None


def list_hub_models(experiment: Experiment) -> Iterator[HubSnapshot]:
    """Yield each revision of a pretrained model in a pinned experiment once."""
    params = experiment.data.dataset.params
    uses = [(experiment.model.name, experiment.model.params.get("revision"))]
    for key in PREPROCESSOR_KEYS:
        if key in params and "revision" in params:
            uses.append((str(params[key]), params["revision"]))
    for encoder in filter(None, [_evaluation_encoder(experiment), _data_encoder(experiment)]):
        uses.append((encoder.name, encoder.params["revision"]))
    for name, last_revision in dict(uses).items():
        if registry.is_pretrained(name):
            is_only_tokenizer = name == params.get("tokenizer") and [used for used, _ in uses].count(name) == 1
            resolve = HubSnapshot.of_small_files if is_only_tokenizer else HubSnapshot.of
            others = {revision for used_name, revision in uses if used_name == name} - {last_revision}
            # A study keeps one commit for each name, which is the one that comes last.
            for revision in [*sorted(others, key=str), last_revision]:
                yield resolve(name, revision)


def pretrained_record(experiment: Experiment) -> dict[str, Json]:
    """Return what a run folder records about the models and the data set from the Hub."""
    models: list[Json] = [snapshot.record() for snapshot in list_hub_models(experiment)]
    record: dict[str, Json] = {"pretrained": {"models": models, "packages": versions()}} if models else {}
    source = hub_dataset(experiment)
    if source is not None:
        record["hub_dataset"] = {"name": source.name, "revision": source.params["revision"]}
    return record
