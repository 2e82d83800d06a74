"""Hashes the user's files and script, so that a change since the start of a run is noticed."""

from collections.abc import Iterable, Sequence
from hashlib import file_digest, sha256
from pathlib import Path

import numpy as np

from fedgen.files.measurements import key_of, load_or_measure
from fedgen.files.shared.outages import is_file, reading
from fedgen.server.store.code_identity import Sources
from fedgen.server.store.file_names import MAIN
from fedgen.server.store.own_sources.modules import modules_of
from fedgen.server.store.own_sources.script import main_code

LARGE_BYTES = 1 << 20
"""The hash of a larger file is cached for as long as its size and time are unchanged."""


def hash_modules(names: Iterable[str]) -> Sources:
    """Hash the files of the user's modules of these names, with their imports."""
    return {name: hash_file(file) for name, file in sorted(modules_of(names).items())}


def hash_script(names: Sequence[str]) -> dict[str, str]:
    """Hash the statements of `__main__` that define these names."""
    return {"file": MAIN, "sha256": sha256(main_code(names).encode()).hexdigest(), "names": " ".join(names)}


def hash_file(file: Path) -> dict[str, str]:
    """Return the path and the hash of a file. The hash of a missing one is empty."""
    return {"file": str(file), "sha256": reading(file, lambda: _hash_contents(file)) if is_file(file) else ""}


def _hash_contents(file: Path) -> str:
    def read() -> str:
        with file.open("rb") as contents:
            return file_digest(contents, "sha256").hexdigest()

    status = file.stat()
    if status.st_size <= LARGE_BYTES:
        return read()
    key = key_of("sha256", file.resolve(), status.st_size, status.st_mtime_ns)
    return str(load_or_measure(key, lambda: {"sha256": np.array(read())})["sha256"])
