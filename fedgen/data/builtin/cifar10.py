"""CIFAR-10: 60,000 colour images of 32 x 32."""

import tarfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import numpy as np

from fedgen.data.archive import Arrays
from fedgen.data.builtin.download import PublishedImages
from fedgen.registry import register

BYTES = 1 + 3 * 32 * 32
"""The bytes of an image: its class, then red, green and blue."""

BATCHES = (*(f"data_batch_{number}.bin" for number in range(1, 6)), "test_batch.bin")


@register("dataset", "cifar10")
@dataclass(frozen=True, kw_only=True)
class Cifar10(PublishedImages):
    """32 x 32 colour images of ten classes, 50,000 training and 10,000 test images (cifar10/).

    x[s, 3, 32, 32] in 0 .. 1.  Of the publisher's files the binary version is read, never the one for Python, which is
    a pickle.

    Raises SettingError where the file is neither there nor to be downloaded, or is damaged.
    Source: A. Krizhevsky, Learning multiple layers of features from tiny images, 2009.
    """

    title: ClassVar[str] = "CIFAR-10"
    folder: ClassVar[str] = "cifar10"
    shape: ClassVar[tuple[int, ...]] = (3, 32, 32)
    training: ClassVar[int] = 50_000
    files: ClassVar[tuple[tuple[str, ...], ...]] = (("cifar-10-binary.tar.gz",), BATCHES)
    openml: ClassVar[dict[str, object]] = {"data_id": 40927}
    counts: ClassVar[tuple[int, ...]] = (5_000,) * 10
    first_labels: ClassVar[tuple[int, ...]] = (6, 9, 9, 4, 1, 1, 2, 7, 8, 3)
    classes: ClassVar[tuple[str, ...]] = (
        *("airplane", "automobile", "bird", "cat", "deer"),
        *("dog", "frog", "horse", "ship", "truck"),
    )

    display_name = "CIFAR-10"

    def read_published(self, files: Sequence[Path]) -> Arrays:
        batches = [file.read_bytes() for file in files] if len(files) > 1 else _unpack(files[0])
        rows = [np.frombuffer(batch, np.uint8).reshape(-1, BYTES) for batch in batches]
        training = np.concatenate(rows[:-1])
        test = rows[-1]
        return {
            "x_train": training[:, 1:].reshape(-1, *self.shape),
            "y_train": training[:, 0],
            "x_test": test[:, 1:].reshape(-1, *self.shape),
            "y_test": test[:, 0],
        }


def _unpack(path: Path) -> list[bytes]:
    try:
        with tarfile.open(path) as archive:
            members = {Path(member.name).name: member for member in archive if member.isfile()}
            files = [archive.extractfile(members[name]) for name in BATCHES]
            return [file.read() for file in files if file]
    except (tarfile.TarError, KeyError) as error:
        raise ValueError(f"it is not an archive of the binary version: {error}") from error
