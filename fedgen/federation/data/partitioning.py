"""Calls the experiment's partition, which may be custom code, and checks its result.

A partition divides the training samples into one *shard* per client, which is a list of sample indices.

Some readers sort their samples. A partition that identifies samples by their numbers gets them in the order of their
file instead, and its result is translated back. All others get the sorted samples, which every source gives alike.
"""

from collections.abc import Callable, Container
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedgen import registry
from fedgen.basics.annotations import signature_of
from fedgen.contracts.dataset import Dataset, FileOrder
from fedgen.custom.origin import names_custom_code
from fedgen.custom.tracebacks import format_exception
from fedgen.data.index_lists import ListedSamples
from fedgen.data.partition import LabelPartition, Ownership, Partition, Shard
from fedgen.data.sample_order import SORTED, recorded_order
from fedgen.data.targets import given_values
from fedgen.errors import ClientCountError, SettingError
from fedgen.federation.target_checks import check_target_types, partitions_by_column, partitions_by_rank, target_types
from fedgen.lazy_samples import is_ragged
from fedgen.settings.experiment import Experiment, data_folder_of
from fedgen.settings.label_kinds import advise_on_kind
from fedgen.streams import Streams


def check_partition(experiment: Experiment, dataset: Dataset) -> None:
    if partitions_by_column(experiment):
        return
    name = experiment.data.partition.name
    partition = registry.find("partition", name)
    has_no_labels = dataset.labelled.kind == "custom"  # the samples are the user's objects, and `data.label` is unset
    if has_no_labels and "custom" not in target_types("partition", name, partition):
        raise SettingError(
            f"data.partition {name!r} needs the labels of the samples; name a function from a sample to its label as "
            'data.label, or set data.partition = "iid"'
        )
    if not partitions_by_rank(experiment, dataset.targets):
        advice = advise_on_kind(experiment.data.dataset, dataset.kind)
        check_target_types("data.partition", "partition", name, partition, dataset.labelled.targets, advice)


def find_owners(experiment: Experiment, dataset: Dataset) -> Ownership | None:
    """Return who each training sample belongs to, such as its writer or hospital, if the partition knows that."""
    partition = _build_partition(experiment)
    folder = data_folder_of(experiment)
    order = counted_file_order(experiment, dataset)
    if order is None:
        return partition.owned(dataset, folder)
    ownership = partition.owned(dataset.in_file_order(), folder)
    return ownership and replace(ownership, owner=ownership.owner[order.training])


def order_of_lists(experiment: Experiment) -> str:
    """Return the order of the samples that a run has recorded with the partition's lists, or ""."""
    partition = _build_partition(experiment)
    folder = data_folder_of(experiment)
    return partition.recorded_order(folder) if isinstance(partition, ListedSamples) else ""


def counted_file_order(experiment: Experiment, dataset: Dataset) -> FileOrder | None:
    """Return the order of the data's file, if the reader has changed it and the partition counts samples in it."""
    if dataset.file_order is None or "numbers" not in signature_of(_build_partition(experiment).split).parameters:
        return None
    recorded = order_of_lists(experiment)
    counts_sorted_samples = recorded == SORTED if recorded else experiment.data.legacy_order
    return None if counts_sorted_samples else dataset.file_order


def check_order_unchanged(experiment: Experiment, dataset: Dataset, stored_shards: Path) -> None:
    """Raise SettingError if a stored run's lists would select other samples, which the data hash does not show."""
    order = counted_file_order(experiment, dataset)
    if order is not None and recorded_order(stored_shards) not in ("", SORTED, order.digest):
        raise SettingError(
            f"the file of data.dataset {dataset.name!r} has its samples in another order than when this run began, so "
            "data.partition would select other ones; restore the file or start a new run"
        )


def _build_partition(experiment: Experiment) -> Partition:
    chosen = experiment.data.partition
    partition: Partition = registry.build("partition", chosen.name, chosen.params)
    return partition


def divide_into_shards(experiment: Experiment, dataset: Dataset, training: Tensor, streams: Streams) -> list[Tensor]:
    """Split the sample indices `training` into one non-empty shard per client, without overlap."""
    order = counted_file_order(experiment, dataset)
    if order is None:
        return _call_partition(experiment, dataset, training, streams)
    positions = torch.from_numpy(order.training)
    shards = _call_partition(experiment, dataset.in_file_order(), positions[training].sort().values, streams)
    index_at_position = positions.argsort()
    return [index_at_position[shard].sort().values for shard in shards]


def _call_partition(experiment: Experiment, dataset: Dataset, training: Tensor, streams: Streams) -> list[Tensor]:
    clients = experiment.data.clients
    name = experiment.data.partition.name
    if clients > len(training):
        list_advice = "; with training.compute_loss, clients that are plain lists must come in a dictionary"
        raise ClientCountError(
            f"data.clients = {clients} is more than the {len(training)} training samples of {dataset.name!r}; "
            f"lower data.clients or data.validation{list_advice if dataset.kind == 'custom' else ''}"
        )

    # Beyond labels, clients and a generator, a partition gets only the arguments that its `split` names.
    partition = _build_partition(experiment)
    generator = np.random.default_rng(streams.seed_for("partition"))
    arguments = signature_of(partition.split).parameters
    if "x" in arguments and dataset.kind == "custom":
        raise SettingError(f"data.partition {name!r} reads the inputs, which only training.compute_loss understands")
    offered = _split_arguments(dataset, training, data_folder_of(experiment), arguments)

    try:
        labels = _partition_labels(experiment, partition, dataset)[training].numpy()
        split: Any = partition.split(labels, clients, generator, **offered)
        shards = [np.asarray(shard) for shard in split]
    except SettingError as error:
        if not dataset.lost_owners:  # sentences on owners without a training sample, who may be the cause
            raise
        kind = ClientCountError if isinstance(error, ClientCountError) else SettingError
        raise kind(f"{'. '.join(dataset.lost_owners)}. Without them: {error}") from error
    except Exception as error:
        # The failure of a built-in partition is a bug in fedgen, and not a wrong setting.
        if not names_custom_code(name):
            raise
        raise SettingError(f"data.partition {name!r} failed ({format_exception(error)})") from error

    problem = _shards_problem(shards, clients, len(training))
    if problem:
        kind = SettingError if len(shards) == clients else ClientCountError
        raise kind(f"data.partition {name!r}: {problem}")

    # The partition has numbered the samples within `training`. The result has their indices in the data set.
    return [training[torch.from_numpy(shard.astype(np.int64))] for shard in shards]


def _partition_labels(experiment: Experiment, partition: Partition, dataset: Dataset) -> Tensor:
    """Return the labels by which the partition divides the samples: a column, ranks, or the user's own values."""
    if isinstance(partition, LabelPartition) and partition.by:
        return torch.from_numpy(partition.column_labels(dataset))
    if partitions_by_rank(experiment, dataset.targets):  # 3, 7, 9 become 0, 1, 2
        ranks: Tensor = dataset.y.flatten().unique(return_inverse=True)[1]
        return ranks
    if is_ragged(dataset.y) and not names_custom_code(experiment.data.partition.name):  # which reads no tokens
        return torch.zeros(len(dataset.y), dtype=torch.int64)
    return dataset.y if dataset.given_labels is None else given_values(dataset.given_labels, dataset.y)


def _in_own_units(dataset: Dataset, x: Tensor) -> Tensor:
    scaling = dataset.model_scaling.inputs
    return scaling.restored_exactly(x) if scaling and dataset.is_standardised else x


def _split_arguments(dataset: Dataset, training: Tensor, folder: Path, arguments: Container[str]) -> dict[str, object]:
    """Return those optional arguments that a partition's `split` names. The others are not computed."""
    numbers = training.numpy()
    offers: dict[str, Callable[[], object]] = {
        "x": lambda: _in_own_units(dataset, dataset.x[training]).numpy(),
        "numbers": lambda: numbers,
        "total": lambda: len(dataset.y),
        "places": lambda: dataset.places,  # the positions of the samples in their file
        "domain": lambda: None if dataset.domain is None else dataset.domain[training].numpy(),
        "client": lambda: None if dataset.client is None else dataset.client[training].numpy(),
        "columns": lambda: {name: column[numbers] for name, column in dataset.columns.items()},
        "orders_naturally": lambda: dataset.orders_columns_naturally,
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
