"""Custom image data: an .npz file, or one folder per class, optionally within one folder per domain."""

import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Literal

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.basics.reading_rules import ReadingRules
from fedgen.contracts.dataset import Dataset, Places
from fedgen.data.archive import has_owner_array, note_unused_arrays, read_user_arrays
from fedgen.data.client_files import KEY, TEST, ClientPaths, Name, client_paths, common_name
from fedgen.data.dataset import Source
from fedgen.data.file_warnings import quote_files, warn_of_held_out_names
from fedgen.data.splitting.copies import find_originals, number_images
from fedgen.data.splitting.holdout import Share, draw_test_mask, places_of, with_test_part
from fedgen.data.targets import (
    checked_class_indices,
    labels_as_read,
    owner_indices,
    owners,
    owners_as_read,
)
from fedgen.data.vision.image_decoding import LITTER, ImageInputReader, size_of, stored_images
from fedgen.data.vision.image_files import ImageFiles
from fedgen.data.vision.image_folders import ImageFile, Listing, list_images, names_split, remarks_on_images
from fedgen.errors import SettingError
from fedgen.files.categories import note_similar_classes
from fedgen.files.folders import files_below, locate
from fedgen.files.shared.outages import is_folder
from fedgen.lazy_samples import samples_of
from fedgen.parameters import Array
from fedgen.registry import register

Side = Annotated[int, Field(ge=1)]
ImageSize = Annotated[
    tuple[Side, Side] | None, Field(strict=False, description="height and width to which images are resized")
]


Parts = tuple[Array, Array]
"""The arrays of the training and the test set."""


@register("dataset", "images")
@dataclass(frozen=True, kw_only=True)
class OwnImages(Source):
    """Your own images: an .npz file, or a folder with one folder of image files for each class.

    x[s, channels, height, width], bytes as 0 .. 1.  An .npz file has x_train[s, h, w], or with channels first or last,
    y_train, x_test and y_test, and may have client_train[s], their clients.  In a folder, the classes may be inside
    of folders of domains, as in photo/dog and sketch/dog, and in splits such as `train` and `test` or `val`.
    Without test images, a fraction is the test set.  Image files are read as a viewer shows them: upright, in their
    colours, transparent pixels on white.  Grey ones among coloured ones get three channels.  Several folders are
    one client each, and by default so are the domains.

    Raises SettingError that names the file that is no image, or has another size than the first.
    """

    path: ClientPaths = "images"
    test: Annotated[
        Share | Name, Field(description="folder of test images, or the fraction that is held out if `path` has none")
    ] = 0.2
    size: ImageSize = None
    reading: Annotated[
        Literal[1, 2, 3, 4], Field(description="version of the rules for reading samples; 1 to 3 reproduce older runs")
    ] = 4

    def count_clients(self, folder: Path) -> int:
        return 0 if isinstance(self.path, str) else len(self.path)

    def client_folders(self, folder: Path) -> Sequence[str]:
        if not isinstance(self.path, str) or not is_folder(path := locate(folder, self.path, KEY)):
            return ()
        domains = sorted({image.domain for image in self._list_own(path, self._test_folder(folder))[0]})
        return domains if len(domains) > 1 and not any(map(names_split, domains)) else ()

    def names_owners(self, folder: Path) -> bool:
        return isinstance(self.path, str) and has_owner_array(folder, self.path)

    def load(self, folder: Path) -> Dataset:
        test = self._test_folder(folder)
        if not isinstance(self.path, str):
            return replace(self._of_clients(client_paths(folder, self.path), test), name=common_name(self.path))
        path = locate(folder, self.path, "data.dataset.path")
        if not is_folder(path):
            return self._of_arrays(path)
        listed = self._list_own(path, test)
        dataset = self._of_files(path, listed, test)
        return replace(dataset, remarks=(*remarks_on_images(path, listed), *dataset.remarks))

    def _test_folder(self, folder: Path) -> Path | None:
        test = locate(folder, self.test, TEST) if isinstance(self.test, str) else None
        if test is not None and not is_folder(test):
            raise SettingError(f"{TEST}: {test} is a file; name a folder of class folders, or give a fraction")
        return test

    def _list_own(self, path: Path, test: Path | None) -> Listing:
        """List the images of a folder in `path`. A `test` folder takes the place of its test images."""
        listed = list_images(path, self.reading)
        if test is None:
            return listed
        if path.resolve().is_relative_to(test.resolve()):
            raise SettingError(f"{KEY}: {path} is part of {TEST}; give the test images a folder of their own")
        if not test.resolve().is_relative_to(path.resolve()):
            return listed[:1]
        test_within = path / test.resolve().relative_to(path.resolve())
        return [[image for image in listed[0] if not Path(image.file).is_relative_to(test_within)]]

    def _dataset(self, path: Path, images: Iterable[Tensor], labels: Parts) -> Dataset:
        classes, (y, test_y) = labels_as_read(self.reading, checked_class_indices(*labels, str(path)), *labels)
        x, test_x = images
        channels, height, width = x.shape[1:]
        intake = ImageInputReader((channels, height, width), self.size is not None, self.reading)
        return Dataset(path.stem, x, y, test_x, test_y, classes, intake=intake)

    def size_within(self, folder: Path, largest: tuple[int, int]) -> tuple[int, int] | None:
        """Return the common (height, width) of the image files, or `largest` if they differ or exceed it.

        Return `size` if that is set, or if the images are arrays.
        """
        paths = [*client_paths(folder, {"": self.path} if isinstance(self.path, str) else self.path).values()]
        if self.size is not None or not all(is_folder(path) for path in paths):
            return self.size
        paths = [*paths, *filter(None, [self._test_folder(folder)])]
        listed = (image.file for path in paths for part in list_images(path, self.reading) for image in part)
        below = (str(file) for path in paths for file in files_below(path) if file.name.lower() not in LITTER)
        sizes = {*map(size_of, listed if ReadingRules(self.reading).recognises_split_folders else below)}
        height, width = (len(sizes) == 1 and sizes.pop()) or largest
        return (height, width) if height <= largest[0] and width <= largest[1] else largest

    def _of_arrays(self, path: Path) -> Dataset:
        if isinstance(self.test, str):
            raise SettingError(f"{TEST} names a folder, and {path} has arrays; add x_test and y_test to that file")
        arrays = read_user_arrays(path, ("x_train", "y_train"), ("x_test", "y_test", "client_train"))
        arrays = with_test_part(arrays, self.test, arrays["y_train"], str(path), self.reading)
        images = arrays["x_train"], arrays["x_test"]
        owner = arrays.get("client_train")
        clients, client = owners_as_read(self.reading, owners(owner, len(images[0]), str(path)), owner)
        matched = _match_dtypes(*images) if ReadingRules(self.reading).reads_images_as_displayed else images
        parts = (stored_images(part, str(path)) for part in matched)
        dataset = self._dataset(path, parts, (arrays["y_train"], arrays["y_test"]))
        if images[0].dtype.kind == "f" and (dataset.looks_normalised or dataset.looks_unscaled):
            dataset = replace(dataset, intake=None)  # new samples are arrays in the same units, not pixels from 0 to 1
        remarks = note_unused_arrays(path, arrays)
        return replace(
            dataset,
            client=client,
            clients=clients,
            places=places_of(arrays),
            test_origin=f"x_test in {path.name!r}",
            test_owner=owner_indices(clients, arrays.get("client_test")),
            remarks=remarks,
        )

    def _of_clients(self, paths: Mapping[str, Path], test: Path | None) -> Dataset:
        """Join one folder for each client. If they have splits, each client has a test set of its own."""
        if file := next((path for path in paths.values() if not is_folder(path)), None):
            raise SettingError(f"data.dataset.path: {file} is a file; give each client a folder of class folders")
        listings = {path: self._list_own(path, test) for path in paths.values()}
        if len(listings) < len(paths):
            raise SettingError("data.dataset.path lists a folder twice; give each client its own")
        if len({*map(len, listings.values())}) > 1:
            lacking = next(path for path, listing in listings.items() if len(listing) == 1)
            raise SettingError(f"{lacking} lacks the folders for training and testing that other clients have")
        splits = [*zip(*listings.values(), strict=True)]
        listed = [[image for own in split for image in own] for split in splits]
        owners = [torch.repeat_interleave(torch.tensor([*map(len, split)])) for split in splits]
        dataset = self._of_files(Path(os.path.commonpath([*listings])), listed, test, owners[0].numpy())
        remarks = [remark for path, listing in listings.items() for remark in remarks_on_images(path, listing)]
        if isinstance(self.path, list):
            remarks += warn_of_held_out_names(KEY, [*listings])
        return replace(
            dataset,
            client=owners[0] if dataset.places is None else owners[0][dataset.places.numbers],
            clients=tuple(paths),
            is_per_client=True,
            test_client=owners[1] if len(owners) > 1 else None,
            remarks=(*remarks, *dataset.remarks),
        )

    def _of_files(self, path: Path, listed: Listing, test_folder: Path | None, *groups: Array) -> Dataset:
        """Read the listed images. Each value of the groups[s], such as their clients, keeps one for training."""
        remarks: tuple[str, ...] = ()
        if test_folder is not None:
            listed = [listed[0], list_images(test_folder, self.reading)[-1]]
            remarks = remarks_on_images(test_folder, [[], listed[1]])
        has_test_files = len(listed) > 1

        image_files = [image_file for part in listed for image_file in part]
        reader = ImageFiles([image_file.file for image_file in image_files], self.size, self.reading)
        images = reader.scan_all(path)
        labels = np.array([image_file.label for image_file in image_files])
        domains = np.array([image_file.domain for image_file in image_files])

        # The test files follow the training files. Without any, a test set is drawn from each class of each domain.
        strata = np.array([f"{image_file.domain}/{image_file.label}" for image_file in image_files])
        if has_test_files:
            is_test = np.arange(len(labels)) >= len(listed[0])
        else:
            originals = find_originals(lambda: number_images(images))
            is_test = draw_test_mask(float(self.test), strata, str(path), groups, originals)
        splits = ~is_test, is_test

        samples = (samples_of(images, torch.from_numpy(np.flatnonzero(split)), reader.content) for split in splits)
        dataset = self._dataset(path, samples, (labels[~is_test], labels[is_test]))
        remarks += (*dataset.remarks, *note_similar_classes(dataset.classes))
        test_origin = _name_test_folders(listed[1]) if has_test_files else ""
        dataset = replace(dataset, remarks=remarks, test_origin=test_origin)
        places = None if has_test_files else Places(np.flatnonzero(~is_test), len(is_test))
        if not any(domains):  # every image has the domain ""
            return replace(dataset, places=places)

        names, domain_indices = np.unique(domains, return_inverse=True)
        if test_folder is not None and ReadingRules(self.reading).names_test_domain:
            folder_names = np.where(is_test, _name_domain(test_folder), _name_domain(path))
            names, domain_indices = _number_domains(np.where(domains == "", folder_names, domains), is_test)
        domain, test_domain = (torch.from_numpy(domain_indices[split]) for split in splits)
        return replace(dataset, places=places, domain=domain, test_domain=test_domain, domains=tuple(map(str, names)))


def _name_domain(folder: Path) -> str:
    """Name a domain after its folder. Its metric must not read like that of a split, as "validation_accuracy"."""
    name = Path(os.path.abspath(folder)).name
    return f"folder_{name}" if name.partition("_")[0] in ("train", "validation", "client") else name


def _number_domains(domains: Array, is_test: Array) -> tuple[Array, Array]:
    """Return the names of the domains[s], beginning with those that have training samples, and their indices[s]."""
    trained = np.unique(domains[~is_test])
    names = np.concatenate([trained, np.setdiff1d(domains, trained)])
    return names, names.argsort()[np.unique(domains, return_inverse=True)[1]]


def _name_test_folders(images: Iterable[ImageFile]) -> str:
    """Name the folders that hold the class folders of these images, or that lie in class folders."""
    leaves = {(os.path.dirname(image.file), image.label) for image in images}
    folders = {Path(leaf).parent if Path(leaf).name == label else Path(leaf) for leaf, label in leaves}
    return quote_files(sorted(folders))


def _match_dtypes(training: Array, test: Array) -> tuple[Array, Array]:
    """Convert float pixels in 0 .. 255 to integers if the other split has integer pixels."""
    kinds = {part.dtype.kind for part in (training, test)}
    if not (kinds & {*"iu"} and "f" in kinds):
        return training, test
    parts = [
        part.astype(np.int64) if part.dtype.kind == "f" and part.max() > 1 and not (part % 1).any() else part
        for part in (training, test)
    ]
    return parts[0], parts[1]
