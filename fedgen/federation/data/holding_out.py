"""Chooses at random the samples on which no client trains. A sample is identified by its index in the data set.

The server holds out a share of all samples (`hold_out_for_server`). From these it first takes the trusted *root*
samples of a rule such as FLTrust (`split_off_root`), and then those with which it unlearns backdoors
(`split_off_unlearning`). The rest is the validation set.

Each client holds out a share of its *shard*, its own samples, as its local test set (`hold_out_local`).

Given the `originals` of `fedgen/data/splitting/copies.py`, samples with equal inputs stay on one side of each split.
"""

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.reading_rules import ReadingRules
from fedgen.contracts.dataset import Dataset
from fedgen.data.partition import Ownership
from fedgen.data.splitting.copies import originals_in
from fedgen.errors import ClientCountError, SettingError
from fedgen.federation.data.inherited_split import keeps_copies_together
from fedgen.parameters import Array
from fedgen.settings.experiment import Experiment
from fedgen.streams import Streams


def originals_for(experiment: Experiment, dataset: Dataset) -> Array | None:
    """Return the originals of the training samples, if the experiment holds out any and keeps copies together."""
    data = experiment.data
    holds_out = data.client_test or (data.validation and not dataset.validation)
    return originals_in(dataset) if holds_out and keeps_copies_together(experiment) else None


def hold_out_for_server(
    experiment: Experiment, dataset: Dataset, ownership: Ownership | None, streams: Streams, originals: Array | None
) -> tuple[Tensor, Tensor]:
    """Return the sorted indices of the training samples and of the held-out ones.

    Every class keeps a training sample, and so does every owner, such as a hospital that will be a client. A seed
    therefore changes neither the classes nor the clients.
    """
    data = experiment.data
    samples = len(dataset.y)
    if dataset.validation:  # the data set ends with so many validation samples
        return torch.arange(samples - dataset.validation), torch.arange(samples - dataset.validation, samples)
    shuffled = shuffle_indices("validation", torch.arange(samples), streams, originals)
    is_protected = np.zeros(samples, np.bool_)  # in the order of `shuffled`
    reading_version = min(choice.params.get("reading", 2) for choice in (data.dataset, data.partition))
    if ReadingRules(reading_version).splits_by_group:  # false only to repeat the runs of early versions
        if dataset.kind == "classes":
            is_protected[_find_last_of_each_group(dataset.y.numpy()[shuffled.numpy()])] = True
        if ownership is not None:
            is_protected[_find_last_of_each_group(ownership.owner[shuffled.numpy()])] = True
    is_held_out = _take_first(int(data.validation * samples + 0.5), shuffled, is_protected, originals)
    held_out = shuffled[is_held_out].sort().values
    is_training = torch.ones(samples, dtype=torch.bool)
    is_training[held_out] = False
    return is_training.nonzero().flatten(), held_out


def _take_first(count: int, shuffled: Tensor, is_protected: Array, originals: Array | None) -> Tensor:
    """Return the mask of the first `count` samples that are not protected, or of the nearest number with all copies."""
    if originals is None:
        return torch.from_numpy(~is_protected & ((~is_protected).cumsum() <= count))
    original = originals[shuffled.numpy()]
    is_free = ~np.isin(original, original[is_protected])
    inputs, starts, sizes = np.unique(original[is_free], return_index=True, return_counts=True)
    is_taken = (starts + sizes / 2 <= count) | ((starts == 0) & (count > 0))
    return torch.from_numpy(np.isin(original, inputs[is_taken]))


def _find_last_of_each_group(group_of_sample: Array) -> Array:
    """Return the position of the last sample of each group. A negative number means no group."""
    groups, positions_from_end = np.unique(group_of_sample[::-1], return_index=True)
    positions: Array = len(group_of_sample) - 1 - positions_from_end[groups >= 0]
    return positions


def split_off_root(
    experiment: Experiment, count: int, held_out: Tensor, originals: Array | None
) -> tuple[Tensor | None, Tensor]:
    """Split the held-out indices into the server's `count` root samples (None for 0) and the rest."""
    if not count:
        return None, held_out
    if count > len(held_out) and experiment.cross_silo:
        raise SettingError(
            f"aggregation.rule = {experiment.aggregation.rule.name!r} learns from root_samples = {count} samples at "
            f"the server, and validation in the file of --sites gives it {len(held_out)}; name more there"
        )
    if count > len(held_out):
        raise SettingError(
            f"aggregation.rule = {experiment.aggregation.rule.name!r} learns from root_samples = {count} samples at "
            f"the server, and data.validation = {experiment.data.validation} holds out {len(held_out)}; raise "
            "data.validation or lower root_samples"
        )
    return _split_off("root", count, held_out, Streams(experiment.split_seed), originals)


def split_off_unlearning(experiment: Experiment, held_out: Tensor, originals: Array | None) -> tuple[Tensor, Tensor]:
    """Split the held-out indices into those for unlearning and those for validation."""
    wanted = experiment.aggregation.unlearning_samples
    if not wanted:
        return held_out[:0], held_out
    setting = f"aggregation.unlearning_samples = {wanted}"
    if wanted > len(held_out):
        raise SettingError(
            f"{setting} takes its samples from the validation set, and data.validation = {experiment.data.validation} "
            f"leaves {len(held_out)}; raise data.validation or lower unlearning_samples"
        )
    return _split_off("unlearning_samples", wanted, held_out, Streams(experiment.split_seed), originals)


def _split_off(
    purpose: str, count: int, indices: Tensor, streams: Streams, originals: Array | None
) -> tuple[Tensor, Tensor]:
    """Return exactly `count` indices, and the rest without the further copies of the last of these."""
    shuffled = shuffle_indices(purpose, indices, streams, originals)
    taken, rest = shuffled[:count], shuffled[count:]
    if originals is not None:
        rest = rest[torch.from_numpy(originals[rest.numpy()] != originals[int(taken[-1])])]
    return taken.sort().values, rest.sort().values


def hold_out_local(
    share: float, shards: list[Tensor], dataset: Dataset, streams: Streams, originals: Array | None
) -> tuple[list[Tensor], list[Tensor]]:
    """Split each shard into sorted training and local test indices, keeping at least one for training."""
    if not share:
        return shards, [shard[:0] for shard in shards]
    keeps_class = np.zeros(len(dataset.y), np.bool_)
    if originals is not None and dataset.labelled.kind == "classes":  # all samples of a class may be copies of one
        everyone = shuffle_indices("client_test", torch.cat(shards), streams, originals).numpy()
        keeps_class[everyone[_find_last_of_each_group(dataset.y.numpy()[everyone])]] = True
    training, held_out = [], []
    for shard in shards:
        shuffled = shuffle_indices("client_test", shard, streams, originals)
        is_protected = keeps_class[shuffled.numpy()]
        is_protected[-1:] = True
        is_held_out = _take_first(int(share * len(shard) + 0.5), shuffled, is_protected, originals)
        held_out.append(shuffled[is_held_out].sort().values)
        training.append(shuffled[~is_held_out].sort().values)
    if not any(map(len, held_out)):
        raise ClientCountError(
            f"data.client_test = {share}: no client has enough samples to hold one out, the largest has "
            f"{max(map(len, shards))}; raise it or lower data.clients"
        )
    return training, held_out


def shuffle_indices(purpose: str, indices: Tensor, streams: Streams, originals: Array | None = None) -> Tensor:
    """Return the sample indices in a random order that depends on the purpose. Copies follow one another."""
    if originals is None:
        return indices[torch.from_numpy(streams.words(purpose, 0, indices, 1)[:, 0].argsort(kind="stable"))]
    original = originals[indices.numpy()]
    random_keys = streams.words(purpose, 0, torch.from_numpy(original), 1)[:, 0]
    return indices[torch.from_numpy(np.lexsort((original, random_keys)))]
