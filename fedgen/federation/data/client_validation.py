"""Divides the validation set among the clients, whose personalised models are scored on their own parts.

A client's part should resemble its training data. So the samples are put into *groups*, such as classes, and a client
with a third of a group's training samples also gets a third of its validation samples.
"""

import torch
from torch import Tensor

from fedgen.contracts.dataset import Dataset
from fedgen.data.partition import Ownership


def validation_by_client(
    dataset: Dataset, shards: list[Tensor], validation: Tensor, ownership: Ownership | None
) -> list[Tensor]:
    """Return the indices of each client's validation samples.

    Args:
        dataset: The data set. If it says which client each validation sample belongs to, that decides.
        shards: The indices of each client's training samples.
        validation: The indices of all validation samples.
        ownership: The owner of each training sample, if the partition knows them.
    """
    if dataset.validation_client is not None:
        first_validation_index = len(dataset.y) - dataset.validation  # the data set ends with so many samples
        client = dataset.validation_client[validation - first_validation_index]
    else:
        has_given_validation_set = dataset.validation > 0  # whose samples have no owners
        group = _group_samples(dataset, None if has_given_validation_set else ownership)
        shard_sizes = torch.tensor([len(shard) for shard in shards])
        trained_by = torch.arange(len(shards)).repeat_interleave(shard_sizes)
        client = _assign_in_proportion(group[validation], group[torch.cat(shards)], trained_by)
    has_client = client >= 0
    client = client[has_client]
    ordered_by_client = validation[has_client][client.argsort(stable=True)]
    sizes = client.bincount(minlength=len(shards)).tolist()
    return list(ordered_by_client.split(sizes))


def _group_samples(dataset: Dataset, ownership: Ownership | None) -> Tensor:
    """Return int64[s], equal for the samples of one owner, or else of one class and domain."""
    if ownership is not None:
        return torch.from_numpy(ownership.owner).long()
    group = dataset.y if dataset.labelled.kind == "classes" else torch.zeros(len(dataset.y), dtype=torch.int64)
    if dataset.domain is None:
        return group
    return group * len(dataset.domains) + dataset.domain


def _assign_in_proportion(group: Tensor, training_group: Tensor, training_client: Tensor) -> Tensor:
    """Return a client for each validation sample, given its group; -1 if that group has no training sample.

    The validation samples of a group take the clients of evenly spaced training samples of that group. Here, clients 0
    and 1 each have half of group 7, client 0 has all of group 8, and nobody has group 9:

    >>> training_group, training_client = torch.tensor([7, 7, 8, 7, 7]), torch.tensor([0, 0, 0, 1, 1])
    >>> _assign_in_proportion(torch.tensor([7, 8, 7, 9]), training_group, training_client)
    tensor([ 0,  0,  1, -1])
    """
    sorted_training_group, training_order = training_group.sort(stable=True)
    sorted_group, order = group.sort(stable=True)
    training_start, training_count = _find_ranges(sorted_training_group, sorted_group)
    start, count = _find_ranges(sorted_group, sorted_group)
    rank = torch.arange(len(group)) - start  # of each validation sample within its group
    # A sample takes the training sample at the fraction (rank + 1/2) / count of its group.
    position = training_start + (2 * rank + 1) * training_count // (2 * count)
    client = training_client[training_order][position.clamp(max=len(training_group) - 1)]
    client = client.where(training_count > 0, -1)
    return client[order.argsort()]  # undoes the sorting


def _find_ranges(ordered: Tensor, values: Tensor) -> tuple[Tensor, Tensor]:
    """Return where each value begins in a sorted tensor, and how often it occurs there."""
    start = torch.searchsorted(ordered, values)
    return start, torch.searchsorted(ordered, values, right=True) - start
