"""Decides by their use which arrays a pickled result leaves out."""

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate, chain
from operator import length_hint
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

from fedgen.custom.analysis.layer_code import AttributeUse
from fedgen.custom.analysis.raw_data import is_source_of
from fedgen.custom.analysis.sample_rows import holds_samples
from fedgen.custom.analysis.value_reads import IsCalled, ValueReads, is_after_building, is_any_method, is_forward
from fedgen.custom.bugs import suppress_unless_bug
from fedgen.custom.left_out_samples import LeftOutSamples
from fedgen.custom.records import is_hugging_face_dataset

SHORTEST_LIST = 10
"""A shorter list is not an array, but may contain some. It may be the widths of layers, for example."""


@dataclass(frozen=True)
class SampleRemover:
    """Finds what to leave out of a run's objects.

    Attributes:
        data: The run's data sets, or the function that loads them.
        split_sizes: The number of samples of each split, and of each union of them.
        training_size: The number of training samples.
        load_samples: Returns the inputs and targets of each split, or nothing if they are not tensors in memory.
        read_samples: Yields the unscaled inputs and targets [s, ...] of any data set, a part at a time.
    """

    data: Collection[object]
    split_sizes: Collection[int]
    training_size: int
    load_samples: Callable[[], Collection[Tensor]]
    read_samples: Callable[[], Iterable[Tensor]]

    @staticmethod
    def refers_to_arrays(root: object) -> bool:
        return any(map(_is_samples, _contents(root).values()))

    def stand_ins(self, root: object, prepares_samples: bool = False) -> dict[int, LeftOutSamples]:
        """Return {id of a data set or array in `root`: its stand-in}. An encoder or tokenizer `prepares_samples`.

        A network keeps the arrays whose values `forward` reads, unless they share memory with samples, or the data
        function makes the samples from them. Those that its other methods read stay unless they hold rows of samples.
        Use proves nothing of other code, such as a loss. An array that it reads stays unless it has a row for each
        sample of a split.
        """
        contents = _contents(root)
        candidates = {key: value for key, value in contents.items() if _is_samples(value)}
        if not candidates:
            return {}
        modules = [each for each in contents.values() if isinstance(each, nn.Module)]
        weights = {id(each) for module in modules for each in (*module.parameters(False), *module.buffers(False))}
        read = _read_objects(root, is_after_building if isinstance(root, nn.Module) else is_any_method)
        lists = {id(each) for module in modules for each in vars(module).values() if isinstance(each, list | tuple)}
        is_network = isinstance(root, nn.Module | type)
        needed = read if prepares_samples else _read_objects(root, is_forward) if is_network else {}

        use = AttributeUse.of(root, lambda name: True) if isinstance(root, nn.Module) else AttributeUse()
        is_used = _read_by_methods(root, modules, use.read) if is_network else ()

        def stays(key: int, value: Any) -> bool:
            if _is_dataset(value) or self._shares_memory(value):
                return False
            is_short = len(value) < self.training_size and len(value) not in self.split_sizes
            if key in needed:
                return is_short or key not in self._read_by_data_code or not self._may_be_raw_data(value)
            if key in is_used:
                is_raw = not is_short and key in self._read_by_data_code and self._may_be_raw_data(value)
                return not is_raw and not self._may_hold_samples(value, is_factor=key in use.factors)
            if is_network:  # only a list that may be the names of its classes
                return is_short and key in lists and key not in read and isinstance(value[0], str)
            return is_short and (key in read or key in lists)

        return {
            key: _stand_in(value)
            for key, value in candidates.items()
            if not (key in weights or isinstance(value, nn.Parameter) or stays(key, value))
        }

    @cached_property
    def _read_by_data_code(self) -> Collection[int]:
        return _read_objects([each for each in self.data if callable(each)], is_any_method)

    def _may_be_raw_data(self, array: Any) -> bool:
        """Return False only if the samples can be compared with an array, and do not come from it."""
        with suppress_unless_bug():  # the data function fails, or the array has no numbers
            samples = self.load_samples()
            return not samples or any(is_source_of(array, each) for each in samples)
        return True

    def _may_hold_samples(self, constant: Any, is_factor: bool) -> bool:
        """Return False only if a constant can be compared with the samples, and has none of them."""
        if not len(constant):
            return False
        given = (array for data in self.data for array in _arrays_of_samples(data) if _is_numeric(array))
        with suppress_unless_bug():  # the data function fails
            return holds_samples(constant, self.split_sizes, chain(given, self.read_samples()), is_factor)
        return True

    @cached_property
    def _memory(self) -> tuple[list[int], list[int]]:
        """The sorted first addresses of the samples' arrays, and the highest end of the arrays up to each."""
        extents = sorted({_extent(array) for data in self.data for array in _arrays_of_samples(data)})
        return [start for start, _ in extents], [*accumulate((end for _, end in extents), max)]

    def _shares_memory(self, value: Any) -> bool:
        (starts, ends), (start, end) = self._memory, _extent(value)
        earlier = bisect_left(starts, end)
        return earlier > 0 and ends[earlier - 1] > start


def _contents(root: object) -> Mapping[int, Any]:
    return ValueReads(root, is_any_method, _is_samples, whole=True).objects


def _read_objects(root: object, is_called: IsCalled) -> Mapping[int, object]:
    return ValueReads(
        root, is_called, lambda value: _is_dataset(value) or isinstance(value, Tensor | np.ndarray)
    ).objects


def _read_by_methods(root: object, modules: Iterable[nn.Module], names: Collection[str]) -> set[int]:
    """Return the ids of what the methods of a built network read. An attribute counts only if one of them names it."""
    attributes = [(name, id(value)) for module in modules for name, value in vars(module).items()]
    unnamed = {key for _, key in attributes} - {key for name, key in attributes if name in names}
    return _read_objects(root, is_after_building).keys() - unnamed


def _is_numeric(array: object) -> bool:
    return isinstance(array, Tensor) or (isinstance(array, np.ndarray) and array.dtype.kind in "biuf")


def _is_dataset(value: object) -> bool:
    is_frame = type(value).__name__ in ("DataFrame", "Series")
    return is_frame or isinstance(value, Dataset | DataLoader) or is_hugging_face_dataset(value)


def _is_samples(value: Any) -> bool:
    """Return whether a value may hold samples: a data set, an array, or a long list of values or rows."""
    if type(value) in (list, tuple):
        rows = (int, float, str, list, tuple, dict, Tensor, np.ndarray, np.generic)
        return len(value) >= SHORTEST_LIST and isinstance(value[0], rows) and not isinstance(value[0], nn.Parameter)
    return _is_dataset(value) or (isinstance(value, Tensor | np.ndarray) and value.ndim > 0)


def _stand_in(value: Any) -> LeftOutSamples:
    shape = tuple(getattr(value, "shape", (length_hint(value),)))
    if isinstance(value, Tensor | np.ndarray):
        return LeftOutSamples(shape, dtype=value.dtype, device=value.device)
    return LeftOutSamples(shape)


def _arrays_of_samples(data: Any, fewest_rows: int = 0) -> Iterator[Any]:
    """Yield the arrays and lists with the samples of `data`. The shorter ones of a data set are its constants."""
    parts: Iterable[object] = ()
    if isinstance(data, Dataset | DataLoader):
        parts, fewest_rows = vars(data).values(), length_hint(data) if isinstance(data, Dataset) else 0
    elif isinstance(data, Mapping):
        parts = data.values()
    elif type(data) in (list, tuple) and not (_is_samples(data) and isinstance(data[0], int | float | str)):
        parts = data
    if _is_samples(data) and not _is_dataset(data) and len(data) >= fewest_rows:
        yield data
        fewest_rows = 0
    for part in parts:
        yield from _arrays_of_samples(part, fewest_rows)


def _extent(array: Any) -> tuple[int, int]:
    """Return the first address of an array's values, and the one after the last. A list has its own address."""
    if isinstance(array, np.ndarray):
        return np.lib.array_utils.byte_bounds(array)
    if isinstance(array, Tensor) and array.layout == torch.strided and not array.is_nested:
        span = 1 + sum((size - 1) * stride for size, stride in zip(array.shape, array.stride(), strict=True))
        return array.data_ptr(), array.data_ptr() + span * array.element_size()
    return id(array), id(array) + 1
