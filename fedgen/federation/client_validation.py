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
        client = dataset.validation_client[validation - (len(dataset.y) - dataset.validation)]
    else:
        group = _groups(dataset, None if dataset.validation else owned)
        trained_by = torch.arange(len(shards)).repeat_interleave(torch.tensor([*map(len, shards)]))
        client = _in_proportion(group[validation], group[torch.cat(shards)], trained_by)
    validation, client = validation[client >= 0], client[client >= 0]
    return [*validation[client.argsort(stable=True)].split(client.bincount(minlength=len(shards)).tolist())]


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
    known_group, by_group = known_group.sort(stable=True)
    group, order = group.sort(stable=True)
    first, end = torch.searchsorted(known_group, group), torch.searchsorted(known_group, group, right=True)
    start, stop = torch.searchsorted(group, group), torch.searchsorted(group, group, right=True)
    rank = torch.arange(len(group)) - start
    place = first + (2 * rank + 1) * (end - first) // (2 * (stop - start))
    client = known_client[by_group][place.clamp(max=len(known_group) - 1)].where(end > first, -1)
    return client[order.argsort()]
