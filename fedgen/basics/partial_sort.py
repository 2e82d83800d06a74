"""Finds the first few of many sorted values in linear time."""

from typing import Any

import numpy as np
from numpy.typing import NDArray


def first_by_key(values: NDArray[Any], keys: NDArray[Any], count: int) -> NDArray[Any]:
    """Return the first `count` values of a stable sort by their keys, without sorting the others.

    >>> first_by_key(np.array([10, 11, 12, 13]), np.array([5, 1, 5, 0]), 3).tolist()
    [13, 11, 10]
    """
    if 0 < count < len(values):
        is_late = keys > np.partition(keys, count - 1)[count - 1]
        values, keys = values[~is_late], keys[~is_late]
    return values[keys.argsort(kind="stable")[:count]]
