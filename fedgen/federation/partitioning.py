"""Calls the experiment's partition, which may be custom code, and checks its result.

A partition divides the training samples into one *shard* per client, which is a list of sample indices.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Container
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedgen import registry
from fedgen.contracts.dataset import Dataset
from fedgen.custom.origin import names_custom_code
from fedgen.custom.tracebacks import format_exception
from fedgen.data.partition import Ownership, Partition, Shard
from fedgen.data.targets import given_values
from fedgen.errors import SettingError
from fedgen.federation.checks import check_target_types, partitions_by_rank, target_types
from fedgen.files.folders import data_folder
from fedgen.settings.experiment import Experiment
from fedgen.streams import Streams


def check_partition(experiment: Experiment, dataset: Dataset) -> None:
    name = experiment.data.partition.name
    partition = registry.find("partition", name)
    has_no_labels = dataset.labelled.kind == "custom"  # the samples are the user's objects, and `data.label` is unset
    if has_no_labels and "custom" not in target_types("partition", name, partition):
        raise SettingError(
            f"data.partition {name!r} needs the labels of the samples; name a function from a sample to its label as "
            'data.label, or set data.partition = "iid"'
        )
    if not partitions_by_rank(experiment, dataset.targets):
        check_target_types("data.partition", "partition", name, partition, dataset.labelled.targets)


def find_owners(experiment: Experiment, dataset: Dataset) -> Ownership | None:
    """Return who each training sample belongs to, such as its writer or hospital, if the partition knows that."""
    return _build_partition(experiment).owned(dataset, data_folder(experiment.runtime.data_dir))


def _build_partition(experiment: Experiment) -> Partition:
    chosen = experiment.data.partition
    partition: Partition = registry.build("partition", chosen.name, chosen.params)
    return partition


def divide_into_shards(experiment: Experiment, dataset: Dataset, training: Tensor, streams: Streams) -> list[Tensor]:
    """Split the sample indices `training` into one non-empty shard per client, without overlap."""
    clients = experiment.data.clients
    name = experiment.data.partition.name
    if clients > len(training):
        list_advice = "; with training.compute_loss, clients that are plain lists must come in a dictionary"
        raise SettingError(
            f"data.clients = {clients} is more than the {len(training)} training samples of {dataset.name!r}; "
            f"lower data.clients or data.validation{list_advice if dataset.kind == 'custom' else ''}"
        )
    partition = _build_partition(experiment)
    generator = np.random.default_rng(streams.seed_for("partition"))
    arguments = inspect.signature(partition.split).parameters
    if "x" in arguments and dataset.kind == "custom":
        raise SettingError(f"data.partition {name!r} reads the inputs, which only training.compute_loss understands")
    offered = _split_arguments(dataset, training, data_folder(experiment.runtime.data_dir), arguments)
    try:
        labels = _partition_labels(experiment, dataset)[training].numpy()
        split: Any = partition.split(labels, clients, generator, **offered)
        shards = [np.asarray(shard) for shard in split]
    except SettingError as error:
        if not dataset.lost_owners:  # sentences on owners without a training sample, who may be the cause
            raise
        raise SettingError(f"{'. '.join(dataset.lost_owners)}. Without them: {error}") from error
    except Exception as error:
        if not names_custom_code(name):
            raise
        raise SettingError(f"data.partition {name!r} failed ({format_exception(error)})") from error
    problem = _shards_problem(shards, clients, len(training))
    if problem:
        raise SettingError(f"data.partition {name!r}: {problem}")
    return [training[torch.from_numpy(shard.astype(np.int64))] for shard in shards]


def _partition_labels(experiment: Experiment, dataset: Dataset) -> Tensor:
    """Return the labels by which the partition divides the samples: their ranks, or else the user's own values."""
    if partitions_by_rank(experiment, dataset.targets):  # 3, 7, 9 become 0, 1, 2
        ranks: Tensor = dataset.y.flatten().unique(return_inverse=True)[1]
        return ranks
    return dataset.y if dataset.given_labels is None else given_values(dataset.given_labels, dataset.y)


def _split_arguments(dataset: Dataset, training: Tensor, folder: Path, arguments: Container[str]) -> dict[str, object]:
    """Return those optional arguments that a partition's `split` names. The others are not computed."""
    numbers = training.numpy()
    offers: dict[str, Callable[[], object]] = {
        "x": lambda: dataset.x[training].numpy(),
        "numbers": lambda: numbers,
        "total": lambda: len(dataset.y),
        "places": lambda: dataset.places,  # the positions of the samples in their file
        "domain": lambda: None if dataset.domain is None else dataset.domain[training].numpy(),
        "client": lambda: None if dataset.client is None else dataset.client[training].numpy(),
        "columns": lambda: {name: column[numbers] for name, column in dataset.columns.items()},
        "folder": lambda: folder,
    }
    return {name: offer() for name, offer in offers.items() if name in arguments}


def _shards_problem(shards: list[Shard], clients: int, samples: int) -> str:
    """Describe the first fault in the result of a partition, or return ""."""
    if len(shards) != clients:
        return f"gave {len(shards)} shards for data.clients = {clients}; give one per client"
    owner = np.full(samples, -1)
    for client, shard in enumerate(shards):
        if shard.size == 0:
            return f"leaves client {client} without samples"
        if shard.ndim != 1 or not np.issubdtype(shard.dtype, np.integer):
            return f"the shard of client {client} must be a list of integers; got {shard.dtype}{list(shard.shape)}"
        if shard.min() < 0 or shard.max() >= samples:
            return (
                f"the shard of client {client} has numbers from {shard.min()} to {shard.max()}; they count the "
                f"{samples} samples that are divided, 0 to {samples - 1}"
            )
        if len(np.unique(shard)) < len(shard):
            return f"the shard of client {client} holds a sample twice"
        earlier_owners = owner[shard]
        if earlier_owners.max() >= 0:
            return f"clients {earlier_owners.max()} and {client} both hold sample {shard[earlier_owners.argmax()]}"
        owner[shard] = client
    return ""
