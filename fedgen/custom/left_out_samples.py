"""Leaves the samples out of pickled code that refers to them, as in `nn.Linear(x.shape[1], 2)`."""

import io
import pickle
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass
from math import prod
from types import FunctionType
from typing import NoReturn

from fedgen.errors import SettingError

LEFT_OUT = "a pickled result holds no samples, and your code reads them; define it in this process"


class LeftOutSamples:
    """Stands in for a data set or an array of samples, and has only its shape and the `attributes` of an array."""

    def __init__(self, shape: tuple[int, ...], **attributes: object) -> None:
        self.shape, self._attributes = shape, attributes
        vars(self).update(attributes, ndim=len(shape))

    def __len__(self) -> int:
        return self.shape[0]

    def size(self, dim: int | None = None) -> object:
        return self.shape if dim is None else self.shape[dim]

    def dim(self) -> int:
        return len(self.shape)

    def numel(self) -> int:
        return prod(self.shape)

    def __getitem__(self, index: object) -> LeftOutSamples:
        if isinstance(index, int) and len(self.shape) > 1 and index < len(self):
            return LeftOutSamples(self.shape[1:], **self._attributes)
        raise SettingError(LEFT_OUT)

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(f"{LEFT_OUT} (it asks for {name!r})")

    @classmethod
    def __torch_function__(cls, *arguments: object, **keywords: object) -> NoReturn:
        raise SettingError(LEFT_OUT)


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
    """A pickle whose persistent ids are stand-ins, or until 0.11 their shapes. It is unpickled as its object."""

    contents: bytes

    def __reduce__(self) -> tuple[object, ...]:
        return _load_with_stand_ins, (self.contents,)


def _load_with_stand_ins(contents: bytes) -> object:
    class Unpickler(pickle.Unpickler):
        def persistent_load(self, stand_in: LeftOutSamples | tuple[int, ...]) -> LeftOutSamples:
            return LeftOutSamples(stand_in) if isinstance(stand_in, tuple) else stand_in

    return Unpickler(io.BytesIO(contents)).load()
