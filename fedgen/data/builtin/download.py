"""Loads standard image data sets from a local file, the publisher's files or OpenML, in that order."""

import bz2
import gzip
import warnings
from abc import abstractmethod
from collections.abc import Callable, Sequence
from math import prod
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import torch

from fedgen.contracts.dataset import Dataset, FileOrder
from fedgen.data.archive import DAMAGE, Arrays, read_arrays
from fedgen.data.dataset import Source
from fedgen.data.vision.image_decoding import stored_images
from fedgen.errors import SettingError
from fedgen.files.atomic import Unwritable, atomic_path
from fedgen.files.folders import files_below
from fedgen.parameters import Array

ARRAYS = ("x_train", "y_train", "x_test", "y_test")

OPENERS: dict[str, Callable[[Path], Any]] = {".gz": gzip.open, ".bz2": bz2.open}


class PublishedImages(Source):
    """A published image data set, x[s, channels, height, width] in 0 .. 1.

    The samples are sorted, so that every source gives the same data hash and the same seeded partitions. Index lists
    and `fedgen.load_data` use `Dataset.file_order`. `first_labels` are those of the publisher's training file.

    It is read from `folder`/`folder`.npz, from any one set of the publisher's `files`, or by `fetch_openml(**openml)`.
    `shape` is that of a stored image, and `largest` the pixel value that maps to 1. `counts` has the training samples
    per class, which identify the training split if OpenML does not mark it.
    """

    title: ClassVar[str]
    folder: ClassVar[str]
    shape: ClassVar[tuple[int, ...]]
    files: ClassVar[tuple[tuple[str, ...], ...]]
    openml: ClassVar[dict[str, object]]
    training: ClassVar[int]
    counts: ClassVar[tuple[int, ...]] = ()
    first_labels: ClassVar[tuple[int, ...]] = ()
    largest: ClassVar[int] = 255
    classes: ClassVar[tuple[str, ...]] = tuple(map(str, range(10)))

    @abstractmethod
    def read_published(self, files: Sequence[Path]) -> Arrays:
        """Read the arrays from the publisher's files. Raises one of `DAMAGE`."""

    def convert_openml(self, images: Array, labels: Array) -> tuple[Array, Array]:
        """Convert OpenML's images and labels to the stored form."""
        return images.astype(np.uint8), labels.astype(np.int64)

    def load(self, folder: Path) -> Dataset:
        path = folder / self.folder / f"{self.folder}.npz"
        file_sets = ([_file_named(path.parent, name) for name in names] for names in self.files)
        files = next(([file for file in each if file] for each in file_sets if None not in each), [])
        if path.exists():
            arrays = self._read_checked(path, lambda: read_arrays(path, ARRAYS))
        elif files:
            arrays = self._read_checked(files[0], lambda: self.read_published(files))
        else:
            arrays = self._download(path)
        x, y, positions = _sort_samples(arrays["x_train"], arrays["y_train"])
        test_x, test_y, test_positions = _sort_samples(arrays["x_test"], arrays["y_test"])
        order = FileOrder(positions, test_positions, self._may_be_published(arrays["y_train"]))
        images, test_images = self._images(x), self._images(test_x)
        return Dataset(
            self.folder, images, y, test_images, test_y, self.classes, file_order=order, shuffles_evaluation=True
        )

    def _may_be_published(self, labels: Array) -> bool:
        """Return whether the training labels mix their classes and, if they are complete, begin as published."""
        is_grouped = np.count_nonzero(np.diff(labels)) < len(np.unique(labels))
        begins_as_published = tuple(labels[: len(self.first_labels)].tolist()) == self.first_labels
        return not is_grouped and (begins_as_published or len(labels) != self.training)

    def _read_checked(self, path: Path, read: Callable[[], Arrays]) -> Arrays:
        try:
            arrays = read()
            for part in ("train", "test"):
                images, labels = arrays[f"x_{part}"], arrays[f"y_{part}"]
                if images.shape != (len(labels), *self.shape) or labels.ndim != 1:
                    raise ValueError(f"x_{part} is {images.shape} and y_{part} {labels.shape}")
            return arrays
        except DAMAGE as error:
            shape = ", ".join(map(str, self.shape))
            raise SettingError(
                f"runtime.data_dir: {path} cannot be read as {self.title} ({error}); expected "
                f"{' and '.join(self.files[0])}, or an .npz file with x_train [{self.training}, {shape}], "
                f"y_train [{self.training}], x_test and y_test"
            ) from error

    def _download(self, path: Path) -> Arrays:
        images, labels = fetch(self.title, path, self.files[0], return_X_y=True, **self.openml)
        x, y = self.convert_openml(images, labels)
        x = x.reshape(-1, *self.shape)
        training = np.arange(len(y)) < self.training
        if self.counts:
            training = find_training_split(y, self.counts, f"runtime.data_dir: {self.title} from OpenML")
        arrays = {"x_train": x[training], "y_train": y[training], "x_test": x[~training], "y_test": y[~training]}
        store(path, arrays, self.title)
        return arrays

    def _images(self, pixels: Array) -> torch.Tensor:
        if self.largest == 255 and pixels.dtype == np.uint8:
            return stored_images(pixels, self.title)
        x = torch.from_numpy(pixels.astype(np.float32) / np.float32(self.largest))
        return x if x.dim() == 4 else x[:, None]


def fetch(title: str, path: Path, files: Sequence[str], **parameters: object) -> Any:
    """Download a data set from OpenML, or raise SettingError that says where to put its files."""
    from sklearn.datasets import fetch_openml

    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", UserWarning)  # retry notices; the outcome is reported below
            return fetch_openml(as_frame=False, parser="liac-arff", **parameters)
    except Exception as error:
        raise SettingError(
            f"runtime.data_dir: {title} is not at {path}, and downloading it failed ({type(error).__name__}: {error}); "
            f"put {' and '.join(files)} there, or set runtime.data_dir, or the variable FEDGEN_DATA_DIR, to the folder "
            f"that holds {path.parent.name}/{path.name}"
        ) from error


def store(path: Path, arrays: Arrays, title: str) -> None:
    """Write the downloaded arrays atomically."""
    try:
        with atomic_path(path) as scratch, scratch.open("wb") as file:
            np.savez_compressed(file, allow_pickle=False, **arrays)
    except Unwritable as error:
        raise SettingError(f"runtime.data_dir: {title} was downloaded, but {error}") from error


def find_training_split(labels: Array, counts: Sequence[int], what: str) -> Array:
    """Return the training mask bool[s]: the first or the last samples, whichever have these class counts.

    >>> find_training_split(np.array([1, 1, 0, 0, 1]), (2, 1), "").tolist()
    [False, False, True, True, True]
    """
    training = sum(counts)
    for chosen in (np.arange(len(labels)) < training, np.arange(len(labels)) >= len(labels) - training):
        if np.bincount(labels[chosen], minlength=len(counts)).tolist() == [*counts]:
            return chosen
    raise SettingError(
        f"{what} has neither first nor last the published training samples ({training}, by class "
        f"{', '.join(map(str, counts))}); put the publisher's files into the data directory"
    )


def read_content(path: Path) -> bytes:
    """Read a file, decompressing it if needed."""
    if path.suffix not in OPENERS:
        return path.read_bytes()
    with OPENERS[path.suffix](path) as file:
        return bytes(file.read())


def _file_named(folder: Path, name: str) -> Path | None:
    """Find a file, compressed or not, in a folder or its subfolders."""
    unpacked = name.removesuffix(Path(name).suffix) if Path(name).suffix in OPENERS else name
    files = files_below(folder)
    return next((path for each in (name, unpacked) for path in files if path.name == each), None)


def _sort_samples(images: Array, labels: Array) -> tuple[Array, torch.Tensor, Array]:
    """Sort the samples by label, then by their pixels as big-endian bytes. Also return their earlier positions."""
    pixels = np.ascontiguousarray(images).reshape(len(images), -1)
    pixels = pixels.astype(pixels.dtype.newbyteorder(">")).view(np.uint8)
    keys = np.concatenate([labels.astype(np.uint8)[:, None], pixels], axis=1)
    order = keys.view(f"V{keys.shape[1]}").ravel().argsort(kind="stable")
    return images[order], torch.from_numpy(labels[order].astype(np.int64)), order


class IdxImages(PublishedImages):
    """28 x 28 grey images, 60,000 for training and 10,000 for testing."""

    shape: ClassVar[tuple[int, ...]] = (28, 28)
    training: ClassVar[int] = 60_000
    files: ClassVar[tuple[tuple[str, ...], ...]] = (
        (
            "train-images-idx3-ubyte.gz",
            "train-labels-idx1-ubyte.gz",
            "t10k-images-idx3-ubyte.gz",
            "t10k-labels-idx1-ubyte.gz",
        ),
    )

    def read_published(self, files: Sequence[Path]) -> Arrays:
        return {name: read_idx(path) for name, path in zip(ARRAYS, files, strict=True)}


def read_idx(path: Path) -> Array:
    """Read an IDX file: the bytes 0, 0, 8, the number of dimensions, their big-endian sizes, then the data."""
    content = read_content(path)
    dimensions = content[3] if content[:3] == b"\0\0\x08" else 0
    start = 4 + 4 * dimensions
    shape = [int.from_bytes(content[place : place + 4], "big") for place in range(4, start, 4)]
    if not dimensions or len(content) != start + prod(shape):
        raise ValueError(f"{path.name} is not a complete idx file of bytes")
    return np.frombuffer(content, np.uint8, offset=start).reshape(shape)
