"""USPS: 9,298 digits of postcodes of 16 x 16."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import numpy as np

from fedgen.data.archive import Arrays
from fedgen.data.builtin.download import PublishedImages, read_content
from fedgen.parameters import Array
from fedgen.registry import register

PIXELS = 256


@register("dataset", "usps")
@dataclass(frozen=True, kw_only=True)
class Usps(PublishedImages):
    """16 x 16 grey handwritten digits of postcodes, 7,291 training and 2,007 test images (usps/).

    x[s, 1, 16, 16] in 0 .. 1.  Read from usps.bz2 and usps.t.bz2 of LIBSVM, or from zip.train.gz and zip.test.gz of
    The Elements of Statistical Learning.

    Raises SettingError where the files are neither there nor to be downloaded, or are damaged.
    Source: J. J. Hull, A database for handwritten text recognition research, IEEE PAMI 16 (1994).
    """

    title: ClassVar[str] = "USPS"
    folder: ClassVar[str] = "usps"
    shape: ClassVar[tuple[int, ...]] = (16, 16)
    training: ClassVar[int] = 7_291
    files: ClassVar[tuple[tuple[str, ...], ...]] = (("usps.bz2", "usps.t.bz2"), ("zip.train.gz", "zip.test.gz"))
    openml: ClassVar[dict[str, object]] = {"data_id": 41082}
    counts: ClassVar[tuple[int, ...]] = (1194, 1005, 731, 658, 652, 556, 664, 645, 542, 644)
    first_labels: ClassVar[tuple[int, ...]] = (6, 5, 4, 7, 3, 6, 3, 1, 0, 1)
    largest: ClassVar[int] = 2_000

    display_name = "USPS"

    def read_published(self, files: Sequence[Path]) -> Arrays:
        parts = {}
        for part, path in zip(("train", "test"), files, strict=True):
            lines = [line for line in read_content(path).decode("ascii").splitlines() if line.strip()]
            rows = np.stack([_row(line) for line in lines])
            images, parts[f"y_{part}"] = self.convert_openml(rows[:, 1:], rows[:, 0])
            parts[f"x_{part}"] = images.reshape(-1, *self.shape)
        return parts

    def convert_openml(self, images: Array, labels: Array) -> tuple[Array, Array]:
        """Convert pixels to thousandths above -1, as sources differ in precision. Labels may run from 1 to 10."""
        numbers = labels.astype(np.float64).astype(np.int64)
        return np.round((images + 1) * 1000).astype(np.uint16), numbers - (numbers.max() == 10)


def _row(line: str) -> Array:
    """Parse the label and pixels of a dense line, `6 -1 0.25 ...`, or of a sparse one, `7 2:0.25 ...`."""
    cells = np.array(line.replace(":", " ").split(), np.float64)
    if ":" not in line:
        return cells
    row = np.zeros(1 + PIXELS)
    row[0] = cells[0]
    row[cells[1::2].astype(np.int64)] = cells[2::2]
    return row
