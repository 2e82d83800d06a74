"""Loads the data set that an experiment names, and caches it for the next run of the same process.

To *load* a data set is to read it (`data/reading.py`), to standardise it, and to append one sample of padding.

The cache holds one data set, and is off by default. `reusing_data` switches it on for a series of runs, and
`keep_data_for` in a worker. A worker that is sent its data set, instead of loading it, calls `keep_received`.

If the model is the user's own, the reader consults an `InputTrial` on how to convert the samples for it. If that trial
has to run the module, the cached data set is valid only for that module.
"""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from fedgen import registry
from fedgen.contracts.dataset import Dataset
from fedgen.custom.origin import names_custom_code
from fedgen.data.embedded.encoder_device import cache_label
from fedgen.data.splitting.copies import originals_in
from fedgen.federation.data.inherited_split import (
    keeps_copies_together,
    runs_that_split_singly,
    splitting_singly,
    with_inherited_split,
)
from fedgen.federation.data.reading import (
    build_source,
    create_input_trial,
    may_feed_transformers,
    read_with_trial,
    trains_gan,
)
from fedgen.federation.data.standardising import scaling_settings, standardise_data
from fedgen.federation.target_checks import has_regression_loss, target_types_of_measures
from fedgen.federation.trials.input_trial import InputTrial
from fedgen.files.measurements import TAKEN
from fedgen.lazy_samples import reads_on_demand, stored_bytes, subset, with_padding
from fedgen.settings.experiment import Experiment, data_folder_of, reading_day_for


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
        return cls(replace(dataset, x=subset(x, slice(-1)), y=subset(y, slice(-1))), x, y)

    @property
    def dataset_bytes(self) -> int:
        return stored_bytes(value for value in vars(self.dataset).values() if isinstance(value, Tensor))

    def __reduce__(self) -> tuple[Callable[..., Loaded], tuple[object, ...]]:
        """Send every sample once, with the padding, so that a receiver of shared memory makes no copy."""
        other_fields = {name: value for name, value in vars(self.dataset).items() if name not in ("x", "y")}
        return _unpickle_loaded, (type(self.dataset), other_fields, self.x, self.y)


def _unpickle_loaded(dataset_class: type[Dataset], other_fields: dict[str, object], x: Tensor, y: Tensor) -> Loaded:
    dataset = object.__new__(dataset_class)  # as pickle does: the sender has checked it
    vars(dataset).update(other_fields, x=subset(x, slice(-1)), y=subset(y, slice(-1)))
    return Loaded(dataset, x, y)


_CACHE: dict[str, Loaded] | None = None
"""The data set that was loaded last, by its settings; None where each run loads its own."""

_CACHE_OWNER = ""
"""In a worker, the run or study for which the cache is kept."""


@contextmanager
def reusing_data() -> Iterator[None]:
    """Let consecutive runs of this process share a data set instead of loading it again."""
    global _CACHE
    _CACHE = {}
    try:
        yield
    finally:
        _CACHE = None


def keep_data_for(owner: str) -> None:
    """Keep a loaded data set for as long as the same run or study, the `owner`, uses this worker."""
    global _CACHE, _CACHE_OWNER
    if owner != _CACHE_OWNER or not owner:  # two owners without a name may differ
        _CACHE = {}
    _CACHE_OWNER = owner


def load_dataset(experiment: Experiment) -> Loaded:
    """Read and standardise the data set, or return the cached one if it has the same settings."""
    data = experiment.data
    build_source(experiment).check_partition(data.partition.name, data.partition.params)
    input_trial = create_input_trial(experiment)
    key_without_module, key_with_module = _cache_keys(experiment, input_trial)
    if _CACHE is not None:
        for key in (key_without_module, key_with_module):
            if key in _CACHE:
                return _CACHE[key]
        _CACHE.clear()  # before the next one needs memory
    TAKEN.clear()  # forgets the measurements of the previous data set
    dataset = _read_standardised(experiment, input_trial)
    loaded = Loaded.of(dataset)
    if _CACHE is not None:
        has_tokens_for_model = may_feed_transformers(experiment) and _may_depend_on_text_model(experiment, dataset)
        was_tried = input_trial is not None and input_trial.was_tried
        depends_on_module = bool(dataset.label_names) or was_tried or has_tokens_for_model
        _CACHE[key_with_module if depends_on_module else key_without_module] = loaded
    return loaded


def _read_standardised(experiment: Experiment, input_trial: InputTrial | None) -> Dataset:
    """Read the data set, with the test samples of an earlier run if it has that run's data under another name."""
    dataset = standardise_data(experiment, read_with_trial(experiment, input_trial))
    has_drawn_test = dataset.places is not None and dataset.places.is_random
    if not has_drawn_test or not runs_that_split_singly(with_inherited_split(experiment, dataset)):
        return dataset
    if originals_in(dataset) is None:
        return dataset
    # The hash of the data depends on the split, so only the earlier rule can show that they are the same.
    as_earlier = standardise_data(experiment, read_with_trial(splitting_singly(experiment), input_trial))
    return dataset if keeps_copies_together(with_inherited_split(experiment, as_earlier)) else as_earlier


def _may_depend_on_text_model(experiment: Experiment, dataset: Dataset) -> bool:
    """Return whether the samples may have been a tokenizer's records, or their targets may be tags."""
    has_own_tokens = names_custom_code(experiment.data.dataset.name) and dataset.x.dtype == torch.int64
    return has_own_tokens or (dataset.kind == "tokens" and not dataset.has_answers)


def keep_received(experiment: Experiment, received: Loaded) -> Loaded:
    """Cache a data set that another process has sent, and return the one to use.

    If its samples are read on demand, an equal one in the cache is preferred, as that has the user's files open.
    """
    if _CACHE is None or experiment.data.feature_skew.name != "none":  # a skew has changed the received samples
        return received
    key_without_module, key_with_module = _cache_keys(experiment, create_input_trial(experiment))
    key = key_without_module if key_without_module in _CACHE else key_with_module
    may_have_open_files = reads_on_demand(received.x) or received.dataset.kind == "custom"
    if key in _CACHE and may_have_open_files:
        return _CACHE[key]
    _CACHE.clear()
    _CACHE[key] = received
    return received


def _cache_keys(experiment: Experiment, input_trial: InputTrial | None) -> tuple[str, str]:
    """Return two cache keys: the settings that determine a loaded data set, without and with the user's module.

    The module matters only if it was tried on the samples or matched with their classes, which is known after loading.
    """
    data = experiment.data
    settings: dict[str, object] = {
        "dataset": data.dataset.model_dump(),
        "folders": (repr(data_folder_of(experiment)), registry.search_folders()),
        "partition_column": str(data.partition.params.get("by", "")),
        "encoding": (repr(data.encoder), experiment.training.device, experiment.training.precision, cache_label()),
        "seed_loading": data.seed_loading,
        "split": (data.split_reading, [run.record.get("data") for run in runs_that_split_singly(experiment)]),
        "has_regression_loss": has_regression_loss(experiment),
        "trains_gan": trains_gan(experiment),
        "may_feed_transformers": may_feed_transformers(experiment),
        "day": str(reading_day_for(experiment)),
        "scaling": scaling_settings(experiment),
    }
    if data.dataset.name in ("table", "encoded"):
        settings["categories_of"] = experiment.model.weights
    if experiment.training.compute_loss:
        settings["label"] = data.label
    if names_custom_code(data.dataset.name):
        settings["target_types"] = str(target_types_of_measures(experiment))  # they decide on ambiguous targets
    key = json.dumps(settings, default=repr)
    key_without_module = key if input_trial is None else key + input_trial.cache_key
    model = experiment.model
    of_model = [model.name, model.params, model.weights, repr(model.loss), model.ignored_target]
    key_with_module = key_without_module + json.dumps(of_model, default=repr)
    return key_without_module, key_with_module
