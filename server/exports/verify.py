"""Compares the outputs of an exported folder with those of its run, and removes a folder that fails."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import torch
from torch import Tensor

from fedgen.errors import SettingError
from fedgen.machine.generator import own_generator
from fedgen.own_code import format_exception
from fedgen.server.store.file_names import CARD, README
from fedgen.server.store.run_folder import read_object

TOLERANCE = 2e-3
"""The largest difference that counts as rounding, relative to the largest output."""


@contextmanager
def verifying(folder: Path) -> Iterator[None]:
    """Run checks of a complete export. If they raise anything, delete its files and raise SettingError."""
    try:
        with torch.no_grad(), own_generator():
            yield
    except Exception as error:  # other libraries raise errors of many types
        for name in (*read_object(folder / CARD)["files"], README, CARD):
            (folder / name).unlink(missing_ok=True)
        why = str(error) if isinstance(error, SettingError) else format_exception(error)
        raise SettingError(f"the export to {folder} does not reproduce the run, and was removed: {why}") from error


def compare(what: str, found: Tensor, expected: Tensor) -> None:
    """Raise SettingError unless two outputs are equal up to rounding. what: Their name, in the plural."""
    found, expected = found.cpu().double(), expected.cpu().double()
    if found.shape != expected.shape:
        raise SettingError(f"{what} have the shape {list(found.shape)}, and the run's {list(expected.shape)}")
    largest = float(expected.nan_to_num(0, 0, 0).abs().max())
    if not torch.allclose(found, expected, rtol=0, atol=TOLERANCE * largest + 1e-6, equal_nan=True):
        raise SettingError(f"{what} differ from the run's by up to {float((found - expected).abs().max()):.3g}")
