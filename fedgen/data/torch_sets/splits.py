"""Recognises the training, validation and test sets in what a user's function returns, and their clients."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, DataLoader, IterableDataset

from fedgen.basics.amounts import note_unused
from fedgen.basics.arrays import Array
from fedgen.basics.reading_rules import ReadingRules
from fedgen.custom.analysis.data_generators import RandomStates
from fedgen.data.splitting.holdout import draw_test_mask
from fedgen.data.torch_sets.random_masks import check_masks_of_stream
from fedgen.data.torch_sets.records import TARGETS
from fedgen.errors import SettingError
from fedgen.files.iterables import read_stream
from fedgen.files.split_names import split_of

TEST_SHARE = 0.2
"""The fraction of the training samples that becomes the test set, if none is given."""

ROLES = {"train": "train", "val": "validation", "test": "test"}
"""The result of `split_of` -> the usual key of that role."""

FORM = 'return {"train": ..., "test": ...}, where each is a data set, or a dictionary with one for each client'


@dataclass(frozen=True)
class Split:
    """One data set, or one for each of the `clients`."""

    sets: tuple[Any, ...] = ()
    clients: tuple[str, ...] = ()

    @property
    def size(self) -> int:
        return sum(map(len, self.sets))

    def owners(self, clients: Sequence[str]) -> Array:
        """Return int64[size], the index in `clients` of each sample's client, or -1."""
        numbers = {name: number for number, name in enumerate(clients)}
        return np.repeat([numbers.get(name, -1) for name in self.clients], [*map(len, self.sets)])


@dataclass(frozen=True)
class Splits:
    """The data sets by role, and notes on how they were recognised.

    `test_origin` names the test set for the summary of a run. `is_labelled` bool[s] says which of the user's training
    and validation samples are left, if those without a label have been removed. `advice` is that of the `Dataset`.
    `without_targets` is what the data mean to a generator, if that differs: two like arrays are then (train, test).
    """

    train: Split
    validation: Split = Split()
    test: Split = Split()
    remarks: tuple[str, ...] = ()
    test_origin: str = "the test set given in Python"
    is_labelled: Array = field(default_factory=lambda: np.ones(0, np.bool_))
    advice: str = ""
    without_targets: Splits | None = None

    def pool(self, number: int) -> Any:
        """Return one data set of the training samples followed by the validation samples (0), or of the test set."""
        sets = self.test.sets if number else (*self.train.sets, *self.validation.sets)
        return sets[0] if len(sets) == 1 else ConcatDataset(sets)

    @property
    def owners(self) -> Array | None:
        """The client int64[s] of each training sample, if there is a data set for each client."""
        return self.train.owners(self.train.clients) if self.train.clients else None

    def owners_in(self, split: Split) -> Tensor | None:
        """Return the client int64[s] of each sample of a split, if it and the training set are given by client."""
        return torch.from_numpy(split.owners(self.train.clients)) if self.train.clients and split.clients else None

    def draw_test(self, name: str, labels: Array, owners: Array | None, originals: Array | None) -> Array:
        """Return bool[s], the samples of pool 0, with labels[s], that become the test set. Owners keep a sample."""
        count = len(labels) - self.validation.size
        groups = [] if owners is None else [owners]
        is_test = draw_test_mask(
            TEST_SHARE, labels[:count], name, groups, None if originals is None else originals[:count]
        )
        return np.pad(is_test, (0, self.validation.size))


def splits_of(name: str, data: Any, reading: int) -> Splits:
    """Recognise the splits by their keys. The only roles that follow from positions are those of a pair."""
    where = f"data.dataset {name!r}"
    if isinstance(data, Mapping):
        splits = _of_mapping(where, data, reading)
    elif is_pair(data):
        splits = _of_pair(where, data)
    elif isinstance(data, tuple) and _are_data_sets(data):
        raise SettingError(
            f"{where} gives {len(data)} data sets, and their roles are not guessed; return "
            '{"train": ..., "validation": ..., "test": ...}, or a list with one data set for each client'
        )
    else:
        splits = Splits(_split(where, data))
    return _checked(where, splits)


def with_clients_of_lists(data: Any) -> Any:
    """Replace each list of clients that are plain lists of samples by a dictionary of these clients.

    >>> with_clients_of_lists({"train": [[([0.5], 1)], [([0.7], 0)]], "test": [([0.6], 1)]})
    {'train': {0: [([0.5], 1)], 1: [([0.7], 0)]}, 'test': [([0.6], 1)]}
    """

    def by_client(split: Any) -> Any:
        return dict(enumerate(split)) if _are_lists_of_samples(split) else split

    if isinstance(data, Mapping):
        return {key: by_client(each) if split_of(str(key)) else each for key, each in data.items()}
    if is_pair(data):
        return type(data)(map(by_client, data)) if type(data) in (list, tuple) else data
    return {"train": by_client(data)} if isinstance(data, list) and _are_lists_of_samples(data) else data


def splits_by_position(data: Any) -> Splits:
    """Read the splits as stored runs with a reading below 4 did, which took any two values for (train, test)."""
    if isinstance(data, Mapping):
        parts = [data[part] for part in ("train", "test") if part in data] or [*data.values()]
        data = parts if len(parts) > 1 else parts[0]
    if is_pair(data):
        return Splits(Split((data[0],)), test=Split((data[1],)))
    return Splits(Split((data,)))


def is_pair(data: object) -> bool:
    return isinstance(data, tuple | list) and len(data) == 2


def is_indexed(data: object) -> bool:
    if isinstance(data, IterableDataset) and type(data).__getitem__ is IterableDataset.__getitem__:
        return False  # the inherited method only raises
    return hasattr(data, "__getitem__") and hasattr(data, "__len__") and not isinstance(data, str)


def all_samples(name: str, data: Any) -> list[Any]:
    """Read every sample of a data set or an iterable."""
    indexed = is_indexed(data)
    if not indexed and hasattr(data, "__getitem__") and not hasattr(data, "__iter__"):  # Python would never stop
        raise SettingError(f"data.dataset {name!r}: {type(data).__name__} has no __len__, the number of its samples")
    try:
        return [data[place] for place in range(len(data))] if indexed else read_stream(name, data)
    except TypeError as error:
        raise SettingError(f"data.dataset {name!r} gives {type(data).__name__}; expected samples (x, y)") from error


def read_examples(split: Split, count: int) -> list[Any]:
    """Read up to `count` evenly spaced samples, or the first ones of a stream, without changing what is read later."""
    data: Any = split.sets[0] if len(split.sets) == 1 else ConcatDataset(split.sets)
    with RandomStates(data).borrow():
        if is_indexed(data):
            return [data[place] for place in np.linspace(0, len(data) - 1, min(count, len(data)), dtype=int).tolist()]
        is_repeatable = isinstance(data, Iterable) and not isinstance(data, Iterator)
        return [*islice(data, count)] if is_repeatable else []


def with_indexed_sets(name: str, splits: Splits) -> Splits:
    """Read the data sets that can only be iterated into lists, with a note, and refuse empty ones."""
    roles: dict[str, Any] = {"train": splits.train, "validation": splits.validation, "test": splits.test}
    if not all(is_indexed(each) for split in roles.values() for each in split.sets):
        for role, split in roles.items():
            sets = tuple(each if is_indexed(each) else all_samples(name, each) for each in split.sets)
            roles[role] = replace(split, sets=sets)
        for given, samples in zip(splits.train.sets, roles["train"].sets, strict=True):
            if not is_indexed(given):
                check_masks_of_stream(name, given, samples)
        remark = (
            f"data.dataset {name!r} is read once and kept in memory, as it cannot be indexed; any random transforms "
            "are drawn once per sample, unless you give it __getitem__ and __len__"
        )
        splits = replace(splits, **roles, remarks=(*splits.remarks, remark))
    for client, samples in zip(splits.train.clients, splits.train.sets, strict=False):
        if not len(samples):
            raise SettingError(f"data.dataset {name!r}: client {client!r} has no training samples; leave it out")
    for role, split in roles.items():
        if split.sets and not split.size:
            raise SettingError(f"data.dataset {name!r} gives no samples for {role!r}")
    return splits


def _of_pair(where: str, data: Sequence[Any]) -> Splits:
    if all(map(_is_array, data)) and data[0].shape[1:] != data[1].shape[1:]:
        raise SettingError(
            f"{where} gives two arrays, of {[*data[0].shape]} and {[*data[1].shape]}, and a pair means (train, test); "
            "for inputs and targets, give a tuple (x, y) with equal first sizes, or TensorDataset(x, y)"
        )
    remark = (
        f"{where} gives a list of two data sets, which are taken as (train, test); for two clients, return "
        '{"train": [first, second]}'
    )
    may_be_clients = isinstance(data, list) and _are_data_sets(data)
    train, test = (_split(where, each) for each in data)
    return Splits(train, test=test, remarks=(remark,) if may_be_clients else (), test_origin="the second data set")


def _of_mapping(where: str, data: Mapping[Any, Any], reading: int) -> Splits:
    given = {key: each for key, each in data.items() if each is not None}
    keys = {role: key for role in ROLES if (key := _key_of(where, given, role)) is not None}
    named = ", ".join(map(repr, [*data][:12])) + (", ..." if len(data) > 12 else "")
    if "train" in keys:
        splits: dict[str, Any] = {ROLES[role]: _split(where, data[key]) for role, key in keys.items()}
        unused = note_unused(where, "keys", [key for key in data if key not in keys.values()])
        if "test" not in keys and "val" in keys and ReadingRules(reading).tests_on_validation_set:
            splits["test"], keys["test"] = splits.pop("validation"), keys["val"]
        return Splits(**splits, remarks=unused, test_origin=f"the data set {keys.get('test')!r}")
    if keys or not data or any(_is_array(each) or isinstance(each, Mapping) for each in data.values()):
        raise SettingError(f"{where} gives a dictionary without the key 'train' ({named or 'it is empty'}); {FORM}")
    if len(data) == 1:
        return Splits(_split(where, *data.values()))
    return Splits(_split(where, data))


def _key_of(where: str, data: Mapping[Any, Any], role: str) -> str | None:
    """Return the key that names a role: the usual one, or else the only one of its kind, such as "val"."""
    if ROLES[role] in data:
        return ROLES[role]
    keys = [key for key in data if isinstance(key, str) and split_of(key) == role]
    if len(keys) > 1 and (role == "train" or "train" not in data):
        raise SettingError(f"{where} has several keys for {ROLES[role]!r}: {', '.join(map(repr, keys))}; {FORM}")
    return keys[0] if len(keys) == 1 else None


def _split(where: str, data: Any) -> Split:
    if isinstance(data, tuple | list) and _are_data_sets(data):
        data = dict(enumerate(data))
    split = Split(tuple(data.values()), tuple(map(str, data))) if isinstance(data, Mapping) else Split((data,))
    if not split.sets or len({*split.clients}) < len(split.clients):
        raise SettingError(f"{where} gives a dictionary of clients that is empty, or names one twice; {FORM}")
    for each in split.sets:
        if isinstance(each, DataLoader) and each.batch_sampler is not None:
            raise SettingError(f"{where} gives a DataLoader; return its `dataset`, as fedgen draws the batches")
        if isinstance(each, Mapping | str) or (split.clients and isinstance(each, tuple) and is_pair(each)):
            raise SettingError(f"{where} gives a {type(each).__name__} where a data set is expected; {FORM}")
    return split


def _checked(where: str, splits: Splits) -> Splits:
    """Check that the clients of the test sets are those of the training sets."""
    train, test = splits.train, splits.test
    if test.clients and not train.clients:
        remark = f"{where} has a test set for each client, but only one training set, so the test sets are pooled"
        return replace(splits, remarks=(*splits.remarks, remark))
    if unknown := sorted({*test.clients} - {*train.clients}):
        raise SettingError(
            f"{where} has a test set for the client {unknown[0]!r}, which has no training set; give both the same "
            "keys, or join the test sets with torch.utils.data.ConcatDataset"
        )
    return splits


def _is_array(data: object) -> bool:
    return isinstance(data, Tensor | np.ndarray)


def _are_lists_of_samples(items: object) -> bool:
    """Return whether the items are lists of pairs (x, y) or of records. Some may be empty."""

    def is_sample(item: Any) -> bool:
        if isinstance(item, Mapping):
            return any(key in item for key in (*TARGETS, "input_ids"))
        return is_pair(item) and not isinstance(item[0], int | float | str)

    if not isinstance(items, list | tuple) or not all(isinstance(item, list) for item in items):
        return False
    # A sample [x, y] is a list too, but its target is no sample.
    return any(items) and all(is_sample(item[0]) and is_sample(item[-1]) for item in items if item)


def _are_data_sets(items: Sequence[object]) -> bool:
    """Return whether the items are data sets of torch or Hugging Face, or their loaders, rather than samples."""

    def is_data_set(item: object) -> bool:
        of_hugging_face = any(base.__module__.startswith("datasets.") for base in type(item).__mro__)
        return isinstance(item, torch.utils.data.Dataset | DataLoader) or of_hugging_face

    return bool(items) and all(map(is_data_set, items))
