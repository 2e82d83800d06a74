"""Finds the samples with equal inputs, which must stay on one side of a split.

The *original* of a sample is the first one with its input. `originals` int64[s] has that index for each sample, or is
None if all samples are split singly. Inputs that repeat by their nature are no copies: those of data with few distinct
inputs, and one that is very frequent, such as an empty text.
"""

from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import replace
from hashlib import blake2b

import numpy as np
from torch import Tensor

from fedgen.basics.arrays import Array
from fedgen.contracts.dataset import Dataset
from fedgen.data.dataset import hash_rows, sample_hashes
from fedgen.files.table import number
from fedgen.lazy_samples import SampleReader, chunk_slices, is_random, reads_on_demand

FEWEST_INPUTS = 100
"""The number of distinct inputs below which samples are split singly."""

LARGEST_SHARE = 0.05
"""The share of the samples above which the copies of one input are split singly."""

_GROUPS: ContextVar[bool] = ContextVar("groups_copies", default=False)


def grouping_copies(groups: bool) -> AbstractContextManager[object]:
    """Say whether the data sets that are read in this block keep copies together."""
    return _GROUPS.set(groups)


def groups_copies() -> bool:
    return _GROUPS.get()


def find_originals(number_inputs: Callable[[], Array | None]) -> Array | None:
    """Return the originals for a reader. `number_inputs` gives keys[s] that are equal for equal inputs, or None."""
    return _originals_of(number_inputs()) if groups_copies() else None


def _originals_of(keys: Array | None) -> Array | None:
    """Apply the rules to keys[s].

    >>> _originals_of(np.arange(200) // 2)[:5].tolist(), _originals_of(np.arange(198) // 2)
    ([0, 0, 2, 2, 4], None)
    """
    if keys is None:
        return None
    _, first, groups, sizes = np.unique(keys, return_index=True, return_inverse=True, return_counts=True)
    is_grouped = (sizes > 1) & (sizes <= LARGEST_SHARE * len(keys))
    if len(sizes) < FEWEST_INPUTS or not is_grouped.any():
        return None
    return np.where(is_grouped[groups], first[groups], np.arange(len(keys)))


def originals_in(dataset: Dataset) -> Array | None:
    """Return the originals of the training samples. Test samples that were drawn from the same data count too."""
    keys = _number_dataset(dataset) if dataset.input_numbers is None else dataset.input_numbers
    originals = _originals_of(keys)
    return None if originals is None else originals[: len(dataset.y)]


def with_input_numbers(dataset: Dataset) -> Dataset:
    """Record which inputs are equal before they are encoded, as an encoder may round copies differently."""
    if dataset.input_numbers is not None or not groups_copies():
        return dataset
    return replace(dataset, input_numbers=_number_dataset(dataset))


def _number_dataset(dataset: Dataset) -> Array | None:
    has_drawn_test = dataset.places is not None and dataset.places.is_random
    return number_samples(dataset.x, dataset.test_x) if has_drawn_test else number_samples(dataset.x)


def number_values(values: Iterable[Hashable]) -> Array:
    """Number the distinct values in the order of their appearance.

    >>> number_values("abac").tolist()
    [0, 1, 0, 2]
    """
    numbers: dict[Hashable, int] = {}
    return np.fromiter((numbers.setdefault(value, len(numbers)) for value in values), np.int64)


def number_samples(*parts: Tensor | Array) -> Array | None:
    """Return keys[s] for the samples of all parts[s, ...]; None if they are random or consist of no numbers."""
    tensors = [part for part in parts if isinstance(part, Tensor)]
    if any(isinstance(part, np.ndarray) and part.dtype.kind not in "biuf" for part in parts):
        return None
    if any(map(reads_on_demand, tensors)):
        if any(map(is_random, tensors)) or not all(map(reads_on_demand, tensors)):
            return None
        return np.concatenate([sample_hashes(part, by_fingerprint=True) for part in tensors])

    # A fast hash finds the samples that may be equal, and only those get a strong one.
    hashes = np.concatenate([hash_rows(rows) for rows in _read_rows(parts)])
    is_suspect = _is_repeated(hashes)
    keys = np.arange(len(hashes))
    if is_suspect.any():
        rows = (row for rows in _read_rows(parts) for row in rows)
        suspects = (row + row.dtype.type(0) for row, suspect in zip(rows, is_suspect, strict=True) if suspect)  # -0.0
        keys[is_suspect] = len(keys) + number_values(blake2b(row.tobytes()).digest() for row in suspects)
    return keys


def number_images(images: Tensor | SampleReader) -> Array | None:
    """Return keys[s] for the result of a scan of image files."""
    return number_samples(images) if isinstance(images, Tensor) else images.fingerprints


def _read_rows(parts: Sequence[Tensor | Array]) -> Iterator[Array]:
    """Yield the flattened samples, a few at a time."""
    for part in parts:
        for rows in chunk_slices(part):
            chunk = np.asarray(part[rows])
            yield chunk.reshape(len(chunk), -1)


def number_cells(columns: Iterable[Sequence[str]], count: int, empty: Collection[str]) -> Array:
    """Return keys[count] for the rows of a table. Numbers are compared by value, and all `empty` cells are equal.

    >>> first, second, third = number_cells([["1", "1.0", "1"], ["", "NA", "a"]], 3, ("", "na"))
    >>> bool(first == second != third)
    True
    """

    def value_of(cell: str) -> Hashable:
        if cell.lower() in empty:
            return None
        is_exact = len(cell) < 16  # a float may lose further digits
        return float(cell) if is_exact and number(cell) else cell

    # Each column divides the groups of equal rows further. A row that is alone needs no more reading.
    rows, groups = np.arange(count), np.zeros(count, np.int64)
    for column in columns:
        cells = [column[row] for row in rows.tolist()]
        values = {cell: value_of(cell) for cell in set(cells)}
        _, groups = np.unique(groups * count + number_values(values[cell] for cell in cells), return_inverse=True)
        is_repeated = _is_repeated(groups)
        rows, groups = rows[is_repeated], groups[is_repeated]
    keys = np.arange(count)
    keys[rows] = count + groups
    return keys


def _is_repeated(keys: Array) -> Array:
    _, groups, sizes = np.unique(keys, return_inverse=True, return_counts=True)
    is_repeated: Array = sizes[groups] > 1
    return is_repeated
