"""Reads data sets that can only be iterated into lists, up to a limit of memory, as a stream may have no end."""

import sys
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from math import prod
from typing import Any

from fedgen.errors import SettingError
from fedgen.files.progress import EVERY, report_reading

STREAM_LIMIT_MB = 4096
"""The default of `runtime.stream_limit_mb`."""

ARRAY_BYTES = 400
"""The memory that a tensor or an array takes besides its values."""

DEPTH = 6
"""The number of nested containers of a sample that are measured, which also ends cycles of references."""


@dataclass
class _Budget:
    limit_mb: float
    used_bytes: int = 0


_BUDGET: ContextVar[_Budget | None] = ContextVar("budget", default=None)


@contextmanager
def limiting_streams(limit_mb: float) -> Iterator[None]:
    """Limit the memory of all samples that `read_stream` returns inside the block."""
    with _BUDGET.set(_Budget(limit_mb)):
        yield


def read_stream(name: str, stream: Iterable[Any]) -> list[Any]:
    """Return all samples. Raises SettingError if they need more memory than the limit."""
    budget, samples = _BUDGET.get() or _Budget(STREAM_LIMIT_MB), []
    for count, sample in enumerate(stream, 1):
        samples.append(sample)
        budget.used_bytes += _size_bytes(sample)
        if budget.used_bytes > budget.limit_mb * 2**20:
            samples.clear()  # which the traceback would keep
            raise SettingError(
                f"data.dataset {name!r} can only be iterated, so it is read into memory, and after {count:,} samples "
                f"of {type(stream).__name__} it needs more than runtime.stream_limit_mb = {budget.limit_mb}; end an "
                "endless stream, as with itertools.islice, give it __getitem__ and __len__, or raise the limit"
            )
        if count % EVERY == 0:
            report_reading(name, f"{count:,} samples")
    return samples


def _size_bytes(value: Any, depth: int = DEPTH) -> int:
    """Estimate the memory of a sample. The settings import this module, so it imports neither torch nor NumPy."""
    if isinstance(value, int | float | str | bytes) or not depth:
        return sys.getsizeof(value)
    if hasattr(value, "itemsize") and hasattr(value, "shape"):
        stored = value.coalesce().values() if getattr(value, "is_sparse", False) else value
        return int(ARRAY_BYTES + prod(stored.shape) * stored.itemsize)
    if hasattr(value, "getbands"):  # an image of Pillow
        return int(prod(value.size) * len(value.getbands()))
    return sys.getsizeof(value) + sum(_size_bytes(item, depth - 1) for item in _members(value))


def _members(value: object) -> Iterable[object]:
    if isinstance(value, Mapping | list | tuple | set | frozenset | deque):
        return value.values() if isinstance(value, Mapping) else value
    slots = (name for kind in type(value).__mro__ for name in vars(kind).get("__slots__", ()))
    return [*getattr(value, "__dict__", {}).values(), *(getattr(value, name, None) for name in slots)]
