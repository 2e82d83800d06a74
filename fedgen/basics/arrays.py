"""The type of NumPy arrays, and small functions of them."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

Array = NDArray[Any]


TOLERANCE = 5e-6
"""The rounding error, relative to a feature's standard deviation, above which digits count as lost."""


def coarse(values: Array) -> Array:
    """Return bool[...], the features of values[s, ...] that lose digits as float32, such as Unix times.

    >>> coarse(np.array([[1.7e9, 0.1], [1.7e9 + 60, 0.2]])).tolist()
    [True, False]
    """
    loses_digits = np.zeros(values.shape[1:], np.bool_)
    if values.dtype.kind not in "iuf" or values.dtype.itemsize < 4 or values.dtype == np.float32 or not values.size:
        return loses_digits
    high = values.max(0).astype(np.float64)
    low = values.min(0).astype(np.float64)
    largest = np.maximum(high, -low)
    suspect = (largest >= 2.0**20) | ((high - low) * TOLERANCE < largest * 2.0**-23)
    with np.errstate(over="ignore", invalid="ignore"):
        for place in zip(*np.nonzero(suspect & (high > low)), strict=True):
            feature = values[(slice(None), *place)].astype(np.float64)
            error = np.abs(feature - feature.astype(np.float32)).max()
            loses_digits[place] = np.isfinite(error) and error > TOLERANCE * feature.std()
    return loses_digits


def first_by_key(values: Array, keys: Array, count: int) -> Array:
    """Return the first `count` values of a stable sort by their keys, without sorting the others.

    >>> first_by_key(np.array([10, 11, 12, 13]), np.array([5, 1, 5, 0]), 3).tolist()
    [13, 11, 10]
    """
    if 0 < count < len(values):
        is_late = keys > np.partition(keys, count - 1)[count - 1]
        values, keys = values[~is_late], keys[~is_late]
    return values[keys.argsort(kind="stable")[:count]]
