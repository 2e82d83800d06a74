"""Finds out whether a user's data set changes when it is read, or holds GPU tensors, so that no copy can replace it."""

from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain
from operator import is_
from types import FunctionType, ModuleType
from zlib import crc32

import numpy as np
from torch import Tensor

from fedgen.custom.analysis.data_generators import MAX_LENGTH, reachable_from

HASHED_BYTES = 1 << 20
"""The size up to which the values of a NumPy array are compared."""


class Snapshot:
    """The objects that the attributes and the code of an object refer to, and the versions of its arrays."""

    def __init__(self, value: object) -> None:
        reachable = [*reachable_from(value)]
        self._objects = [member for each in reachable for member in _with_members(each)]
        self._versions = [*map(_version, reachable)]
        self.has_gpu_tensors = any(isinstance(each, Tensor) and each.is_cuda for each in self._objects)
        self._views = [view for view in map(_view_of, reachable) if view != ()]
        self._viewed = [*chain.from_iterable(self._views)]

    def is_outdated(self) -> bool:
        """Return whether an attribute, a global or an item of a short container has been set since. This is quick."""
        now = [*chain.from_iterable(self._views)]
        return len(now) != len(self._viewed) or not all(map(is_, now, self._viewed, strict=False))

    def equals(self, other: Snapshot) -> bool:
        is_alike = self._versions == other._versions and len(self._objects) == len(other._objects)
        return is_alike and all(map(is_, self._objects, other._objects, strict=False))


@dataclass(frozen=True)
class _Globals:
    """The present values of the globals that a function names."""

    function: FunctionType

    def __iter__(self) -> Iterator[object]:
        return map(self.function.__globals__.get, self.function.__code__.co_names)


def _view_of(value: object) -> Iterable[object]:
    """Return the direct members of an object as a view, which shows later changes."""
    if isinstance(value, FunctionType):
        return _Globals(value)
    members = value if isinstance(value, dict | list) else getattr(value, "__dict__", ())
    if isinstance(value, type | ModuleType) or len(members) > MAX_LENGTH:
        return ()
    return members.values() if isinstance(members, dict) else members


def _with_members(value: object) -> Iterator[object]:
    """Yield an object and its direct members, also those of containers that are too long to be searched."""
    members = value if isinstance(value, dict | list | set | deque) else getattr(value, "__dict__", ())
    if not isinstance(value, tuple | type | ModuleType):
        yield from members.values() if isinstance(members, dict) else members
    if isinstance(value, Tensor | int | float | str):
        yield value


def _version(value: object) -> object:
    if isinstance(value, Tensor):
        return None if value.is_inference() else value._version
    if isinstance(value, np.ndarray) and value.nbytes <= HASHED_BYTES:
        return crc32(value.tobytes())
    return value.cache_info() if hasattr(type(value), "cache_info") else None  # type: ignore[attr-defined]
