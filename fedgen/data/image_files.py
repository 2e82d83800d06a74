"""Image files as samples: kept in memory as bytes, or read again when a batch needs them."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
from torch import Tensor

from fedgen.arrays import Array
from fedgen.data.images import as_stored, open_image, pixels_of
from fedgen.data.lazy_samples import Reader
from fedgen.data.scan import scan, store


class ImageFiles(Reader):
    """Reads image files, resized to `size` (height and width) if that is given."""

    is_hashed_whole = True

    def __init__(self, files: Sequence[Path], size: tuple[int, int] | None, reading: int) -> None:
        self.files, self.size, self.reading = [*map(str, files)], size, reading

    def scanned(self, name: str) -> Tensor | Reader:
        """Check every file, and return all images [s, channels, h, w] if they fit in memory, or else this reader.

        Raises:
            SettingError: A file is no image, or has another size than the first.
        """
        found = scan(name, len(self.files), self._image, self._mismatch)
        self.shape, self.dtype, self.fingerprints = found.shape, found.dtype, found.fingerprints
        return self if found.kept is None else found.kept

    def read(self, numbers: Array, seeds: Array | None) -> Array:
        images = np.empty((len(numbers), *self.shape), self.dtype)
        for place, number in enumerate(numbers.tolist()):
            store(images, place, self._image(number))
        return images

    def _image(self, number: int) -> Array:
        image = open_image(self.files[number], self.reading)
        if self.size is not None:
            image = image.resize(self.size[::-1])
        array = pixels_of(image if self.reading > 1 else as_stored([image])[0])
        return array[None] if array.ndim == 2 else array.transpose(2, 0, 1)

    def _mismatch(self, number: int, image: Array, first: Array) -> str:
        return (
            f"{self.files[number]} is {image.shape[1]} x {image.shape[2]}, and {self.files[0]} is {first.shape[1]} x "
            f"{first.shape[2]}; all need one size: scale them, as by size = [32, 32]"
        )
