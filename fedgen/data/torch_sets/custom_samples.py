"""Samples of any form, for `training.compute_loss`. They stay in the user's data sets until a batch needs them."""

import hashlib
import inspect
import os
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, chain, groupby
from operator import itemgetter
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_map
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from fedgen.basics.arrays import Array
from fedgen.basics.notes import Topic, WarningNote
from fedgen.contracts.dataset import Dataset, Places
from fedgen.custom.analysis.data_generators import RandomStates
from fedgen.custom.device_transfer import to_host
from fedgen.custom.tracebacks import format_exception
from fedgen.data.splitting.copies import find_originals, groups_copies, number_values
from fedgen.data.targets import name_indices
from fedgen.data.torch_sets.records import TARGETS
from fedgen.data.torch_sets.single_opening import HOLDERS
from fedgen.data.torch_sets.splits import Splits, is_pair
from fedgen.errors import FedgenError, SettingError
from fedgen.files.progress import count_sample, counting_failure, say
from fedgen.machine.device import without_autocast

IDENTIFYING = 8
"""The number of samples, evenly spaced, that identify the data together with the lengths of the data sets."""

HASHED_AT_ONCE = 32


class CustomSamples:
    """The `SampleStore` of a user's data sets, numbered consecutively: training, validation and test samples.

    Each process makes its own data sets with `make`, so that none shares an open file with another.
    `unlabelled` describes the samples without a label, if there are any, which may be why a loss fails.
    """

    def __init__(self, name: str, splits: Splits, make: Callable[[], Splits], unlabelled: str = "") -> None:
        self.name, self._make, self.unlabelled = name, make, unlabelled
        self._open(splits)
        self.sha256 = self._identity(with_samples=True)
        self.is_repeatable = self.sha256 == self._identity(with_samples=True)
        self.sha256 = self.sha256 if self.is_repeatable else self._identity(with_samples=False)

    def _open(self, splits: Splits) -> None:
        self._sets = (*splits.train.sets, *splits.validation.sets, *splits.test.sets)
        self._starts = [0, *accumulate(map(len, self._sets))]
        self._generators: dict[int, RandomStates] = {}
        self._returns_batches: dict[int, bool] = {}
        self._process: int | None = os.getpid()
        HOLDERS.add(self)

    def release_inherited(self) -> None:
        if self._process != os.getpid():
            self._sets = ()
            self._generators = {}

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_sets": (), "_generators": {}, "_process": None}

    def _reopen(self) -> None:
        if self._process == os.getpid():
            return
        with counting_failure():
            self._open(self._make())
        if self._identity(self.is_repeatable) != self.sha256:
            self._process = None
            raise FedgenError(
                f"data.dataset {self.name!r} gives other samples in a worker than when the run began; it must return "
                "the same data at every call, so seed its random generators"
            )

    def _identity(self, with_samples: bool) -> str:
        digest = hashlib.sha256(repr(self._starts).encode())
        spaced = np.unique(np.linspace(0, self._starts[-1] - 1, IDENTIFYING).astype(int)).tolist()
        for number in spaced if with_samples else ():
            for piece in _contents(self.read([number], seed=1)[0], {}):
                digest.update(piece)
        return digest.hexdigest()

    def all_contents(self, skips_callables: bool) -> Iterator[tuple[float, bytes]]:
        """Yield the contents of all samples piece by piece, each with the fraction that has been read."""
        count = self._starts[-1]
        is_skipped = callable if skips_callables else _is_code
        for first in range(0, count, HASHED_AT_ONCE):
            numbers = range(first, min(first + HASHED_AT_ONCE, count))
            samples = self.read(numbers, seed=1)
            pieces = (piece for sample in samples for piece in _contents(sample, {}, is_skipped))
            yield numbers.stop / count, b"".join(pieces)

    def read(self, numbers: Sequence[int], seed: int) -> list[Any]:
        samples: list[Any] = self.read_for(None, numbers, seed)
        return samples

    def read_for(self, collate: object, numbers: Sequence[int], seed: int) -> Any:
        """Return what `fetch` does, with seeded generators that are restored afterwards."""
        generators = self.generators_for(numbers)
        with generators.borrow():
            generators.seed(seed)
            return self.fetch(collate, numbers)

    def fetch(self, collate: object, numbers: Sequence[int]) -> Any:
        """Return the list of these samples. A custom `collate` gets a whole batch if `__getitems__` returns one."""
        with without_autocast(), counting_failure():
            count_sample()
            if collate and self.returns_batch(numbers):
                return _join_batches([self._sets[part].__getitems__(own) for part, own in self._places(numbers)])
            return [sample for part, own in self._places(numbers) for sample in self._samples_of(part, own)]

    def _samples_of(self, part: int, places: list[int]) -> Iterable[Any]:
        data = self._sets[part]
        at_once = getattr(data, "__getitems__", None)  # as a DataLoader uses it
        if at_once is None:
            return [data[place] for place in places]
        if not self._gives_batches(part):
            return [*at_once(places)]
        try:
            return [data[place] for place in places]
        except NotImplementedError:  # the data set has only `__getitems__`
            return [tree_map(itemgetter(0), at_once([place])) for place in places]

    def _places(self, numbers: Sequence[int]) -> list[tuple[int, list[int]]]:
        """Return the data set of each run of consecutive numbers, and the places of its samples."""
        groups = groupby(numbers, lambda number: bisect_right(self._starts, number) - 1)
        return [(part, [number - self._starts[part] for number in group]) for part, group in groups]

    def count_by_data_set(self, numbers: Sequence[int]) -> list[int]:
        """Return the length of each run of these numbers that belongs to one data set."""
        return [len(places) for _, places in self._places(numbers)]

    def returns_batch(self, numbers: Sequence[int]) -> bool:
        """Return whether the `__getitems__` of these samples' data sets return a whole batch, not a list of samples."""
        return all(self._gives_batches(part) for part, _ in self._places(numbers))

    def _gives_batches(self, part: int) -> bool:
        if part not in self._returns_batches:
            with self._generators_of(part).borrow():
                self._returns_batches[part] = _gives_batches(self._sets[part])
        return self._returns_batches[part]

    def generators_for(self, numbers: Sequence[int]) -> RandomStates:
        """Return the random generators from which reading these samples may draw."""
        self._reopen()
        return RandomStates.joined(self._generators_of(part) for part, _ in self._places(numbers))

    @property
    def user_objects(self) -> tuple[object, ...]:
        """The data sets that this process reads."""
        self._reopen()
        return self._sets

    def _generators_of(self, part: int) -> RandomStates:
        if part not in self._generators:
            self._generators[part] = RandomStates(self._sets[part])
        return self._generators[part]


def _gives_batches(data: Any) -> bool:
    """Try `__getitems__` with two lengths, as a batch such as (x, y) has a length too."""
    while type(data) is Subset:
        data = data.dataset
    if not getattr(data, "__getitems__", None):
        return False
    results = {size: data.__getitems__([0] * size) for size in (1, 2)}
    return not all(
        isinstance(result, Iterator) or (isinstance(result, list | tuple) and len(result) == size)
        for size, result in results.items()
    )


def _join_batches(batches: Sequence[Any]) -> Any:
    """Concatenate the batches of several data sets, as an evaluation on the pooled test sets of clients needs."""

    def join(*parts: Any) -> Any:
        if isinstance(parts[0], Tensor | np.ndarray):
            return torch.cat(parts) if isinstance(parts[0], Tensor) else np.concatenate(parts)
        return [*chain(*parts)]

    def is_column(value: object) -> bool:
        return isinstance(value, list) and not any(isinstance(each, Tensor | np.ndarray) for each in value)

    if len(batches) == 1:
        return batches[0]
    try:
        return tree_map(join, *batches, is_leaf=is_column)
    except (TypeError, ValueError, RuntimeError) as error:
        raise SettingError(
            f"a batch has samples of several data sets, whose __getitems__ return batches that cannot be concatenated "
            f"({format_exception(error)}); return a list of samples, and collate it in data.collate"
        ) from error


def have_same_contents(one: object, other: object) -> bool:
    """Return whether two samples of any form are equal."""
    return [*_contents(one, {}, _is_code)] == [*_contents(other, {}, _is_code)]


def _is_code(value: object) -> bool:
    return inspect.isclass(value) or inspect.isroutine(value)  # a graph of PyTorch Geometric is callable too


def _contents(value: Any, seen: dict[int, object], is_skipped: Callable[[object], bool] = callable) -> Iterator[bytes]:
    """Yield bytes that are the same for equal samples in every process. `seen` ends cycles of references."""
    if value is None or isinstance(value, str | bytes | int | float | np.generic | os.PathLike):
        yield repr(value).encode()
    elif isinstance(value, Tensor):
        dense = value.detach().cpu().to_dense().contiguous()
        yield repr((dense.dtype, [*dense.shape])).encode() + dense.flatten().view(torch.uint8).numpy().tobytes()
    elif hasattr(value, "__array__") or hasattr(value, "__array_interface__"):  # also Pillow's images
        array = np.asarray(value)
        yield repr((array.dtype, array.shape)).encode()
        yield from _contents(array.tolist(), seen, is_skipped) if array.dtype.hasobject else [array.tobytes()]
    elif id(value) not in seen and not is_skipped(value) | isinstance(value, set | frozenset):
        seen[id(value)] = value
        yield type(value).__name__.encode()
        is_container = isinstance(value, list | tuple)
        items = value.items() if isinstance(value, Mapping) else value if is_container else _attributes(value)
        for item in items:
            yield from _contents(item, seen, is_skipped)


def _attributes(value: object) -> list[object]:
    slots = [getattr(value, name, None) for name in getattr(type(value), "__slots__", ())]
    return [*slots, *getattr(value, "__dict__", {}).values()]


def _number_inputs(sets: Sequence[Any]) -> Array | None:
    """Return keys[s] that are equal for equal inputs; None unless all samples are in memory."""
    if not all(map(_is_in_memory, sets)):
        return None
    samples = (data[place] for data in sets for place in range(len(data)))
    return number_values(hashlib.blake2b(b"\0".join(_contents(_input_of(each), {}))).digest() for each in samples)


def _is_in_memory(data: Any) -> bool:
    """Return whether reading a sample runs no code of the user, and opens no file."""
    if type(data) in (Subset, ConcatDataset):
        return all(map(_is_in_memory, [data.dataset] if type(data) is Subset else data.datasets))
    if type(data).__module__ == "datasets.arrow_dataset":
        return not data.cache_files and data.format["type"] != "custom"
    return type(data) in (list, tuple, TensorDataset, Tensor, np.ndarray)


def _input_of(sample: Any) -> object:
    """Leave out the target of a record, or of a pair whose second part is a number. Other parts may all be inputs."""
    if isinstance(sample, Mapping):
        return {key: value for key, value in sample.items() if key not in (*TARGETS, "client")} or sample
    has_label = is_pair(sample) and (
        isinstance(sample[1], int | float) or getattr(sample[1], "shape", None) in ((), (1,))
    )
    return sample[0] if has_label else sample


def custom_dataset(
    name: str, splits: Splits, make: Callable[[], Splits], label: Callable[[Any], object] | None, unlabelled: str = ""
) -> Dataset:
    """Build the data set whose inputs are the numbers of the samples, and whose targets are their labels, if any."""
    samples = CustomSamples(name, splits, make, unlabelled)
    count = splits.train.size + splits.validation.size
    classes, y = ((), torch.zeros(count, dtype=torch.int64)) if label is None else _labels(samples, count, label)
    x, owner, places = torch.arange(count), splits.owners, None
    test_x = count + torch.arange(splits.test.size)
    inputs = _number_inputs((*splits.train.sets, *splits.validation.sets)) if groups_copies() else None
    if not len(test_x):
        is_test = splits.draw_test(name, y.numpy(), owner, find_originals(lambda: inputs))
        inputs = None if inputs is None else np.concatenate([inputs[~is_test], inputs[is_test]])
        x, y, test_x, places = x[~is_test], y[~is_test], x[is_test], Places(np.flatnonzero(~is_test), count)
        owner = None if owner is None else owner[~is_test[: len(owner)]]
    remarks = splits.remarks if samples.is_repeatable else (*splits.remarks, unrepeatable_warning(name))
    if unlabelled:
        remarks += (Topic.CLASSES.warning(unlabelled),)
    return Dataset(
        name,
        x,
        y,
        test_x,
        y.new_zeros(len(test_x)),
        classes,
        kind="custom",
        client=None if owner is None else torch.from_numpy(np.pad(owner, (0, splits.validation.size))),
        clients=splits.train.clients,
        is_per_client=bool(splits.train.clients),
        test_client=splits.owners_in(splits.test),
        validation_client=splits.owners_in(splits.validation),
        validation=splits.validation.size,
        remarks=remarks,
        places=places,
        samples=samples,
        input_numbers=inputs,
    )


def _labels(samples: CustomSamples, count: int, label: Callable[[Any], object]) -> tuple[tuple[str, ...], Tensor]:
    """Return the class names and int64[count], or no names and float32[count] if the labels are not all integers."""
    values: list[Array] = []
    for first in range(0, count, 32):
        say(f"reading the labels of {samples.name}: {first:,} of {count:,} samples")
        for sample in samples.read(range(first, min(first + 32, count)), seed=first):
            try:
                values.append(np.array(np.asarray(to_host(label(sample))).item()))
            except Exception as error:
                raise SettingError(
                    f"data.label must return one number or string for each sample; for sample {len(values)} it failed "
                    f"({format_exception(error)})"
                ) from error
    labels = np.array(values)
    if labels.dtype.kind == "O" or (labels.dtype.kind == "f" and not np.isfinite(labels).all()):
        raise SettingError("data.label must return one finite number or string for each sample")
    if labels.dtype.kind == "f" and (labels % 1).any():
        return (), torch.from_numpy(labels.astype(np.float32))
    return name_indices(labels)


def unrepeatable_warning(name: str) -> WarningNote:
    return Topic.NOT_REPEATABLE.warning(
        f"data.dataset {name!r} draws random numbers from a generator that fedgen cannot seed, so the run is not "
        "repeatable; use the global generator of torch, NumPy or Python"
    )
