"""Divides the validation set among the clients, whose personalised models are scored on their own parts."""

from __future__ import annotations

import torch
from torch import Tensor

from fedgen.contracts.dataset import Dataset
from fedgen.data.partition import Ownership


def validation_by_client(
    dataset: Dataset, shards: list[Tensor], validation: Tensor, owned: Ownership | None
) -> list[Tensor]:
    """Return each client's numbers among the `validation` samples, given its training samples `shards`.

    A sample stays with the client that gave it. Pooled samples are divided as the training samples of the same class
    and domain are, and belong to no client if there is no such training sample.
    """
    if dataset.validation_client is not None:
        first_validation_index = len(dataset.y) - dataset.validation
        client = dataset.validation_client[validation - first_validation_index]
    else:
        group = _groups(dataset, None if dataset.validation else owned)
        trained_by = torch.arange(len(shards)).repeat_interleave(torch.tensor([*map(len, shards)]))
        client = _in_proportion(group[validation], group[torch.cat(shards)], trained_by)
    has_client = client >= 0
    client = client[has_client]
    ordered_by_client = validation[has_client][client.argsort(stable=True)]
    sizes = client.bincount(minlength=len(shards)).tolist()
    return list(ordered_by_client.split(sizes))


def _groups(dataset: Dataset, owned: Ownership | None) -> Tensor:
    """Return int64[s], equal for the samples of one owner, or else of one class and domain."""
    if owned is not None:
        return torch.from_numpy(owned.owner).long()
    group = dataset.y if dataset.labelled.kind == "classes" else torch.zeros(len(dataset.y), dtype=torch.int64)
    return group if dataset.domain is None else group * len(dataset.domains) + dataset.domain


def _in_proportion(group: Tensor, known_group: Tensor, known_client: Tensor) -> Tensor:
    """Give the samples of each group the clients of evenly spaced known samples of that group, or -1 without any.

    >>> _in_proportion(torch.tensor([7, 8, 7, 9]), torch.tensor([7, 7, 8, 7, 7]), torch.tensor([0, 0, 0, 1, 1]))
    tensor([ 0,  0,  1, -1])
    """
    known_group, known_order = known_group.sort(stable=True)
    group, order = group.sort(stable=True)
    known_start, known_count = _find_ranges(known_group, group)
    start, count = _find_ranges(group, group)
    rank = torch.arange(len(group)) - start
    # A sample takes the known one at the fraction (rank + 1/2) / count of its group.
    position = known_start + (2 * rank + 1) * known_count // (2 * count)
    client = known_client[known_order][position.clamp(max=len(known_group) - 1)]
    client = client.where(known_count > 0, -1)
    return client[order.argsort()]


def _find_ranges(ordered: Tensor, values: Tensor) -> tuple[Tensor, Tensor]:
    """Return where each value begins in a sorted tensor, and how often it occurs there."""
    start = torch.searchsorted(ordered, values)
    return start, torch.searchsorted(ordered, values, right=True) - start
