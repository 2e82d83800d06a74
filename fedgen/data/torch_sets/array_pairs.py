"""Turns a tuple (x, y) of two arrays or tensors into a data set, wherever a data set is expected."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import TensorDataset

from fedgen.files.split_names import split_of

CLIENTS_ADVICE = (
    "a list of pairs is a list of samples; for one pair (x, y) for each client, give a dictionary, such as "
    '{"train": {"north": (x, y), "south": (x, y)}}'
)


def with_sets_of_arrays(data: Any, is_train_and_test: bool) -> Any:
    """Replace the pairs of arrays that stand alone, in dictionaries, or in a tuple (train, test).

    If the data are known to be such a tuple (`is_train_and_test`), they are no pair (x, y) themselves.

    >>> len(with_sets_of_arrays({"train": {"north": (np.ones((5, 2)), np.ones(5))}}, False)["train"]["north"])
    5
    """
    if type(data) is tuple and len(data) == 2 and (is_train_and_test or not _is_pair_of_arrays(data)):
        return tuple(map(_as_data_set, data))
    return _as_data_set(data)


def are_like_arrays(data: Any) -> bool:
    """Return whether the data are a tuple of two arrays of one shape: (train, test), if samples need no targets."""
    return type(data) is tuple and _is_pair_of_arrays(data) and data[0].shape == data[1].shape


def advice_on_lists(data: Any) -> str:
    """Return the remedy for a failure, if the training data are a list of pairs that may be meant as clients."""
    if isinstance(data, Mapping):
        data = next((each for key, each in data.items() if split_of(str(key)) == "train"), None)
    if type(data) not in (list, tuple) or not data or not _is_pair_of_arrays(data[0]):
        return ""
    # Tokens and their tags are such pairs too, but their inputs are no table.
    return CLIENTS_ADVICE if data[0][0].ndim > 1 and all(map(_is_pair_of_arrays, data)) else ""


def _as_data_set(data: Any) -> Any:
    if isinstance(data, Mapping):
        sets = {key: _as_data_set(each) for key, each in data.items()}
        return data if all(sets[key] is each for key, each in data.items()) else sets
    if not isinstance(data, tuple) or not _is_pair_of_arrays(data):
        return data
    if any(isinstance(each, np.ndarray) and each.dtype.kind not in "biuf" for each in data):  # such as class names
        return [*zip(*data, strict=True)]
    return TensorDataset(*map(_as_tensor, data))


def _as_tensor(array: Any) -> Tensor:
    """Share the memory of an array if torch can."""
    if isinstance(array, Tensor):
        return array
    return torch.from_numpy(np.require(array, array.dtype.newbyteorder("="), ["C", "W", "E"]))


def _is_pair_of_arrays(data: Any) -> bool:
    is_pair = isinstance(data, tuple | list) and len(data) == 2
    are_arrays = is_pair and all(isinstance(each, Tensor | np.ndarray) and each.ndim for each in data)
    return are_arrays and len(data[0]) == len(data[1])
