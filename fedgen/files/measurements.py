"""The results of passes over a data set, which are made once: workers get the coordinator's, and machines cache them.

A key names everything that a result depends on, so no entry is ever out of date.
"""

import hashlib
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

import numpy as np
import torch

from fedgen.files.atomic import Unwritable, atomic_path, is_read_only
from fedgen.lazy_samples import Measurement
from fedgen.version import __version__

CACHE_BYTES = 4 << 30
"""The size of the cache beyond which the entries that were used longest ago are deleted."""

TAKEN: dict[str, Measurement] = {}
"""The measurements of the data set that this process loaded last, by key."""

GIVEN: dict[str, Measurement] = {}
"""The measurements that a worker has received from its coordinator."""


def key_of(*facts: object) -> str:
    """Hash arrays by their contents and other values by their `repr`."""
    digest = hashlib.sha256()
    for fact in facts:
        digest.update(np.ascontiguousarray(fact).data if isinstance(fact, np.ndarray) else repr(fact).encode())
    return digest.hexdigest()


def measure_once(facts: Iterable[object], measure: Callable[[], Measurement]) -> Measurement:
    """Return the coordinator's measurement, else the cached one, else a new one."""
    key = key_of(*facts)
    TAKEN[key] = GIVEN.get(key) or load_or_measure(key, measure)
    return TAKEN[key]


def load_or_measure(key: str, measure: Callable[[], Measurement], not_before_ns: int = 0) -> Measurement:
    """Return a measurement from this machine's cache, or make and store it. The cache need not be writable.

    An entry that is damaged, or was written before the time `not_before_ns`, is replaced.
    """
    folder = Path(os.path.expanduser(os.environ.get("FEDGEN_CACHE_DIR") or "~/.cache/fedgen"), "decoded")
    path = folder / f"{key_of(key, __version__, torch.__version__)}.npz"
    with suppress(Exception), path.open("rb") as file, np.load(file) as archive:  # zip checks each array's CRC
        if str(archive["key"]) == key and path.stat().st_mtime_ns >= not_before_ns:
            found = {name: archive[name] for name in archive["names"].tolist()}
            with suppress(OSError):
                path.touch()
            return found
    made = measure()
    with suppress(Unwritable, OSError):
        if not is_read_only(path):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            with atomic_path(path) as scratch, scratch.open("wb") as output:
                np.savez(output, allow_pickle=False, key=key, names=[*made], **made)
            _evict(folder)
    return made


def _evict(folder: Path) -> None:
    size = 0
    for path in sorted(folder.glob("*.npz*"), key=os.path.getmtime, reverse=True):
        size += path.stat().st_size
        if size > CACHE_BYTES:
            path.unlink()
