"""The data set that an experiment names, and the samples of it on which states are evaluated."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import torch
from torch import Tensor

from fedgen import registry
from fedgen.basics.lazy_samples import (
    is_random,
    on_device,
    reads_on_demand,
    stored_bytes,
    subset,
    with_padding,
)
from fedgen.contracts import Attack
from fedgen.contracts.dataset import Dataset
from fedgen.custom.tracebacks import format_exception
from fedgen.data.dataset import Source
from fedgen.data.embeddings import Encoding
from fedgen.data.encoded import encode_dataset
from fedgen.data.encoder_device import encoding_for
from fedgen.data.poisoned_samples import SamplePoisoning
from fedgen.data.targets import as_task, describe_outputs
from fedgen.errors import SettingError
from fedgen.evaluation.metric_names import MetricName, Split
from fedgen.federation.checks import supported_kinds
from fedgen.federation.custom_poisoning import poison_held_out
from fedgen.federation.custom_training import function_of
from fedgen.federation.input_trial import OwnModel, has_custom_networks, has_own_encoder, has_own_model
from fedgen.federation.standardising import normalises_itself, standardise_data
from fedgen.federation.triggered import triggered_samples
from fedgen.files.folders import data_folder
from fedgen.files.iterables import limiting_streams
from fedgen.files.measurements import TAKEN
from fedgen.files.reading_day import reading_on
from fedgen.parameters import Tensors
from fedgen.settings.experiment import Experiment, reading_day_for


@dataclass(frozen=True)
class Loaded:
    """A data set whose training samples are views of x and y, which end in one sample of zeros for padding."""

    dataset: Dataset
    x: Tensor
    y: Tensor

    @classmethod
    def of(cls, dataset: Dataset) -> Loaded:
        x, y = with_padding(dataset.x), with_padding(dataset.y)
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


_KEPT: dict[str, Loaded] | None = None
"""The data set that was loaded last, by its settings; None where each run loads its own."""


@contextmanager
def reusing_data() -> Iterator[None]:
    """Let consecutive runs of this process share a data set instead of loading it again."""
    global _KEPT
    _KEPT = {}
    try:
        yield
    finally:
        _KEPT = None


_OWNER = ""


def keep_data_for(owner: str) -> None:
    """Keep a loaded data set for as long as the same run or study, the `owner`, uses this worker."""
    global _KEPT, _OWNER
    if owner != _OWNER or not owner:
        _KEPT = {}
    _OWNER = owner


def load_dataset(experiment: Experiment) -> Loaded:
    data = experiment.data
    _source(experiment).check_partition(data.partition.name, data.partition.params)
    own_model = _own_model(experiment)
    key, key_with_module = _keys_of(experiment, own_model)
    if _KEPT and (cached := _KEPT.get(key) or _KEPT.get(key_with_module)):
        return cached
    if _KEPT is not None:
        _KEPT.clear()  # before the next one needs memory
    TAKEN.clear()
    loaded = Loaded.of(standardise_data(experiment, _read_dataset(experiment, own_model)))
    if _KEPT is not None:
        depends_on_module = own_model is not None and own_model.was_tried
        _KEPT[key_with_module if depends_on_module else key] = loaded
    return loaded


def keep_received(experiment: Experiment, received: Loaded) -> Loaded:
    """Keep the data set that another process has loaded, or return the kept one if that has the user's files open."""
    if _KEPT is None or experiment.data.feature_skew.name != "none":
        return received
    key, key_with_module = _keys_of(experiment, _own_model(experiment))
    if key not in _KEPT:
        key = key_with_module
    if key not in _KEPT or not (reads_on_demand(received.x) or received.dataset.kind == "custom"):
        _KEPT.clear()
        _KEPT[key] = received
    return _KEPT[key]


def _keys_of(experiment: Experiment, own_model: OwnModel | None) -> tuple[str, str]:
    """Return two cache keys: the settings that determine a loaded data set, without and with the user's module.

    The module matters only if the reader has tried it on the samples, which is known after loading.
    """
    data = experiment.data
    folder = data_folder(experiment.runtime.data_dir)
    column = str(data.partition.params.get("by", ""))
    device = experiment.training.device, experiment.training.precision
    scaling = data.standardise and (data.standardise, data.standardise_images, normalises_itself(experiment))
    task = experiment.training.compute_loss and (True, data.label)
    key = json.dumps([data.dataset.model_dump(), scaling, str(folder), registry.search_folders(), column, device, task])
    key += str((data.seed_loading, data.encoder, _trains_gan(experiment), reading_day_for(experiment)))
    if ":" in data.dataset.name:
        key += str(supported_kinds(experiment))  # they decide on ambiguous targets
    if own_model is None:
        return key, key
    key += own_model.settings
    return key, key + json.dumps([experiment.model.name, experiment.model.params])


def _source(experiment: Experiment) -> Source:
    data = experiment.data
    source: Source = registry.build("dataset", data.dataset.name, data.dataset.params, seeded=data.seed_loading)
    return source


def read_dataset(experiment: Experiment) -> Dataset:
    """Read the data set of an experiment, without standardising it."""
    return _read_dataset(experiment, _own_model(experiment))


def _own_model(experiment: Experiment) -> OwnModel | None:
    return OwnModel(experiment) if has_own_model(experiment) or has_own_encoder(experiment) else None


def _trains_gan(experiment: Experiment) -> bool:
    return experiment.model.name == "gan"


def _read_dataset(experiment: Experiment, own_model: OwnModel | None) -> Dataset:
    source, name = _source(experiment), experiment.data.dataset.name
    column = str(experiment.data.partition.params.get("by", ""))
    folder = data_folder(experiment.runtime.data_dir)
    is_custom = experiment.training.compute_loss is not None and source.has_custom_samples
    label = function_of("data.label", experiment.data.label, "sample")
    try:
        limit_mb = experiment.runtime.stream_limit_mb
        with (
            encoding_for(experiment.training.device, experiment.training.precision),
            limiting_streams(limit_mb),
            reading_on(reading_day_for(experiment)),
        ):
            if is_custom:
                dataset = source.load_custom(folder, label)
            elif own_model:
                dataset = source.load_own(folder, column, own_model)
            elif _trains_gan(experiment):
                dataset = source.load_for_generator(folder, column)
            else:
                dataset = source.load_for(folder, column)
    except SettingError:
        raise
    except Exception as error:
        if ":" not in name:
            raise
        raise SettingError(f"data.dataset {name!r} could not be loaded ({format_exception(error)})") from error
    if not isinstance(dataset, Dataset):
        raise SettingError(
            f"data.dataset {name!r}: load must return a fedgen.data.dataset.Dataset; it returned "
            f"{type(dataset).__name__}"
        )
    dataset = as_task(dataset, *supported_kinds(experiment))
    if (has_own_model(experiment) and own_model and not own_model.was_tried) or has_custom_networks(experiment):
        dataset = _with_mapping_note(dataset)
    return _encoded(experiment, dataset, folder)


def _encoded(experiment: Experiment, dataset: Dataset, folder: Path) -> Dataset:
    """Apply `data.encoder`, whose outputs the model gets unscaled."""
    encoder = experiment.data.encoder
    if encoder is None:
        return dataset
    if is_random(dataset.x):
        remark = "data.encoder encodes each sample only once, so its random transforms are drawn once"
        dataset = replace(dataset, remarks=(*dataset.remarks, remark))
    encoding = Encoding(encoder.name, encoder.params, "none", "data.encoder")
    with encoding_for(experiment.training.device, experiment.training.precision):
        return encode_dataset(dataset.single(), encoding, experiment.data.dataset.model_dump(), folder)


def _with_mapping_note(dataset: Dataset) -> Dataset:
    """Add a note if a reader has replaced integer labels by their ranks, which the user's module then learns."""
    names = dataset.classes
    if dataset.kind != "classes" or not all(name.removeprefix("-").isdecimal() for name in names):
        return dataset
    if [*map(int, names)] == [*range(len(names))]:
        return dataset
    remark = f"data.dataset {dataset.name!r}: the labels are renumbered from 0, so {describe_outputs(names)}"
    return replace(dataset, remarks=(*dataset.remarks, remark))


@dataclass(frozen=True)
class Evaluation:
    """A held-out set. `only` selects and renames measures; `domain` sets are averaged into "domain_accuracy"."""

    split: Split
    x: Tensor
    y: Tensor
    only: Mapping[str, str] | None = None
    domain: bool = False
    is_triggered: bool = False

    def on(self, device: torch.device) -> Evaluation:
        return replace(self, x=on_device(self.x, device), y=self.y.to(device))

    def by_domain(self, domain: Tensor, names: Sequence[str]) -> list[Evaluation]:
        """Split the set by domain, with metrics such as "webcam_accuracy"."""
        sets = []
        for number, name in enumerate(names):
            in_domain = domain == number
            if in_domain.any():
                only = {"accuracy": f"{name}_accuracy"}
                sets.append(Evaluation(self.split, subset(self.x, in_domain), self.y[in_domain], only, domain=True))
        return sets

    def wanted(self, metrics: Tensors) -> Tensors:
        return metrics if self.only is None else {metric: metrics[metric] for metric in self.only}

    def report_name(self, measure: str) -> str:
        return str(MetricName(measure if self.only is None else self.only[measure], self.split))

    @property
    def domain_mean(self) -> str:
        return str(MetricName("domain_accuracy", self.split))


def held_out(
    dataset: Dataset, validation: Tensor, measures: Collection[str], attack: Attack, poisoning: SamplePoisoning
) -> list[Evaluation]:
    """Return the test set, the validation set, and their variants per domain and with a backdoor's trigger."""
    sets = [Evaluation("test", dataset.test_x, dataset.test_y)]
    if len(validation):
        sets.append(Evaluation("validation", subset(dataset.x, validation), dataset.y[validation]))
    whole_sets = tuple(sets)
    if "accuracy" in measures and dataset.domain is not None and dataset.test_domain is not None:
        domains = (dataset.test_domain, dataset.domain[validation])
        for whole, domain in zip(whole_sets, domains, strict=False):
            sets += whole.by_domain(domain, dataset.domains)
    attack_metrics = {}
    if attack.metric_prefix:
        attack_metrics = {name: attack.metric_prefix + name for name in measures}
    elif "accuracy" in measures and dataset.samples is None:
        attack_metrics = {"accuracy": attack.success_metric}
    if not attack_metrics:
        return sets
    for whole in whole_sets:
        if dataset.samples is None:
            triggered = triggered_samples(attack, whole.x, whole.y)
        else:
            triggered = poison_held_out(poisoning, dataset.samples, whole.x, whole.y)
        if triggered is not None and len(triggered[1]):
            sets.append(Evaluation(whole.split, *triggered, only=attack_metrics, is_triggered=True))
    return sets


def with_domain_means(sets: Sequence[Evaluation], metrics: Mapping[str, float]) -> dict[str, float]:
    """Add the unweighted mean accuracy over the domains, if there are any."""
    accuracies: dict[str, list[float]] = {}
    for evaluation in sets:
        if evaluation.domain:
            accuracies.setdefault(evaluation.domain_mean, []).append(metrics[evaluation.report_name("accuracy")])
    return {**metrics, **{name: sum(values) / len(values) for name, values in accuracies.items()}}
