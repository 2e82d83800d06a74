"""Assigns the samples to clients, to their local test sets and to the server's validation set.

A sample is identified by its index in the data set. `divide_dataset` takes three steps:

1. The server holds out some samples, for validation and as the trusted *root* samples that some rules need.
2. The partition divides the others into one *shard* per client (`partitioning.py`).
3. Each client holds out a part of its shard as its local test set, unless the data set supplies one for it.

Some data sets say who each sample belongs to. These *owners* can then be the clients. In a cross-silo run, each client
is a *site* with its own process, which has only its own samples.
"""

from dataclasses import dataclass, replace

import torch
from torch import Tensor

from fedgen import registry
from fedgen.basics.arrays import Array
from fedgen.contracts.dataset import Dataset
from fedgen.data.feature_skew import FeatureSkew, apply_feature_skew
from fedgen.data.partition import Shard
from fedgen.errors import SettingError
from fedgen.federation.data.holding_out import hold_out_for_server, hold_out_local, originals_for
from fedgen.federation.data.partitioning import check_partition, divide_into_shards, find_owners
from fedgen.federation.target_checks import has_own_data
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
        is_site: Whether this process is a site, which lacks the server's samples.
        given_tests: Whether `client_tests` index the data set's test set, rather than its training set.
        has_exact_counts: False if `counts` has estimates for sites that have not joined yet.
        originals: int64[s], the first sample with the same input, if copies are kept together.
    """

    shards: list[Tensor]
    client_tests: list[Tensor]
    training: Tensor
    held_out: Tensor
    counts: Tensor
    class_counts: Tensor | None
    owners: tuple[str, ...] = ()
    is_site: bool = False
    given_tests: bool = False
    has_exact_counts: bool = True
    originals: Array | None = None

    @property
    def held_out_locally(self) -> list[Tensor]:
        """The indices of the training samples that each client holds out as its local test set."""
        if self.given_tests:  # no training sample is held out
            return [tests.new_empty(0) for tests in self.client_tests]
        return self.client_tests

    @property
    def whole(self) -> list[Shard]:
        """The sorted sample indices of each client, including its local test set."""
        pairs = zip(self.shards, self.held_out_locally, strict=True)
        return [torch.cat([shard, tests]).sort().values.numpy() for shard, tests in pairs]

    @classmethod
    def of_server(
        cls,
        held_out: Tensor,
        counts: Tensor,
        test_counts: Tensor,
        class_counts: Tensor | None,
        owners: tuple[str, ...] = (),
        has_exact_counts: bool = True,
    ) -> ClientSplit:
        """Build the split of a cross-silo server. `test_counts` int64[N] are the sizes of the sites' test sets."""
        no_samples = held_out[:0]
        tests = [torch.arange(count) for count in test_counts.tolist()]  # placeholders of the right lengths
        return cls(
            shards=[no_samples] * len(counts),
            client_tests=tests,
            training=no_samples,
            held_out=held_out,
            counts=counts,
            class_counts=class_counts,
            owners=owners,
            has_exact_counts=has_exact_counts,
        )

    @classmethod
    def of_client(
        cls,
        client: int,
        samples: Tensor,
        tests: Tensor,
        counts: Tensor,
        class_counts: Tensor | None,
        joined_later: bool = False,
    ) -> ClientSplit:
        """Build the split of a site. Its sample count must be the agreed one, unless it joined later."""
        if int(counts[client]) != len(samples) and not joined_later:
            raise SettingError(
                f"client {client} has {len(samples)} training samples, and {int(counts[client])} were agreed on; give "
                "it the data that it reported, or agree on the new number"
            )
        no_samples = samples[:0]
        shards = [samples if each == client else no_samples for each in range(len(counts))]
        client_tests = [tests if each == client else no_samples for each in range(len(counts))]
        return cls(
            shards,
            client_tests,
            training=samples,
            held_out=no_samples,
            counts=counts,
            class_counts=class_counts,
            is_site=True,
        )


def build_feature_skew(experiment: Experiment) -> FeatureSkew:
    choice = experiment.data.feature_skew
    skew: FeatureSkew = registry.build("feature_skew", choice.name, choice.params)
    return skew


def divide_dataset(
    experiment: Experiment, dataset: Dataset, skew: FeatureSkew | None = None
) -> tuple[Dataset, ClientSplit]:
    """Partition the data set, and return it with the clients' feature skew applied.

    A caller that goes on to use the experiment's `skew` passes its own instance, as a custom one may have state.
    """
    if skew is None:
        skew = build_feature_skew(experiment)
    try:
        return _partition_dataset(experiment, dataset, skew)
    except SettingError:
        if not has_own_data(experiment):
            raise
    # These clients load their own data, so a partition that fails is no obstacle. Each gets one placeholder sample.
    originals = originals_for(experiment, dataset)
    training, held_out = hold_out_for_server(experiment, dataset, None, Streams(experiment.split_seed), originals)
    shards = [training[:1]] * experiment.data.clients
    tests = [training[:0]] * experiment.data.clients
    counts = torch.ones(len(shards), dtype=torch.int64)
    return dataset, ClientSplit(shards, tests, training, held_out, counts, class_counts=None, originals=originals)


def _partition_dataset(experiment: Experiment, dataset: Dataset, skew: FeatureSkew) -> tuple[Dataset, ClientSplit]:
    section = experiment.data
    check_partition(experiment, dataset)
    streams = Streams(experiment.split_seed)
    ownership = find_owners(experiment, dataset)  # the owner of each sample, and the names of the owners
    client_names: tuple[str, ...] = ()
    if ownership is not None and len(ownership.names) == section.clients:
        client_names = ownership.names

    originals = originals_for(experiment, dataset)
    training, held_out = hold_out_for_server(experiment, dataset.labelled, ownership, streams, originals)
    whole_shards = divide_into_shards(experiment, dataset, training, streams)
    dataset = apply_feature_skew(dataset, whole_shards, skew, streams)
    shards, tests = hold_out_local(section.client_test, whole_shards, dataset, streams, originals)
    if section.client_test:
        training = training[~torch.isin(training, torch.cat(tests))]
    counts = torch.tensor([len(shard) for shard in shards])
    class_counts = _class_counts(dataset, shards) if dataset.kind == "classes" else None
    split = ClientSplit(
        shards, tests, training, held_out, counts, class_counts, owners=client_names, originals=originals
    )

    # If the test set says to which client each sample belongs, it supplies the local test sets.
    test_owners = _find_test_owners(experiment, dataset)
    test_owner_names = dataset.clients
    if test_owners is not None and test_owner_names == client_names:
        split = replace(split, client_tests=_group_by_owner(test_owners, len(client_names)), given_tests=True)
    return dataset, split


def _group_by_owner(owner_of_sample: Tensor, owner_count: int) -> list[Tensor]:
    """Return the indices of each owner's samples. The owner -1 means none.

    >>> _group_by_owner(torch.tensor([1, -1, 0, 1]), 2)
    [tensor([2]), tensor([0, 3])]
    """
    sizes = (owner_of_sample + 1).bincount(minlength=owner_count + 1).tolist()  # `bincount` cannot count -1
    _without_owner, *by_owner = owner_of_sample.argsort(stable=True).split(sizes)
    return list(by_owner)


def _find_test_owners(experiment: Experiment, dataset: Dataset) -> Tensor | None:
    """Return the owner int64[s] of each test sample, or -1, if the test set supplies the local test sets.

    There are two sources. `dataset.test_owner` comes with the data's files, and is used only where it suits the run.
    `dataset.test_client` exists if the user has explicitly given a test set for each client.
    """
    owners_in_file = dataset.test_owner
    if owners_in_file is None or (owners_in_file < 0).all():
        return dataset.test_client
    # The scores of single clients have no noise, so a private run reports them only on request.
    is_private = experiment.privacy.epsilon is not None or experiment.privacy.release.name != "none"
    if is_private or experiment.data.client_test:
        return None
    trains_predictor = registry.declared_class("method", experiment.training.method.name).traits.predicts
    return owners_in_file if trains_predictor else None


def _class_counts(dataset: Dataset, shards: list[Tensor]) -> Tensor:
    """Return int64[N, classes], the number of samples of each client and class."""
    classes = len(dataset.classes)
    shard_sizes = torch.tensor([len(shard) for shard in shards])
    client_of_sample = torch.arange(len(shards)).repeat_interleave(shard_sizes)
    y = dataset.y[torch.cat(shards)]
    has_label = y >= 0
    cell_of_sample = client_of_sample * classes + y  # its position in the flattened result
    return torch.bincount(cell_of_sample[has_label], minlength=len(shards) * classes).view(len(shards), classes)
