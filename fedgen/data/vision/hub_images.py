"""Labelled images from a data set of the Hugging Face Hub."""

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.basics.arrays import Array
from fedgen.basics.reading_rules import ReadingRules
from fedgen.contracts.dataset import Dataset, Places
from fedgen.data.class_labels import MISSING_LABEL, check_labelled, warn_of_missing_labels, with_original_places
from fedgen.data.dataset import Source
from fedgen.data.hub_datasets import dataset_revision, open_splits
from fedgen.data.hub_models import Revision, package
from fedgen.data.own_images import ImageSize
from fedgen.data.splitting.copies import find_originals, number_images
from fedgen.data.splitting.holdout import Share, draw_test_mask
from fedgen.data.targets import LaterReading, checked_class_indices, name_indices, owner_indices
from fedgen.data.vision.image_decoding import ImageInputReader, as_displayed
from fedgen.data.vision.image_files import ImageFiles
from fedgen.errors import SettingError, suggest
from fedgen.files.measurements import key_of
from fedgen.lazy_samples import samples_of
from fedgen.registry import register

if TYPE_CHECKING:
    from PIL.Image import Image

READING = 3
"""The version of the rules by which the data set `images` reads image files."""

TEST_SPLITS = ("test", "validation", "valid", "val")
TEST_SHARE = 0.2

SIZES_COMPARED = 200
"""The number of images from which `size_within` concludes that all have one size."""


class HubImageReader(ImageFiles):
    """Reads the images in a column of several splits, as if they were files. `origin` identifies their contents."""

    def __init__(self, splits: Mapping[str, Any], column: str, size: tuple[int, int] | None, origin: object) -> None:
        names = [f"row {row} of the split {split!r}" for split, table in splits.items() for row in range(len(table))]
        super().__init__(names, size, READING)
        self.columns = [table.data.column(column) for table in splits.values()]
        self.starts = [0, *accumulate(map(len, self.columns))]
        self.key = key_of(origin, list(splits), column, size, READING)

    def identity(self, folder: Path) -> tuple[str, str, int]:
        return self.key, self.key, 0

    def open(self, number: int) -> Image:
        split = bisect_right(self.starts, number) - 1
        cell = self.columns[split][number - self.starts[split]].as_py()
        try:
            return as_displayed(package("datasets").Image().decode_example(cell))
        except Exception as error:  # of many kinds, one for each format
            raise SettingError(
                f"{self.files[number]} cannot be read as an image ({type(error).__name__}: {error})"
            ) from error


@register("dataset", "hub")
@dataclass(frozen=True, kw_only=True)
class HubImages(Source):
    """Labelled images from the Hugging Face Hub by name, or from a folder of that layout: name = "flwrlabs/pacs".

    x[s, channels, height, width] in 0 .. 1. A column of class labels keeps the names and the order of its classes.

    Raises SettingError if the data set cannot be loaded, or lacks a split or a column.
    """

    pretrained: str
    revision: Revision = None
    config: Annotated[str | None, Field(description="configuration (subset) of a data set that has several")] = None
    input: Annotated[str | None, Field(description="image column; default: the only one")] = None
    label: Annotated[
        str | None, Field(description="label column; default: `label`, or the only column of class labels")
    ] = None
    client: Annotated[str | None, Field(description="column that names the client of each training image")] = None
    domain: Annotated[str | None, Field(description="domain column; default: `domain`, if it exists")] = None
    train: Annotated[str, Field(description="split with the training images")] = "train"
    test: Annotated[
        Share | str | None,
        Field(description="test set: a split, or a fraction; default: a labelled test or validation split, else 0.2"),
    ] = None
    size: ImageSize = None
    reading: LaterReading = 3

    def names_owners(self, folder: Path) -> bool:
        return self.client is not None

    def load(self, folder: Path) -> Dataset:
        # Rows without a label are left out. The label column then decides which images are read, so it is added to the
        # revision that identifies them.
        revision, all_rows = self._open()
        label = self._label_column(all_rows[self.train])
        is_labelled = {split: self._find_labelled(split, table, label) for split, table in all_rows.items()}
        splits = {split: _select_rows(table, is_labelled[split]) for split, table in all_rows.items()}
        are_all_labelled = all(of_split.all() for of_split in is_labelled.values())
        reader = self._reader(revision if are_all_labelled else f"{revision}, labelled by {label}", splits)

        # These columns have the rows of the training split, followed by those of the test split. The test split's
        # clients are used only if every row has one.
        labels = self._values(splits, label)
        domain = self.domain or ("domain" if "domain" in splits[self.train].features else None)
        domains = None if domain is None else self._names(splits, "domain", domain)
        has_test_owners = self.client is not None and not any(
            _count_unlabelled(table, self.client) for table in splits.values()
        )
        with_owners = splits if has_test_owners else {self.train: splits[self.train]}
        owners = None if self.client is None else self._names(with_owners, "client", self.client)

        # Without a test split, one is drawn from each class of each domain.
        images = reader.scan_all(Path(self.pretrained))
        if len(splits) > 1:
            is_test = np.arange(len(labels)) >= len(splits[self.train])
        else:
            strata = labels if domains is None else np.char.add(domains.astype(str), labels.astype(str))
            share = self.test if isinstance(self.test, float) else TEST_SHARE
            originals = find_originals(lambda: number_images(images))
            is_test = draw_test_mask(share, strata, self._where, [] if owners is None else [owners], originals)
        classes, (y, test_y) = self._classes(splits[self.train].features[label], labels[~is_test], labels[is_test])

        training, test = (torch.from_numpy(np.flatnonzero(part)) for part in (~is_test, is_test))
        x, test_x = (samples_of(images, part, reader.content) for part in (training, test))
        channels, height, width = x.shape[1:]
        intake = ImageInputReader((channels, height, width), self.size is not None, READING)
        places = None if len(splits) > 1 else Places(training.numpy(), len(is_test))
        dataset = Dataset(Path(self.pretrained).name, x, y, test_x, test_y, classes, intake=intake, places=places)

        # Add what only some data sets have: domains, clients and declared class names.
        if domains is not None:
            names, numbers = name_indices(domains)
            dataset = replace(dataset, domains=names, domain=numbers[training], test_domain=numbers[test])
        if owners is not None:
            names, numbers = name_indices(owners[training.numpy()])
            test_owner = owner_indices(names, owners[is_test]) if has_test_owners else None
            dataset = replace(dataset, clients=names, client=numbers, test_owner=test_owner)
        if _has_names(splits[self.train].features[label]) and ReadingRules(self.reading).follows_hub_class_labels:
            dataset = replace(dataset, label_names=classes, has_declared_order=True)

        remarks = [
            warning
            for split, of_split in is_labelled.items()
            for warning in warn_of_missing_labels(f"{self._where}, split {split!r}", of_split)
        ]
        test_origin = f"the split {[*splits][-1]!r}" if len(splits) > 1 else ""
        dataset = replace(dataset, remarks=tuple(remarks), test_origin=test_origin)
        return with_original_places(dataset, is_labelled[self.train])

    def _find_labelled(self, split: str, table: Any, label: str) -> Array:
        """Return bool[s], the rows of a split whose label is not the missing one of a `ClassLabel`."""
        if not _has_names(table.features.get(label)):
            return np.ones(len(table), np.bool_)
        is_labelled: Array = table.data.column(label).to_numpy() != MISSING_LABEL
        check_labelled(f"{self._where}, split {split!r}", is_labelled)
        return is_labelled

    def size_within(self, folder: Path, largest: tuple[int, int]) -> tuple[int, int] | None:
        """Return `size` if it is set, or the common (height, width) of the images unless it exceeds `largest`."""
        if self.size is not None:
            return self.size
        reader = self._reader(*self._open())
        compared = np.unique(np.linspace(0, len(reader.files) - 1, SIZES_COMPARED).astype(int))
        sizes = {reader.open(number).size for number in compared.tolist()}
        width, height = sizes.pop()
        return (height, width) if not sizes and height <= largest[0] and width <= largest[1] else largest

    @property
    def _where(self) -> str:
        return f"data.dataset {self.pretrained!r}"

    def _open(self) -> tuple[str, dict[str, Any]]:
        """Return the revision, and the training split followed by the test split, if there is one."""
        revision = dataset_revision(self.pretrained, self.revision)
        splits = open_splits(self.pretrained, revision, self.config)
        named = {"train": self.train} | ({"test": self.test} if isinstance(self.test, str) else {})
        for key, split in named.items():
            if split not in splits:
                advice = suggest(split, splits)
                raise SettingError(f"{self._where} has no split {split!r} for data.dataset.{key}; {advice}")
        if self.test == self.train:
            raise SettingError(f"data.dataset.test = {self.test!r} is the training split; give a fraction such as 0.2")
        tests = [self.test] if isinstance(self.test, str) else []
        if self.test is None:
            label = self._label_column(splits[self.train])
            candidates = [split for split in TEST_SPLITS if split in splits and split != self.train]
            tests = [split for split in candidates if _is_labelled(splits[split], label)]
        return revision, {split: splits[split] for split in [self.train, *tests[:1]]}

    def _reader(self, revision: str, splits: Mapping[str, Any]) -> HubImageReader:
        features = splits[self.train].features
        images = [name for name, feature in features.items() if isinstance(feature, package("datasets").Image)]
        if not images:
            raise SettingError(
                f"{self._where} has no column of images, but {', '.join(features)}; save texts or tables as files, and "
                "read them with the data set 'tokenised' or 'table'"
            )
        column = self._column("input", self.input, images)
        return HubImageReader(splits, column, self.size, (self.pretrained, revision, self.config))

    def _label_column(self, table: Any) -> str:
        if self.label is not None or "label" in table.features:
            return self._column("label", self.label or "label", list(table.features))
        classes = [name for name, feature in table.features.items() if _has_names(feature)]
        return self._column("label", None, classes or list(table.features))

    def _column(self, key: str, name: str | None, candidates: Sequence[str]) -> str:
        """Return the column that the setting `key` names, or else the only candidate."""
        if name is None and len(candidates) == 1:
            return candidates[0]
        if name is None:
            raise SettingError(f"{self._where} needs data.dataset.{key}; choose from {', '.join(candidates)}")
        if name not in candidates:
            advice = suggest(name, candidates)
            raise SettingError(f"{self._where} has no column {name!r} for data.dataset.{key}; {advice}")
        return name

    def _values(self, splits: Mapping[str, Any], column: str) -> Array:
        """Join a column of all splits, as numbers or texts."""
        for split, table in splits.items():
            if missing := _count_unlabelled(table, column):
                raise SettingError(
                    f"{self._where}: {missing:,} of the {len(table):,} rows of the split {split!r} have no {column!r}; "
                    "choose another split or column"
                )
        cells = [cell for table in splits.values() for cell in table.data.column(column).to_pylist()]
        if not all(isinstance(cell, str | int | float) for cell in cells):
            raise SettingError(f"{self._where}: the column {column!r} must have one name or number in each row")
        return np.array(cells)

    def _names(self, splits: Mapping[str, Any], key: str, column: str) -> Array:
        """Return the clients or domains, by their names if the column has class labels."""
        features = splits[self.train].features
        values = self._values(splits, self._column(key, column, list(features)))
        return np.array(features[column].names)[values] if _has_names(features[column]) else values

    def _classes(self, feature: Any, training: Array, test: Array) -> tuple[tuple[str, ...], list[Tensor]]:
        if _has_names(feature):
            return tuple(feature.names), [torch.from_numpy(part.astype(np.int64)) for part in (training, test)]
        return checked_class_indices(training, test, self._where)


def _select_rows(table: Any, is_kept: Array) -> Any:
    """Return these rows as a data set whose `data` has no others. `select` would only note their indices."""
    return table if is_kept.all() else package("datasets").Dataset(table.data.filter(is_kept), info=table.info)


def _has_names(feature: object) -> bool:
    return isinstance(feature, package("datasets").ClassLabel)


def _is_labelled(table: Any, column: str) -> bool:
    """Return whether a split has labels. Plain integers may include -1, but are withheld if they are all -1."""
    return column in table.features and any(cell not in (None, -1) for cell in table.data.column(column).to_pylist())


def _count_unlabelled(table: Any, column: str) -> int:
    """Count the empty cells of a column. The Hub marks a withheld class label as -1."""
    if column not in table.features:
        return len(table)
    cells = table.data.column(column)
    return int(cells.null_count) + (cells.to_pylist().count(-1) if _has_names(table.features[column]) else 0)
