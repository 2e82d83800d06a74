"""Loads the data set that an experiment names, and caches it for the next run of the same process.

`read_dataset` only reads. `load_dataset` also standardises the samples, appends the padding, and uses the cache.

The cache holds one data set, and is off by default. `reusing_data` switches it on for a series of runs, and
`keep_data_for` in a worker. A worker that is sent its data set, instead of loading it, calls `keep_received`.

If the model is the user's own, the reader consults an `InputTrial` on how to convert the samples for it. If that trial
has to run the module, the cached data set is valid only for that module.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from torch import Tensor

from fedgen import registry
from fedgen.basics.lazy_samples import (
    is_random,
    reads_on_demand,
    stored_bytes,
    subset,
    with_padding,
)
from fedgen.contracts.dataset import Dataset
from fedgen.custom.origin import names_custom_code
from fedgen.custom.tracebacks import format_exception
from fedgen.data.dataset import Source
from fedgen.data.embeddings import Encoding
from fedgen.data.encoded import encode_dataset
from fedgen.data.encoder_device import encoding_for
from fedgen.data.targets import describe_outputs, resolve_kind
from fedgen.errors import SettingError
from fedgen.federation.checks import target_types_of_measures
from fedgen.federation.custom_training import load_function
from fedgen.federation.input_trial import InputTrial, has_custom_encoder, has_custom_module, has_custom_networks
from fedgen.federation.standardising import normalises_itself, standardise_data
from fedgen.files.folders import data_folder
from fedgen.files.iterables import limiting_streams
from fedgen.files.measurements import TAKEN
from fedgen.files.reading_day import reading_on
from fedgen.settings.experiment import Experiment, reading_day_for


@dataclass(frozen=True)
class Loaded:
    """A data set whose training samples are views of x and y, which end in one sample of zeros for padding."""

    dataset: Dataset
    x: Tensor
    y: Tensor

    @classmethod
    def of(cls, dataset: Dataset) -> Loaded:
        x = with_padding(dataset.x)
        y = with_padding(dataset.y)
        return cls(replace(dataset, x=subset(x, slice(-1)), y=y[:-1]), x, y)

    @property
    def dataset_bytes(self) -> int:
        return stored_bytes(value for value in vars(self.dataset).values() if isinstance(value, Tensor))

    def __reduce__(self) -> tuple[Callable[..., Loaded], tuple[object, ...]]:
        """Send every sample once, with the padding, so that a receiver of shared memory makes no copy."""
        rest = {name: value for name, value in vars(self.dataset).items() if name not in ("x", "y")}
        return _unpickle_loaded, (type(self.dataset), rest, self.x, self.y)


def _unpickle_loaded(kind: type[Dataset], rest: dict[str, object], x: Tensor, y: Tensor) -> Loaded:
    dataset = object.__new__(kind)  # as pickle does: the sender has checked it
    vars(dataset).update(rest, x=subset(x, slice(-1)), y=y[:-1])
    return Loaded(dataset, x, y)


_CACHE: dict[str, Loaded] | None = None
"""The data set that was loaded last, by its settings; None where each run loads its own."""


@contextmanager
def reusing_data() -> Iterator[None]:
    """Let consecutive runs of this process share a data set instead of loading it again."""
    global _CACHE
    _CACHE = {}
    try:
        yield
    finally:
        _CACHE = None


_CACHE_OWNER = ""


def keep_data_for(owner: str) -> None:
    """Keep a loaded data set for as long as the same run or study, the `owner`, uses this worker."""
    global _CACHE, _CACHE_OWNER
    if owner != _CACHE_OWNER or not owner:
        _CACHE = {}
    _CACHE_OWNER = owner


def load_dataset(experiment: Experiment) -> Loaded:
    """Read and standardise the data set, or return the cached one if it has the same settings."""
    data = experiment.data
    _build_source(experiment).check_partition(data.partition.name, data.partition.params)
    input_trial = _create_input_trial(experiment)
    key_without_module, key_with_module = _cache_keys(experiment, input_trial)
    if _CACHE and (cached := _CACHE.get(key_without_module) or _CACHE.get(key_with_module)):
        return cached
    if _CACHE is not None:
        _CACHE.clear()  # before the next one needs memory
    TAKEN.clear()  # forgets the measurements of the previous data set
    loaded = Loaded.of(standardise_data(experiment, _read_dataset(experiment, input_trial)))
    if _CACHE is not None:
        depends_on_module = input_trial is not None and input_trial.was_tried
        _CACHE[key_with_module if depends_on_module else key_without_module] = loaded
    return loaded


def keep_received(experiment: Experiment, received: Loaded) -> Loaded:
    """Cache a data set that another process has sent, and return the one to use.

    If its samples are read on demand, an equal one in the cache is preferred, as that has the user's files open.
    """
    if _CACHE is None or experiment.data.feature_skew.name != "none":  # a skew has changed the received samples
        return received
    key_without_module, key_with_module = _cache_keys(experiment, _create_input_trial(experiment))
    key = key_without_module if key_without_module in _CACHE else key_with_module
    may_have_open_files = reads_on_demand(received.x) or received.dataset.kind == "custom"
    if key in _CACHE and may_have_open_files:
        return _CACHE[key]
    _CACHE.clear()
    _CACHE[key] = received
    return received


def _cache_keys(experiment: Experiment, input_trial: InputTrial | None) -> tuple[str, str]:
    """Return two cache keys: the settings that determine a loaded data set, without and with the user's module.

    The module matters only if the reader has tried it on the samples, which is known after loading.
    """
    data = experiment.data
    settings: dict[str, object] = {
        "dataset": data.dataset.model_dump(),
        "folders": (str(data_folder(experiment.runtime.data_dir)), registry.search_folders()),
        "partition_column": str(data.partition.params.get("by", "")),
        "encoding": (repr(data.encoder), experiment.training.device, experiment.training.precision),
        "seed_loading": data.seed_loading,
        "trains_gan": _trains_gan(experiment),
        "day": str(reading_day_for(experiment)),
    }
    if data.standardise:
        settings["scaling"] = (data.standardise, data.standardise_images, normalises_itself(experiment))
    if experiment.training.compute_loss:
        settings["label"] = data.label
    if names_custom_code(data.dataset.name):
        settings["target_types"] = str(target_types_of_measures(experiment))  # they decide on ambiguous targets
    key = json.dumps(settings)
    if input_trial is None:
        return key, key
    key += input_trial.settings
    return key, key + json.dumps([experiment.model.name, experiment.model.params])


def _build_source(experiment: Experiment) -> Source:
    data = experiment.data
    source: Source = registry.build("dataset", data.dataset.name, data.dataset.params, seeded=data.seed_loading)
    return source


def read_dataset(experiment: Experiment) -> Dataset:
    """Read the data set of an experiment, without standardising it."""
    return _read_dataset(experiment, _create_input_trial(experiment))


def _create_input_trial(experiment: Experiment) -> InputTrial | None:
    return InputTrial(experiment) if has_custom_module(experiment) or has_custom_encoder(experiment) else None


def _trains_gan(experiment: Experiment) -> bool:
    return experiment.model.name == "gan"


def _read_dataset(experiment: Experiment, input_trial: InputTrial | None) -> Dataset:
    source = _build_source(experiment)
    name = experiment.data.dataset.name
    folder = data_folder(experiment.runtime.data_dir)
    label = load_function("data.label", experiment.data.label, "sample")
    try:
        with (
            encoding_for(experiment.training.device, experiment.training.precision),
            limiting_streams(experiment.runtime.stream_limit_mb),  # an iterable data set may be endless
            reading_on(reading_day_for(experiment)),  # the date that counts as today in a table
        ):
            dataset = _call_reader(experiment, source, folder, label, input_trial)
    except SettingError:
        raise
    except Exception as error:
        if not names_custom_code(name):
            raise
        raise SettingError(f"data.dataset {name!r} could not be loaded ({format_exception(error)})") from error
    if not isinstance(dataset, Dataset):
        raise SettingError(
            f"data.dataset {name!r}: load must return a fedgen.data.dataset.Dataset; it returned "
            f"{type(dataset).__name__}"
        )
    # Targets such as rows of 0 and 1 may be labels or numbers. The loss and the metrics decide.
    dataset = resolve_kind(dataset, *target_types_of_measures(experiment))
    has_untried_module = has_custom_module(experiment) and input_trial is not None and not input_trial.was_tried
    if has_untried_module or has_custom_networks(experiment):  # a trial would have made its own note
        dataset = _with_renumbering_note(dataset)
    return _apply_encoder(experiment, dataset, folder)


def _call_reader(
    experiment: Experiment,
    source: Source,
    folder: Path,
    label: Callable[..., object] | None,
    input_trial: InputTrial | None,
) -> Dataset:
    """Load the samples in the form that suits a custom loss, a custom module, a GAN or another model."""
    if experiment.training.compute_loss is not None and source.has_custom_samples:
        return source.load_custom(folder, label)
    partition_column = str(experiment.data.partition.params.get("by", ""))
    if input_trial:
        return source.load_own(folder, partition_column, input_trial)
    if _trains_gan(experiment):
        return source.load_for_generator(folder, partition_column)
    return source.load_for(folder, partition_column)


def _apply_encoder(experiment: Experiment, dataset: Dataset, folder: Path) -> Dataset:
    """Apply `data.encoder`, whose outputs the model gets unscaled."""
    encoder = experiment.data.encoder
    if encoder is None:
        return dataset
    if is_random(dataset.x):
        remark = "data.encoder encodes each sample only once, so its random transforms are drawn once"
        dataset = replace(dataset, remarks=(*dataset.remarks, remark))
    encoding = Encoding(encoder.name, encoder.params, "none", "data.encoder")
    with encoding_for(experiment.training.device, experiment.training.precision):
        float32_dataset = dataset.single()
        return encode_dataset(float32_dataset, encoding, experiment.data.dataset.model_dump(), folder)


def _with_renumbering_note(dataset: Dataset) -> Dataset:
    """Add a note if a reader has replaced integer labels by their ranks, which the user's module then learns."""
    names = dataset.classes
    if dataset.kind != "classes" or not all(name.removeprefix("-").isdecimal() for name in names):
        return dataset
    if [*map(int, names)] == [*range(len(names))]:
        return dataset
    remark = f"data.dataset {dataset.name!r}: the labels are renumbered from 0, so {describe_outputs(names)}"
    return replace(dataset, remarks=(*dataset.remarks, remark))
