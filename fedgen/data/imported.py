"""Adapts data sets of other libraries, which a user's function or class provides sample by sample."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, DataLoader, IterableDataset, Subset

from fedgen.basics.lazy_samples import SMALL_BYTES, samples_of, subset
from fedgen.basics.scaling import single
from fedgen.contracts.dataset import Dataset, Places
from fedgen.data.dataset import Source
from fedgen.data.images import as_displayed, pixels_of, stored_images, unify_images
from fedgen.data.on_demand import DatasetReader
from fedgen.data.records import TARGETS, array_of, note_unused_columns, split_record
from fedgen.data.scan import KEPT_BYTES
from fedgen.data.targets import imported_targets, owners, owners_as_read
from fedgen.data.test_part import draw_test_mask
from fedgen.data.user_generators import RandomStates
from fedgen.errors import SettingError
from fedgen.machine.generator import own_generator, own_global_generators, seed_generator, seed_global_generators
from fedgen.parameters import Array

FOLDER = ("folder", "root")
"""Arguments that get the data directory."""

OURS = (*FOLDER, "train", "name")
"""Arguments that are no parameters of the experiment file."""

TEST_SHARE = 0.2

READING = 4
"""The current version of the rules for reading. Versions 1 and 2 read every sample once, before the run."""


@cache
def source_of(maker: Any) -> Any:
    """Wrap a user's function or sample class in a `Source` class. Return anything else unchanged.

    `maker` returns a `Dataset`; samples, such as a torch or Hugging Face data set; a pair (training, test) of them; or
    {"train": ..., "test": ...}. If it has an argument `train`, it is called with True and with False.
    """
    samples = inspect.isclass(maker) and not hasattr(maker, "load") and hasattr(maker, "__getitem__")
    if not (samples or inspect.isfunction(maker)):
        return maker
    accepted = inspect.signature(maker).parameters
    ours = () if "reading" in accepted else ("reading",)

    class Imported(Source):
        def __init__(self, **arguments: object) -> None:
            reading = arguments.pop("reading", READING) if ours else READING
            if reading not in (1, 2, 3, 4):
                raise SettingError(f"data.dataset.reading = {reading!r}: expected 1, 2, 3 or 4")
            self.reading = int(reading)
            self.arguments = arguments

        def load(self, folder: Path) -> Dataset:
            known = self.arguments | {name: folder for name in FOLDER if name in accepted}
            call = MakerCall(maker, known, "train" in accepted, self.reading)
            with call.with_seeds():
                data = call.result()
                return data if isinstance(data, Dataset) else _dataset(call, data)

    plain = [each for each in accepted.values() if each.name not in OURS and _is_plain(each.default)]
    plain += [inspect.Parameter(each, inspect.Parameter.KEYWORD_ONLY, default=READING) for each in ours]
    Imported.__signature__ = inspect.Signature(plain)  # type: ignore[attr-defined]
    Imported.__doc__ = maker.__doc__
    return Imported


def _is_plain(default: object) -> bool:
    """Whether an experiment file can hold an argument's value."""
    return default is inspect.Parameter.empty or isinstance(default, str | int | float | None)


@dataclass(frozen=True)
class MakerCall:
    """A call of a user's function or class. `twice` is set if it has an argument `train`."""

    maker: Any
    arguments: Mapping[str, object]
    twice: bool
    reading: int

    @contextmanager
    def with_seeds(self) -> Iterator[None]:
        """Seed the global generators, so that every process gets the same samples."""
        with own_global_generators() if self.reading > 2 else own_generator():
            (seed_global_generators if self.reading > 2 else seed_generator)(0)
            yield

    def result(self) -> Any:
        """Return a `Dataset`, a pair of training and test samples, or all samples."""
        if self.twice:
            return [self.maker(**self.arguments, train=part) for part in (True, False)]
        data = self.maker(**self.arguments)
        if not isinstance(data, Mapping):
            return data
        parts = [data[part] for part in ("train", "test") if part in data] or [*data.values()]
        return parts if len(parts) > 1 else parts[0]

    def part(self, number: int) -> Any:
        """Make the training samples (0) or the test samples (1) again."""
        with self.with_seeds():
            data = self.result()
        return data[number] if _is_pair(data) else data


def _is_pair(data: object) -> bool:
    return isinstance(data, tuple | list) and len(data) == 2


@dataclass(frozen=True)
class ImportedSplit:
    """Samples x[s, ...], targets y[s, ...] and optional owners client[s]. `images` marks Pillow images.

    x is a tensor if it has its final form already, and may then be lazy.
    """

    x: Array | Tensor
    y: Array
    client: Array | None
    images: bool = False
    remarks: tuple[str, ...] = ()

    def select(self, chosen: Array) -> ImportedSplit:
        x = subset(self.x, torch.from_numpy(chosen)) if isinstance(self.x, Tensor) else self.x[chosen]
        return replace(self, x=x, y=self.y[chosen], client=None if self.client is None else self.client[chosen])


def _dataset(call: MakerCall, data: Any) -> Dataset:
    name, reading = call.maker.__name__, call.reading
    pair = _is_pair(data)
    if isinstance(data, tuple | list) and len(data) > 2 and _is_data_set(data[0]):
        raise SettingError(
            f"data.dataset {name!r} gives {len(data)} data sets; return (train, test), and set data.validation to hold "
            "out a part of the first"
        )
    places = None
    if pair:
        training, test = (_part(call, each, number) for number, each in enumerate(data))
    else:
        both = _part(call, data, 0)
        groups = [] if both.client is None or reading == 1 else [both.client]
        is_test = draw_test_mask(TEST_SHARE, both.y if both.y.ndim == 1 else np.zeros(len(both.y)), name, groups)
        training, test = both.select(~is_test), both.select(is_test)
        places = Places(np.flatnonzero(~is_test), len(is_test))
    x, test_x = _samples(name, training, test, reading=reading)
    clients, client = owners_as_read(reading, owners(training.client, len(x), name), training.client)
    remarks = tuple(dict.fromkeys((*training.remarks, *test.remarks)))
    kind, classes, (y, test_y), of_targets = imported_targets(
        name, (training.y, test.y), (training.x, test.x), not x.is_floating_point(), reading
    )
    remarks += of_targets
    given_y = y[:0].clone() if reading >= 4 else None
    dataset = partial(Dataset, name, client=client, clients=clients, places=places, remarks=remarks, given_y=given_y)
    if kind != "classes":
        return dataset(x, y, test_x, test_y, classes, kind=kind)
    known = _class_names(data[0] if pair else data, reading)
    if known and all(name.isdecimal() and int(name) < len(known) for name in classes):
        classes = tuple(known[int(name)] for name in classes)
    return dataset(x, y, test_x, test_y, classes)


def _is_data_set(data: object) -> bool:
    """Return whether an object is a torch Dataset or like one, rather than a record."""
    return hasattr(data, "__getitem__") and not isinstance(data, Mapping | Sequence | Tensor | np.ndarray)


def _class_names(data: object, reading: int) -> Sequence[str]:
    """Return the class names that a torchvision or Hugging Face data set declares."""
    if reading > 2 and isinstance(data, Subset | ConcatDataset) and not hasattr(data, "classes"):
        parts = [data.dataset] if isinstance(data, Subset) else data.datasets
        first, *others = (_class_names(part, reading) for part in parts)
        return first if all(other == first for other in others) else []
    features = getattr(data, "features", None)
    columns = [features[key] for key in TARGETS if key in features] if isinstance(features, Mapping) else []
    names = getattr(columns[0], "names", None) if columns else getattr(data, "classes", None)
    return [*map(str, names)] if isinstance(names, list | tuple) else []


def _part(call: MakerCall, data: Any, number: int) -> ImportedSplit:
    """Return the training (0) or test samples (1). Large data sets, and those with random transforms, stay lazy."""
    name = call.maker.__name__
    if call.reading < 3:
        return _whole_part(name, data, call.reading)
    if isinstance(data, DataLoader) and data.batch_sampler is not None:
        raise SettingError(
            f"data.dataset {name!r} gives a DataLoader; return its `dataset`, as fedgen draws the batches"
        )
    if not _is_indexed(data) or not len(data):
        return _iterated_part(name, data, call.reading)
    reader = DatasetReader(name, data, partial(call.part, number), number)
    try:
        behaviour = reader.probe()
    except TypeError:  # `_whole_part` explains it
        return _whole_part(name, data, call.reading)
    has_tokens = behaviour.target.ndim > 0 and behaviour.target.dtype.kind != "f"
    if behaviour.has_random_targets or has_tokens:
        why = "its targets are random too" if behaviour.has_random_targets else "its targets are tokens"
        remark = f"data.dataset {name!r} is read only once, as {why}; its random transforms are drawn once per sample"
        varies = behaviour.is_random or behaviour.has_random_targets
        return replace(_whole_part(name, data, call.reading), remarks=(*reader.remarks, *[remark] * varies))
    most = SMALL_BYTES // 4 if behaviour.sample.ndim > 1 else KEPT_BYTES
    if not behaviour.is_random and len(data) * behaviour.sample.nbytes <= most:
        generators = RandomStates(data)
        before = generators.state()
        part = _whole_part(name, data, call.reading)
        if generators.state() == before:
            return part
    x = samples_of(reader.scan_all(behaviour))
    reader.targets = _stack_arrays(name, [*reader.targets], "targets")
    remark = (
        f"data.dataset {name!r} draws random numbers from a generator that fedgen cannot seed, so the run is not "
        "repeatable; use the global generator of torch, NumPy or Python"
    )
    remarks = reader.remarks if behaviour.is_repeatable else (*reader.remarks, remark)
    return ImportedSplit(x, reader.targets, _owners(reader.owners), remarks=remarks)


def _is_indexed(data: object) -> bool:
    if isinstance(data, IterableDataset) and type(data).__getitem__ is IterableDataset.__getitem__:
        return False  # the inherited method only raises
    return hasattr(data, "__getitem__") and hasattr(data, "__len__") and not isinstance(data, str)


def _iterated_part(name: str, data: Any, reading: int) -> ImportedSplit:
    """Return all samples of an iterable, with a remark if reading them draws random numbers."""
    generators = RandomStates(data)
    before = generators.state()
    part = _whole_part(name, data, reading)
    remark = (
        f"data.dataset {name!r} is read only once, as it cannot be indexed; any random transforms are drawn once per "
        "sample, unless you give it __getitem__ and __len__"
    )
    return part if generators.state() == before else replace(part, remarks=(*part.remarks, remark))


def _owners(owners: Sequence[object]) -> Array | None:
    return None if None in owners else np.array([*map(str, owners)])


def _whole_part(name: str, data: Any, reading: int) -> ImportedSplit:
    from PIL.Image import Image

    indexed = _is_indexed(data)
    if not indexed and hasattr(data, "__getitem__") and not hasattr(data, "__iter__"):  # Python would never stop
        raise SettingError(f"data.dataset {name!r}: {type(data).__name__} has no __len__, the number of its samples")
    try:
        records = [data[place] for place in range(len(data))] if indexed else [*data]
    except TypeError as error:
        raise SettingError(f"data.dataset {name!r} gives {type(data).__name__}; expected samples (x, y)") from error
    if not records:
        raise SettingError(f"data.dataset {name!r} gives no samples")
    rows = [split_record(name, record) for record in records]
    x = [x for x, _, _ in rows]
    images = reading > 1 and all(isinstance(each, Image) for each in x)
    arrays = (
        unify_images([pixels_of(as_displayed(each)) for each in x]) if images else [array_of(name, each) for each in x]
    )
    return ImportedSplit(
        _stack_arrays(name, arrays, "samples"),
        _stack_arrays(name, [y for _, y, _ in rows], "targets"),
        _owners([owner for _, _, owner in rows]),
        images,
        note_unused_columns(name, records[0]),
    )


def _stack_arrays(name: str, arrays: Sequence[Array], what: str) -> Array:
    for place, array in enumerate(arrays):
        if array.shape != arrays[0].shape:
            raise SettingError(
                f"data.dataset {name!r}: {what} must have one shape; number 0 has {list(arrays[0].shape)}, number "
                f"{place} {list(array.shape)}"
            )
    return np.stack(arrays)


def _samples(name: str, *parts: ImportedSplit, reading: int) -> list[Tensor]:
    """Convert the samples to tensors. Bytes are treated as images, and other integers as tokens."""
    arrays = [part.x for part in parts if not isinstance(part.x, Tensor)]
    if len(arrays) < len(parts):  # the reader has made float32 of the others
        return [part.x if isinstance(part.x, Tensor) else _samples(name, part, reading=1)[0] for part in parts]
    if parts[0].images or (arrays[0].dtype == np.uint8 and arrays[0].ndim > 2):
        return [stored_images(x, name) for x in arrays]
    if arrays[0].dtype.kind in "bf":
        return [*map(torch.from_numpy, single(*arrays, reading=reading))]
    return [torch.from_numpy(x.astype(np.int64)) for x in arrays]
