"""Recognises by its values an array from which samples were selected and scaled."""

from itertools import product
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.arrays import Array

COMPARED_COLUMNS = 8
TAIL = 32
"""The number of a column's lowest values, and of its highest, that are compared."""
MOST_RAW_VALUES = 8
"""For each distinct value of the samples. With more, a column of two values would match any other."""
TOLERANCE = 1e-4
"""As a fraction of a column's range."""


def is_source_of(array: Any, samples: Tensor) -> bool:
    """Return whether a column of `samples` has values of a column of `array`, in any order and units.

    >>> raw = torch.arange(20.0) ** 2
    >>> is_source_of(raw, raw[3:15] / 7 - 1), is_source_of(raw.sin(), raw[3:15])
    (True, False)
    """
    pairs = product(_distinct_values(array), _distinct_values(samples))
    return any(_has_scaled(source, values) for source, values in pairs)


def _distinct_values(array: Any) -> list[Array]:
    """Return the sorted distinct values of some evenly spaced columns, except for constant ones."""
    rows = torch.as_tensor(array).detach().cpu().reshape(len(array), -1)
    columns = rows[:, :: 1 + (rows.shape[1] - 1) // COMPARED_COLUMNS].double().numpy().T
    distinct = (np.unique(column[np.isfinite(column)]) for column in columns)
    return [values for values in distinct if len(values) > 1]


def _has_scaled(source: Array, values: Array) -> bool:
    """Try each low and high value of `source` as the origin of the lowest and the highest of `values`."""
    if len(source) > MOST_RAW_VALUES * len(values):
        return False
    fractions = (np.concatenate([values[:TAIL], values[-TAIL:]]) - values[0]) / np.ptp(values)
    lows = source[:TAIL, None, None]
    spans = source[-TAIL:, None] - lows
    expected, margins = lows + spans * fractions, TOLERANCE * spans
    is_found = np.searchsorted(source, expected - margins) < np.searchsorted(source, expected + margins)
    return bool(is_found.all(-1).any())
