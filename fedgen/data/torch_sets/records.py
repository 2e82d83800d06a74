"""Splits one record of a PyTorch or Hugging Face data set into sample, target and owner."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import numpy as np

from fedgen.basics.amounts import note_unused
from fedgen.basics.arrays import Array
from fedgen.contracts.outputs import COMPUTE_LOSS_ADVICE
from fedgen.custom.device_transfer import to_host
from fedgen.errors import SettingError

TARGETS = ("label", "labels", "target", "targets", "y")
"""Columns of records that may hold the target."""

IDENTIFIERS = ("id", "idx", "index", "image_id", "name", "path", "file", "filename", "file_name")
"""Columns that are ignored beside an image or array."""


def split_record(name: str, record: object) -> tuple[Any, Array, object]:
    """Split a record into (x, y, client), on the host."""
    record = to_host(record)
    if isinstance(record, Mapping):
        target = next((key for key in TARGETS if key in record), None)
        unused = _identifiers(record)
        columns = [value for key, value in record.items() if key not in (target, "client", *unused)]
        if target is None or not columns:
            raise SettingError(
                f"data.dataset {name!r} gives records with the columns {', '.join(map(str, record))}; expected one "
                f"called {' or '.join(TARGETS)}, and others with the sample; for other records, {COMPUTE_LOSS_ADVICE}"
            )
        x = columns[0] if len(columns) == 1 else columns
        return x, target_of(name, record[target]), record.get("client")
    if isinstance(record, tuple | list) and len(record) == 2:
        return record[0], target_of(name, record[1]), None
    count = f" of {len(record)} values" if isinstance(record, tuple | list) else ""
    raise SettingError(
        f"data.dataset {name!r} gives {type(record).__name__}{count}; expected samples (x, y), or records; for other "
        f"samples, {COMPUTE_LOSS_ADVICE}"
    )


def target_of(name: str, y: object) -> Array:
    if not isinstance(y, Mapping):
        with suppress(ValueError):
            return np.asarray(y)
    raise SettingError(
        f"data.dataset {name!r} gives targets of several parts ({type(y).__name__}), and model.loss takes one tensor; "
        f"{COMPUTE_LOSS_ADVICE}"
    )


def _identifiers(record: Mapping[str, Any]) -> list[str]:
    """Return the columns that only name a sample, if the sample is a single image or array."""
    if not (names := [key for key in IDENTIFIERS if key in record]):
        return []
    target = next((key for key in TARGETS if key in record), None)
    others = [value for key, value in record.items() if key not in (target, "client", *names)]
    return names if len(others) == 1 and np.ndim(others[0]) else []


def note_unused_columns(name: str, record: object) -> tuple[str, ...]:
    """Return a note on the columns that `split_record` leaves out, if there are any."""
    return note_unused(f"data.dataset {name!r}", "columns", _identifiers(record) if isinstance(record, Mapping) else ())


def array_of(name: str, x: object) -> Array:
    """Convert a sample to an array. Raises SettingError if it does not consist of numbers."""
    try:
        array = np.asarray(x)
    except ValueError:
        array = np.array("")
    if array.dtype.kind not in "biuf":
        parts = x.values() if isinstance(x, Mapping) else x if isinstance(x, tuple | list) else ()
        if any(
            isinstance(part, list) or hasattr(part, "__array_interface__") or hasattr(part, "shape") for part in parts
        ):
            raise SettingError(
                f"data.dataset {name!r} gives samples of {len(parts)} inputs, and the model is called with one tensor; "
                f"join them, or {COMPUTE_LOSS_ADVICE}"
            )
        raise SettingError(
            f"data.dataset {name!r} gives samples that are not numbers or images ({str(x)[:40]!r}); choose the columns "
            "in a custom function; for texts see the data sets text, tokenised and corpus; for other "
            f"samples, {COMPUTE_LOSS_ADVICE}"
        )
    return array
