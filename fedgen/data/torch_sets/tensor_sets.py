"""Copies the samples of a `TensorDataset` at once, which is much cheaper than reading and stacking each of them."""

from __future__ import annotations

from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from fedgen.parameters import Array


def copy_tensors(data: object) -> tuple[Array, Array] | None:
    """Return x[s, ...] and y[s, ...] of a `TensorDataset`, or of subsets and concatenations of such.

    Return None for anything else, whose samples are then converted or refused one by one.
    """
    try:
        x, y = _arrays_of(data)
    except (TypeError, ValueError, RuntimeError, IndexError):
        return None
    if not len(x) or x.dtype.kind not in "biuf":
        return None
    return np.array(x, order="C"), np.array(y, order="C")


def _arrays_of(data: Any) -> tuple[Array, Array]:
    # Only the exact types count, as a subclass may transform its samples.
    if type(data) is TensorDataset and all(type(tensor) is Tensor for tensor in data.tensors):
        x, y = (tensor.numpy() for tensor in data.tensors)
        return x, y
    is_subset = type(data) is Subset and type(data.dataset) is not ConcatDataset  # each would concatenate all of it
    if is_subset and (indices := np.asarray(data.indices)).ndim == 1 and indices.dtype.kind == "i":
        x, y = _arrays_of(data.dataset)
        return x[indices], y[indices]
    if type(data) is ConcatDataset:
        parts: list[Any] = data.datasets
        inputs, targets = zip(*(_arrays_of(part) for part in parts if len(part)), strict=True)
        return np.concatenate(inputs), np.concatenate(targets)
    raise TypeError(f"{type(data).__name__} does not consist of tensors")
