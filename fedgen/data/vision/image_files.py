"""Image files as samples: kept in memory as bytes, or read again when a batch needs them."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.arrays import Array
from fedgen.basics.reading_rules import ReadingRules
from fedgen.data.torch_sets import scan
from fedgen.data.vision.image_decoding import as_stored, open_image, pixels_of
from fedgen.errors import SettingError
from fedgen.files.measurements import GIVEN, TAKEN, key_of, load_or_measure, measure_once
from fedgen.files.progress import count_sample
from fedgen.lazy_samples import Content, Measurement, SampleReader
from fedgen.machine_faults import MachineFault

if TYPE_CHECKING:
    from PIL.Image import Image

STAMP_NS = 2 * 10**9
"""The coarsest time stamps of a file system. A scan so soon after a change may have missed another, and is repeated."""


class ImageFiles(SampleReader):
    """Reads image files, optionally resized to `size` (height, width). The scan sets `content`, their hash."""

    is_hashed_whole = True

    def __init__(self, files: Sequence[str], size: tuple[int, int] | None, reading: int) -> None:
        self.files, self.size, self.reading = files, size, reading

    def scan_all(self, folder: Path) -> Tensor | SampleReader:
        """Check every file, and return all images [s, channels, h, w] if they fit in memory, or else this reader.

        A worker relies on the coordinator's pass over a large folder, and checks each image when it reads it.
        """
        from PIL import __version__ as pillow

        listing, on_this_machine, not_before_ns = self.identity(folder)
        key = key_of(on_this_machine, pillow, scan.KEPT_BYTES)
        found = GIVEN.get(listing) or load_or_measure(key, lambda: self._scan(folder.name), not_before_ns)
        kept, self.fingerprints = found["kept"], found["fingerprints"]
        self.content = Content(str(found["content"]), measure_once)
        self.shape, self.dtype = kept.shape[1:], kept.dtype
        if len(kept):
            return torch.from_numpy(kept)
        TAKEN[listing] = found
        return self

    def identity(self, folder: Path) -> tuple[str, str, int]:
        """Return the images' key on all machines and on this one, and the time from which a scan of them is valid."""
        sizes, modified, changed = np.array([*map(_stamp, self.files)]).T
        prefix = f"{folder}{os.sep}"
        listing = key_of([file.removeprefix(prefix) for file in self.files], sizes, self.size, self.reading)
        return listing, key_of(listing, prefix, modified, changed), int(changed.max()) + STAMP_NS

    def open(self, number: int) -> Image:
        return open_image(self.files[number], self.reading)

    def _scan(self, name: str) -> Measurement:
        found = scan.scan(name, len(self.files), self._image, self._mismatch)
        kept = np.empty((0, *found.shape), found.dtype) if found.kept is None else found.kept.numpy()
        content = key_of(kept.shape, kept.dtype, kept, found.fingerprints)
        return {"kept": kept, "fingerprints": found.fingerprints, "content": np.array(content)}

    def read(self, numbers: Array, seeds: Array | None) -> Array:
        images = np.empty((len(numbers), *self.shape), self.dtype)
        for place, number in enumerate(numbers.tolist()):
            try:
                image = self._image(number)
            except SettingError as error:
                raise MachineFault(str(error)) from error
            if scan.fingerprint(image) != self.fingerprints[number]:
                raise MachineFault(f"{self.files[number]} differs from the image that the run started with; restore it")
            scan.store(images, place, image)
            count_sample()
        return images

    def _image(self, number: int) -> Array:
        image = self.open(number)
        if self.size is not None:
            image = image.resize(self.size[::-1])
        if not ReadingRules(self.reading).reads_images_as_displayed:
            image = as_stored([image])[0]
        array = pixels_of(image)
        return array[None] if array.ndim == 2 else array.transpose(2, 0, 1)

    def _mismatch(self, number: int, image: Array, first: Array) -> str:
        return (
            f"{self.files[number]} is {image.shape[1]} x {image.shape[2]}, and {self.files[0]} is {first.shape[1]} x "
            f"{first.shape[2]}; all need one size: scale them, as by size = [32, 32]"
        )


def _stamp(file: str) -> tuple[int, int, int]:
    """Return a file's size and the times of its last modification and change; zeros for a broken link."""
    try:
        status = os.stat(file)
    except OSError:
        return 0, 0, 0
    return status.st_size, status.st_mtime_ns, status.st_ctime_ns
