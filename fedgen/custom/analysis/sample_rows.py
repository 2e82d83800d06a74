"""Tells by its values whether a constant of a network is a copy of some samples."""

from collections.abc import Collection, Iterable
from math import prod
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.arrays import Array
from fedgen.custom.analysis.raw_data import is_source_of

FEWEST_VALUES = 8
"""With fewer values, a row or a column may match another by chance."""

MANY_ROWS = 10

QUANTILES = 16
"""The number of a row's sorted values that are compared."""

TOLERANCE = 1e-3
"""As a fraction of a row's range."""

WORDS_OF_NAMES = 3
"""The mean number of words above which strings are texts, and no names."""


def holds_samples(
    constant: Any, split_sizes: Collection[int], sources: Iterable[Tensor | Array], is_factor: bool = False
) -> bool:
    """Return whether an array or a list may have rows of the `sources`, which are inputs or targets [s, ...].

    The rows may be reshaped or scaled. A table with a row for each sample of a split may be computed from them.
    Many rows with the size of a sample may be raw or unused samples, unless the constant `is_factor` of a product.

    >>> x = torch.randn(50, 12)
    >>> holds_samples(x[:5] / 2 + 1, [50], [x]), holds_samples(torch.randn(5, 12), [50], [x])
    (True, False)
    """
    if isinstance(constant[0], str):
        words = np.mean([len(str(each).split()) for each in constant])
        return bool(words > WORDS_OF_NAMES) or (len(constant) in split_sizes and len({*constant}) < len(constant))
    try:
        values = _as_numbers(constant)
    except TypeError, ValueError, RuntimeError:  # a list of records, of pairs (x, y) or of texts' tokens
        return True
    is_per_sample = len(values) in split_sizes
    if is_per_sample and values.size > len(values):
        return True
    return any(_has_part_of(source, values, is_per_sample, is_factor) for source in sources)


def _has_part_of(source: Tensor | Array, values: Array, is_per_sample: bool, is_factor: bool) -> bool:
    width = prod(source.shape[1:])
    if width == 1:
        return values.size == len(values) and _has_values(_as_numbers(source).ravel(), values.ravel(), is_per_sample)
    fits = width > 0 and width in (prod(values.shape[axis:]) for axis in range(values.ndim))
    if fits and not is_factor and values.size >= MANY_ROWS * width and values.ndim > 1:
        return True
    return fits and _has_rows(_as_numbers(source).reshape(-1, width), values.reshape(-1, width))


def _as_numbers(array: Any) -> Array:
    """Convert an array, a tensor or a list of them to float32."""
    if isinstance(array, Tensor):
        return array.detach().cpu().to_dense().float().numpy()
    return np.asarray([*map(_as_numbers, array)] if isinstance(array[0], Tensor) else array, np.float32)


def _has_values(source: Array, values: Array, is_per_sample: bool) -> bool:
    """Compare targets, or inputs of one number. Integers match any labels, unless they follow in the same order."""
    if len(values) < FEWEST_VALUES or not np.isin(values, source).all():
        return False
    repeats = len(values) > 2 * len(np.unique(values))
    if (values != values.round()).any():
        return not repeats or values.tobytes() in source.tobytes()
    return repeats and (is_per_sample or values.tobytes() in source.tobytes())


def _has_rows(source: Array, rows: Array) -> bool:
    """Look for one of rows[k, d] in source[s, d]: as it is, scaled as a whole, or with each column scaled."""
    informative = {row.tobytes() for row in rows[np.count_nonzero(rows, axis=1) > 1]}
    if any(row.tobytes() in informative for row in source):
        return True
    profiles = _profiles(source), _profiles(rows)
    if all(map(len, profiles)) and bool((torch.cdist(*profiles, p=torch.inf) < TOLERANCE).any()):
        return True
    column = rows[:, rows.std(0).argmax()]
    is_varied = len(np.unique(column)) > max(2 * FEWEST_VALUES, len(rows) / 2)
    return is_varied and is_source_of(source[:, rows.std(0).argmax()], torch.from_numpy(column))


def _profiles(rows: Array) -> Tensor:
    """Return some sorted values, from 0 to 1, of each row that has enough distinct ones."""
    ordered = np.sort(rows, axis=1)
    ordered = ordered[np.count_nonzero(np.diff(ordered, axis=1), axis=1) >= FEWEST_VALUES]
    chosen = ordered[:, np.linspace(0, rows.shape[1] - 1, QUANTILES).astype(int)]
    return torch.from_numpy((chosen - chosen[:, :1]) / (chosen[:, -1:] - chosen[:, :1]))
