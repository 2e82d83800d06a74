"""Copies the samples of a `TensorDataset` at once, which is much cheaper than reading and stacking each of them."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from fedgen.parameters import Array


def copy_tensors(data: object, scales_bytes: bool = True) -> tuple[Array, Array] | None:
    """Return x[s, ...] and y[s, ...] of a `TensorDataset`, or of subsets and concatenations of such.

    Return None for anything else, whose samples are then converted or refused one by one. If it `scales_bytes`, byte
    images beside float images become 0 .. 1.
    """
    try:
        inputs, targets = zip(*_parts_of(data), strict=True)
        x = np.concatenate(with_common_scale(inputs) if scales_bytes else inputs)
        y = np.concatenate(targets)
    except TypeError, ValueError, RuntimeError, IndexError:
        return None
    if not len(x) or x.dtype.kind not in "biuf":
        return None
    return np.ascontiguousarray(x), np.ascontiguousarray(y)


def with_common_scale(batches: Sequence[Array]) -> Sequence[Array]:
    """Divide the byte images among batches[b, ...] by 255 if others are floats, as joining them would keep 0 .. 255."""
    if not any(batch.dtype.kind in "bf" for batch in batches):
        return batches
    return [batch / np.float32(255) if batch.dtype == np.uint8 and batch.ndim > 2 else batch for batch in batches]


def _parts_of(data: Any) -> list[tuple[Array, Array]]:
    # Only the exact types count, as a subclass may transform its samples.
    if type(data) is ConcatDataset:
        parts: list[Any] = data.datasets
        return [arrays for part in parts if len(part) for arrays in _parts_of(part)]
    rows: Array | None = None
    while type(data) is Subset:
        rows = _rows_in_parent(data, rows)
        data = data.dataset
    if type(data) is not TensorDataset or any(type(tensor) is not Tensor for tensor in data.tensors):
        raise TypeError(f"{type(data).__name__} does not consist of tensors")
    x, y = (tensor.numpy() for tensor in data.tensors)
    return [(x, y) if rows is None else (x[rows], y[rows])]


def _rows_in_parent(subset: Subset[Any], rows: Array | None) -> Array:
    """Return the indices that these rows of a subset, by default all, have in its data set.

    Only these are looked up, as each of many clients may be a small subset of one large subset.
    """
    indices: Any = subset.indices
    if rows is not None and isinstance(indices, Tensor | np.ndarray):
        indices = indices[rows]
    elif rows is not None:
        indices = [indices[row] for row in rows.tolist()]
    in_parent = np.asarray(indices)
    if in_parent.ndim != 1 or in_parent.dtype.kind != "i":
        raise TypeError("the indices of a subset are no integers")
    return in_parent
