"""Leaves the samples out of pickled code that refers to them, as in `nn.Linear(x.shape[1], 2)`."""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable, Collection
from copy import deepcopy
from dataclasses import dataclass, field
from operator import length_hint
from types import FunctionType, ModuleType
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


@dataclass(frozen=True)
class WithoutSamples:
    """A pickle whose persistent ids are the shapes of samples. It is unpickled as its object, with stand-ins."""

    contents: bytes

    def __reduce__(self) -> tuple[object, ...]:
        return _load_with_stand_ins, (self.contents,)


def _load_with_stand_ins(contents: bytes) -> object:
    class Unpickler(pickle.Unpickler):
        def persistent_load(self, shape: tuple[int, ...]) -> LeftOutSamples:
            return LeftOutSamples(shape)

    return Unpickler(io.BytesIO(contents)).load()


def is_dataset(value: object) -> bool:
    from torch.utils.data import DataLoader, Dataset

    is_frame = type(value).__name__ in ("DataFrame", "Series")
    return is_frame or isinstance(value, Dataset | DataLoader) or is_hugging_face_dataset(value)


@dataclass
class SampleRemover:
    """Finds data sets, loaders and data frames, and the arrays and lists that have a row for each sample.

    `counts` are the sizes of the splits, and `client_counts` those of the clients' data sets. The members of a module
    are its weights, whatever their length.
    """

    counts: Collection[int]
    client_counts: Collection[int]
    has_removed: bool = False
    _weights: set[int] = field(default_factory=set)

    def persistent_id(self, value: Any) -> tuple[int, ...] | None:
        """Return the shape of samples, which is pickled in their place, and None for any other object."""
        import torch

        if isinstance(value, torch.nn.Module):
            members = (*vars(value).values(), *value.parameters(), *value.buffers())
            self._weights |= {_address(each) for each in members}
        if isinstance(value, torch.nn.Parameter):
            self._weights.add(_address(value))
        if not (is_dataset(value) or self._has_row_per_sample(value)):
            return None
        self.has_removed = True
        return tuple(getattr(value, "shape", (length_hint(value),)))

    def _has_row_per_sample(self, value: Any) -> bool:
        """Clients have many sizes, so one of these proves nothing of a flat list or a vector of floats."""
        import numpy as np
        import torch

        if isinstance(value, torch.Tensor | np.ndarray) and value.ndim:
            is_vector = value.ndim == 1 and "float" in str(value.dtype)
        elif type(value) is list and value and not isinstance(value[0], ModuleType):  # cloudpickle lists modules
            is_vector = isinstance(value[0], int | float | str)
        else:
            return False
        has_count = len(value) in self.counts or (len(value) in self.client_counts and not is_vector)
        return has_count and _address(value) not in self._weights


def _address(value: Any) -> int:
    """Identify an array by its memory, as a parameter is pickled as another tensor."""
    import torch

    return value.data_ptr() if isinstance(value, torch.Tensor) and value.layout == torch.strided else id(value)
