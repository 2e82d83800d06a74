"""Reads safetensors files, and tells a file that cannot be read now from a damaged or missing one."""

import errno
from collections.abc import Callable
from pathlib import Path
from typing import Any

from safetensors import safe_open
from torch import Tensor

from fedgen.files.shared.outages import reading


def read_tensor_file[T](path: Path, read: Callable[[Any], T]) -> T:
    """Return what `read` takes from an open safetensors file. Raises Unavailable if it cannot be read now."""

    def attempt() -> T:
        try:
            with safe_open(path, "pt") as file:
                return read(file)
        except (OSError, RuntimeError) as error:  # torch opens the file again to map it, and raises the latter
            if isinstance(error, RuntimeError) and "unable to open file" not in str(error):
                raise
            path.open("rb").close()  # safetensors calls every failed open "not found", so ask for the real cause
            raise OSError(errno.EIO, str(error)) from error

    return reading(path, attempt)


def read_tensors(path: Path) -> dict[str, Tensor]:
    """Return all tensors of a file. Raises Unavailable, SafetensorError if it is damaged, or FileNotFoundError."""
    return read_tensor_file(path, lambda file: {name: file.get_tensor(name) for name in file.offset_keys()})
