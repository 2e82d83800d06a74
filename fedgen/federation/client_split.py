"""Assigns the samples to clients, to their local test sets and to the server's validation set."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedgen import registry
from fedgen.basics.reading_rules import ReadingRules
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.targets import TargetKind
from fedgen.custom.tracebacks import format_exception
from fedgen.data.feature_skew import FeatureSkew, apply_feature_skew
from fedgen.data.partition import Ownership, Partition, Shard, sample_means
from fedgen.data.targets import given_values
from fedgen.errors import SettingError
from fedgen.federation.checks import check_target_types, has_own_data, partitions_by_rank, target_types
from fedgen.files.folders import data_folder
from fedgen.settings.experiment import Experiment
from fedgen.streams import Streams


@dataclass(frozen=True)
class ClientSplit:
    """The sorted sample indices of each client in this process, and the sample counts of all N clients.

    Attributes:
        shards: The training samples of each client; empty for a client at another site.
        client_tests: The local test samples of each client.
        training: All samples that are neither held out by the server nor in a local test set.
        held_out: The server's validation and root samples.
        counts: int64[N], the number of training samples, also of clients at other sites.
        class_counts: int64[N, classes], the same by class, if that is known.
        owners: The names of the clients, if the data has them.
        serves: Whether this process has the server's samples, which a site does not.
        given_tests: Whether `client_tests` index the data set's test set, rather than its training set.
    """

    shards: list[Tensor]
    client_tests: list[Tensor]
    training: Tensor
    held_out: Tensor
    counts: Tensor
    class_counts: Tensor | None
    owners: tuple[str, ...] = ()
    serves: bool = True
    given_tests: bool = False

    @property
    def held_out_locally(self) -> list[Tensor]:
        """The numbers of the training samples that each client holds out as its local test set."""
        return [tests[:0] for tests in self.client_tests] if self.given_tests else self.client_tests

    @property
    def whole(self) -> list[Shard]:
        """The sorted sample numbers of each client, including its local test set."""
        return [torch.cat(both).sort().values.numpy() for both in zip(self.shards, self.held_out_locally, strict=True)]

    @classmethod
    def of_server(
        cls, held_out: Tensor, counts: Tensor, tested: Tensor, class_counts: Tensor | None, owners: tuple[str, ...] = ()
    ) -> ClientSplit:
        """Build the split of a cross-silo server. `tested` int64[N] are the sizes of the sites' test sets."""
        nothing = held_out[:0]
        tests = [torch.arange(count) for count in tested.tolist()]
        return cls([nothing] * len(counts), tests, nothing, held_out, counts, class_counts, owners)

    @classmethod
    def of_client(
        cls,
        client: int,
        samples: Tensor,
        tests: Tensor,
        counts: Tensor,
        class_counts: Tensor | None,
        came_later: bool = False,
    ) -> ClientSplit:
        """Build the split of a site. Its sample count must be the agreed one, unless it joined later."""
        if int(counts[client]) != len(samples) and not came_later:
            raise SettingError(
                f"client {client} has {len(samples)} training samples, and {int(counts[client])} were agreed on; give "
                "it the data that it reported, or agree on the new number"
            )
        nothing = samples[:0]
        shards = [samples if each == client else nothing for each in range(len(counts))]
        held_out = [tests if each == client else nothing for each in range(len(counts))]
        return cls(shards, held_out, samples, nothing, counts, class_counts, serves=False)


def divide_dataset(experiment: Experiment, dataset: Dataset, skew: FeatureSkew) -> tuple[Dataset, ClientSplit]:
    """Partition the data set, and return it with the clients' feature skew applied."""
    try:
        return _partition_dataset(experiment, dataset, skew)
    except SettingError:
        if not has_own_data(experiment):
            raise
    # The clients never read their shards, so a partition that fails is no obstacle.
    training, held_out = _hold_out(experiment, dataset, None, Streams(experiment.split_seed))
    shards, tests = hold_out_local(0.0, [training[:1]] * experiment.data.clients, Streams(0))
    return dataset, ClientSplit(shards, tests, training, held_out, torch.ones(len(shards), dtype=torch.int64), None)


def _partition_dataset(experiment: Experiment, dataset: Dataset, skew: FeatureSkew) -> tuple[Dataset, ClientSplit]:
    section = experiment.data
    check_partition(experiment, dataset)
    streams = Streams(experiment.split_seed)
    ownership = find_owners(experiment, dataset)
    owners = ownership.names if ownership is not None and len(ownership.names) == section.clients else ()
    training, held_out = _hold_out(experiment, dataset.labelled, ownership, streams)
    whole_shards = shards_of(experiment, dataset, training, streams)
    dataset = apply_feature_skew(dataset, whole_shards, skew, streams)
    shards, tests = hold_out_local(section.client_test, whole_shards, streams)
    if section.client_test:
        training = training[~torch.isin(training, torch.cat(tests))]
    counts = torch.tensor([len(shard) for shard in shards])
    class_counts = _class_counts(dataset, shards) if dataset.kind == "classes" else None
    split = ClientSplit(shards, tests, training, held_out, counts, class_counts, owners)
    test_owners = _find_test_owners(experiment, dataset)
    if test_owners is None or owners != dataset.clients:
        return dataset, split
    # Group the test samples by owner. Those without one have -1, and come first.
    sizes = (test_owners + 1).bincount(minlength=len(owners) + 1).tolist()
    _without_owner, *tests_by_owner = test_owners.argsort(stable=True).split(sizes)
    return dataset, replace(split, client_tests=tests_by_owner, given_tests=True)


def _find_test_owners(experiment: Experiment, dataset: Dataset) -> Tensor | None:
    """Return the client int64[s] of each test sample, or -1, if the test set supplies the local test sets."""
    if dataset.test_owner is None or not (dataset.test_owner >= 0).any():
        return dataset.test_client
    predicts = registry.declared_class("method", experiment.training.method.name).traits.predicts
    # The scores of single clients have no noise, so a private run reports them only on request.
    is_private = experiment.privacy.epsilon is not None or experiment.privacy.release.name != "none"
    return dataset.test_owner if predicts and not (experiment.data.client_test or is_private) else None


def check_partition(experiment: Experiment, dataset: Dataset) -> None:
    name = experiment.data.partition.name
    partition = registry.find("partition", name)
    if dataset.labelled.kind == "custom" and "custom" not in target_types("partition", name, partition):
        raise SettingError(
            f"data.partition {name!r} needs the labels of the samples; name a function from a sample to its label as "
            'data.label, or set data.partition = "iid"'
        )
    if not partitions_by_rank(experiment, dataset.targets):
        check_target_types("data.partition", "partition", name, partition, dataset.labelled.targets)


def _class_counts(dataset: Dataset, shards: list[Tensor]) -> Tensor:
    classes = len(dataset.classes)
    owner = torch.repeat_interleave(torch.arange(len(shards)), torch.tensor([len(shard) for shard in shards]))
    y = dataset.y[torch.cat(shards)]
    flat_indices = (owner * classes + y)[y >= 0]
    return torch.bincount(flat_indices, minlength=len(shards) * classes).view(len(shards), classes)


def _hold_out(
    experiment: Experiment, dataset: Dataset, owned: Ownership | None, streams: Streams
) -> tuple[Tensor, Tensor]:
    """Return the sorted indices of the training samples and of the validation samples.

    Every owner and every class keeps a training sample, so that a seed changes neither the clients nor the classes.
    """
    data = experiment.data
    samples = len(dataset.y)
    if dataset.validation:
        return torch.arange(samples - dataset.validation), torch.arange(samples - dataset.validation, samples)
    shuffled = shuffled_numbers("validation", torch.arange(samples), streams)
    is_protected = np.zeros(samples, np.bool_)
    reading = min(part.params.get("reading", 2) for part in (data.dataset, data.partition))
    if ReadingRules(reading).splits_by_group:
        groupings = [dataset.y.numpy()] if dataset.kind == "classes" else []
        if owned is not None:
            groupings.append(owned.owner)
        for group_of_sample in groupings:
            # Protect the last sample of each group in the shuffled order. A negative number means no group.
            from_end = group_of_sample[shuffled.numpy()][::-1]
            group_ids, positions_from_end = np.unique(from_end, return_index=True)
            is_protected[samples - 1 - positions_from_end[group_ids >= 0]] = True
    candidates = shuffled[torch.from_numpy(~is_protected)]
    held_out = candidates[: int(data.validation * samples + 0.5)].sort().values
    is_training = torch.ones(samples, dtype=torch.bool)
    is_training[held_out] = False
    return is_training.nonzero().flatten(), held_out


def find_owners(experiment: Experiment, dataset: Dataset) -> Ownership | None:
    """Return the owners of the training samples, if the partition knows them (see `Partition.owned`)."""
    return _partition(experiment).owned(dataset, data_folder(experiment.runtime.data_dir))


def _partition(experiment: Experiment) -> Partition:
    chosen = experiment.data.partition
    partition: Partition = registry.build("partition", chosen.name, chosen.params)
    return partition


def shards_of(experiment: Experiment, dataset: Dataset, training: Tensor, streams: Streams) -> list[Tensor]:
    """Split the sample numbers `training` into one non-empty shard per client, without overlap."""
    clients = experiment.data.clients
    name = experiment.data.partition.name
    if clients > len(training):
        list_advice = "; with training.compute_loss, clients that are plain lists must come in a dictionary"
        raise SettingError(
            f"data.clients = {clients} is more than the {len(training)} training samples of {dataset.name!r}; "
            f"lower data.clients or data.validation{list_advice if dataset.kind == 'custom' else ''}"
        )
    partition = _partition(experiment)
    generator = np.random.default_rng(streams.seed_for("partition"))
    arguments = inspect.signature(partition.split).parameters
    if "x" in arguments and dataset.kind == "custom":
        raise SettingError(f"data.partition {name!r} reads the inputs, which only training.compute_loss understands")
    offered = _split_arguments(dataset, training, data_folder(experiment.runtime.data_dir), arguments)
    try:
        split: Any = partition.split(
            _partition_labels(experiment, dataset)[training].numpy(), clients, generator, **offered
        )
        shards = [np.asarray(shard) for shard in split]
    except SettingError as error:
        if not dataset.lost_owners:
            raise
        raise SettingError(f"{'. '.join(dataset.lost_owners)}. Without them: {error}") from error
    except Exception as error:
        if ":" not in name:
            raise
        raise SettingError(f"data.partition {name!r} failed ({format_exception(error)})") from error
    if problem := _shards_problem(shards, clients, len(training)):
        raise SettingError(f"data.partition {name!r}: {problem}")
    return [training[torch.from_numpy(shard.astype(np.int64))] for shard in shards]


def _partition_labels(experiment: Experiment, dataset: Dataset) -> Tensor:
    if partitions_by_rank(experiment, dataset.targets):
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
        "places": lambda: dataset.places,
        "domain": lambda: None if dataset.domain is None else dataset.domain[training].numpy(),
        "client": lambda: None if dataset.client is None else dataset.client[training].numpy(),
        "columns": lambda: {name: column[numbers] for name, column in dataset.columns.items()},
        "folder": lambda: folder,
    }
    return {name: offer() for name, offer in offers.items() if name in arguments}


def _shards_problem(shards: list[Shard], clients: int, samples: int) -> str:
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


def hold_out_local(share: float, shards: list[Tensor], streams: Streams) -> tuple[list[Tensor], list[Tensor]]:
    """Split each shard into sorted training and local test numbers, keeping at least one for training."""
    if not share:
        return shards, [shard[:0] for shard in shards]
    training, held_out = [], []
    for shard in shards:
        shuffled = shuffled_numbers("client_test", shard, streams)
        count = min(int(share * len(shard) + 0.5), len(shard) - 1)
        held_out.append(shuffled[:count].sort().values)
        training.append(shuffled[count:].sort().values)
    if not any(map(len, held_out)):
        raise SettingError(
            f"data.client_test = {share}: no client has enough samples to hold one out, the largest has "
            f"{max(map(len, shards))}; raise it or lower data.clients"
        )
    return training, held_out


def root_of(experiment: Experiment, wanted: int, held_out: Tensor, streams: Streams) -> tuple[Tensor | None, Tensor]:
    """Split the held-out numbers into the server's `wanted` root samples (None for 0) and the rest."""
    if not wanted:
        return None, held_out
    if wanted > len(held_out) and experiment.cross_silo:
        raise SettingError(
            f"aggregation.rule = {experiment.aggregation.rule.name!r} learns from root_samples = {wanted} samples at "
            f"the server, and validation in the file of --sites gives it {len(held_out)}; name more there"
        )
    if wanted > len(held_out):
        raise SettingError(
            f"aggregation.rule = {experiment.aggregation.rule.name!r} learns from root_samples = {wanted} samples at "
            f"the server, and data.validation = {experiment.data.validation} holds out {len(held_out)}; raise "
            "data.validation or lower root_samples"
        )
    shuffled = shuffled_numbers("root", held_out, streams)
    return shuffled[:wanted].sort().values, shuffled[wanted:].sort().values


def shuffled_numbers(purpose: str, numbers: Tensor, streams: Streams) -> Tensor:
    """Return the sample numbers in a random order that depends on the purpose."""
    keys = streams.words(purpose, 0, numbers, 1)[:, 0]
    return numbers[torch.from_numpy(keys.argsort(kind="stable"))]


BINS = 12
"""The number of equal-width bins for regression targets."""


@dataclass(frozen=True)
class Holdings:
    """Label counts int64[N, columns] (none without labels) and totals [N] by client, and the feature skew's amounts."""

    kind: TargetKind
    columns: tuple[str, ...]
    counts: Tensor
    samples: Tensor
    measure: str = ""
    amounts: tuple[float, ...] = ()
    owners: tuple[str, ...] = ()

    @classmethod
    def of(
        cls, dataset: Dataset, shards: Sequence[Tensor], skew: FeatureSkew | None = None, owners: tuple[str, ...] = ()
    ) -> Holdings:
        kind, y, names = dataset.labelled.kind, dataset.y, dataset.classes
        if kind == "numbers":
            y, names = _bin_targets(torch.cat(list(shards)), y)
        samples = torch.tensor([len(shard) for shard in shards])
        measure = "" if skew is None else skew.measure
        amounts = () if skew is None else tuple(skew.amounts(len(shards)).tolist())
        if kind in ("tokens", "masks", "custom"):
            names = ()
            counts = torch.zeros(len(shards), 0, dtype=torch.int64)
        elif kind == "labels":
            counts = torch.stack([y[shard].sum(0).long() for shard in shards])
        else:
            by_client = (y[shard] for shard in shards)
            counts = torch.stack([torch.bincount(labels[labels >= 0], minlength=len(names)) for labels in by_client])
        return cls(kind, names, counts, samples, measure, amounts, owners)


def _bin_targets(sample_numbers: Tensor, y: Tensor) -> tuple[Tensor, tuple[str, ...]]:
    """Return the bin of each target (of its mean, for vectors) and the names of the bins."""
    values = sample_means(y.numpy())
    clients_values = values[sample_numbers.numpy()]
    try:
        edges = np.histogram_bin_edges(clients_values, BINS)
    except ValueError:  # targets so close to one another that float32 has no numbers between them
        margin = BINS * float(np.spacing(np.abs(clients_values).max()))
        edges = np.linspace(float(clients_values.min()) - margin, float(clients_values.max()) + margin, BINS + 1)
    names = tuple(f"{low:.3g} to {high:.3g}" for low, high in pairwise(edges))
    return torch.from_numpy(np.digitize(values, edges[1:-1])), names
