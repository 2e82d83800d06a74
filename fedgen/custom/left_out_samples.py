"""Leaves the samples out of pickled code that refers to them, as in `nn.Linear(x.shape[1], 2)`."""

from __future__ import annotations

from collections.abc import Callable, Collection
from copy import deepcopy
from dataclasses import dataclass, field
from types import FunctionType
from typing import Any

from fedgen.custom.records import is_hugging_face_dataset
from fedgen.errors import SettingError


class LeftOutSamples:
    """Stands in for a data set or an array of samples, and has only its shape."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        self.shape = shape

    def __len__(self) -> int:
        return self.shape[0]

    def size(self, dim: int | None = None) -> object:
        return self.shape if dim is None else self.shape[dim]

    def __getitem__(self, index: object) -> object:
        raise SettingError("a pickled result holds no samples, and your code reads them; define it in this process")


@dataclass(frozen=True)
class BuiltModel:
    """The module of a function or class that reads samples. It is unpickled as a function that returns a copy."""

    module: object

    def __reduce__(self) -> tuple[object, ...]:
        return _returning, (self.module,)


def _returning(module: object) -> Callable[..., object]:
    def built_model(**parameters: object) -> object:
        return deepcopy(module)

    return built_model


def is_stand_in(value: object) -> bool:
    """Return whether a pickled result has put this value in the place of samples, or of code that reads them."""
    return isinstance(value, LeftOutSamples) or (isinstance(value, FunctionType) and value.__module__ == __name__)


@dataclass
class SampleRemover:
    """Reduces data sets, loaders and data frames to `LeftOutSamples`, and so arrays with one of the sample `counts`.

    The tensors of a module are its weights, whatever their length.
    """

    counts: Collection[int]
    has_removed: bool = False
    _weights: set[int] = field(default_factory=set)

    def __call__(self, value: Any) -> tuple[object, ...] | None:
        import numpy as np
        import torch
        from torch.utils.data import DataLoader, Dataset

        if isinstance(value, torch.nn.Module):
            members = (*vars(value).values(), *value.parameters(), *value.buffers())
            self._weights |= {_address(each) for each in members}
        if isinstance(value, torch.nn.Parameter):
            self._weights.add(_address(value))
        is_array = isinstance(value, torch.Tensor | np.ndarray) and _address(value) not in self._weights
        has_row_per_sample = is_array and value.ndim > 0 and len(value) in self.counts
        is_frame = type(value).__name__ in ("DataFrame", "Series")
        if has_row_per_sample or is_frame or isinstance(value, Dataset | DataLoader) or is_hugging_face_dataset(value):
            self.has_removed = True
            return LeftOutSamples, (tuple(getattr(value, "shape", (0,))),)
        return None


def _address(value: Any) -> int:
    """Identify an array by its memory, as a parameter is pickled as another tensor."""
    import torch

    return value.data_ptr() if isinstance(value, torch.Tensor) and value.layout == torch.strided else id(value)
