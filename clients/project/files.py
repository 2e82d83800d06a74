"""The project's files on a node: those of its own that equal the driver's, or else a private copy of them.

The copy has the driver's absolute paths below a temporary folder. Its folders link to the node's own versions of the
files that did not travel.
"""

from __future__ import annotations

import atexit
import fcntl
import os
import shutil
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from hashlib import file_digest
from pathlib import Path, PurePath
from typing import TypeVar

import numpy as np

from fedgen.basics.arrays import Array

PREFIX, LOCK = "fedgen-project-", ".lock"

Name = TypeVar("Name", str, PurePath, Path)


@dataclass(frozen=True)
class ProjectFile:
    """A file of the driver at the time `read_ns`.

    It `is_needed` if it is code, or if the code or the command line mentions its name.
    """

    contents: bytes = field(repr=False)
    read_ns: int
    is_needed: bool


@dataclass(frozen=True)
class InputFile:
    """A file that a setting names, such as the start weights. Its `contents` are uint8[s], or None if they stay."""

    path: Path
    sha256: str
    contents: Array | None = field(default=None, repr=False)

    def is_here(self) -> bool:
        return self.path.is_file() and hash_file(self.path) == self.sha256


def hash_file(path: Path) -> str:
    status = path.stat()
    return _hash_version(path, status.st_ino, status.st_size, status.st_mtime_ns)


@cache
def _hash_version(path: Path, *version: int) -> str:
    with path.open("rb") as file:
        return file_digest(file, "sha256").hexdigest()


_unpacked: list[Path] = []
"""The driver's folders that this process reads from its copy."""


@cache
def _private_folder() -> Path:
    """Create this process's temporary folder, and remove those of workers that were killed."""
    for other in Path(tempfile.gettempdir()).glob(f"{PREFIX}*"):
        with suppress(OSError), (other / LOCK).open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            shutil.rmtree(other)
    folder = Path(tempfile.mkdtemp(prefix=PREFIX)).resolve()
    descriptor, scratch = tempfile.mkstemp(dir=folder)
    fcntl.flock(descriptor, fcntl.LOCK_EX)  # until this process ends
    os.rename(scratch, folder / LOCK)
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return folder


def copy_of(path: Path) -> Path:
    """Return the place of one of the driver's paths in the private copy."""
    return _private_folder() / "files" / path.relative_to(path.anchor)


def relocate(name: Name) -> Name:
    """Return where this process finds a path of the driver. Other texts are returned unchanged."""
    if _unpacked and any(PurePath(name).is_relative_to(folder) for folder in _unpacked):
        return type(name)(f"{copy_of(Path('/'))}{name}")
    return name


def driver_path(name: Name) -> Name:
    """Invert `relocate`."""
    if _unpacked and str(name).startswith(prefix := f"{copy_of(Path('/'))}/"):
        return type(name)(str(name)[len(prefix) - 1 :])
    return name


def remove_copy() -> None:
    if _private_folder.cache_info().currsize:
        shutil.rmtree(copy_of(Path("/")), ignore_errors=True)
    _unpacked.clear()


def differing_files(files: Mapping[Path, ProjectFile], folder: Path) -> list[Path]:
    """Return the files below a folder that this machine has otherwise, and the needed ones that it lacks."""
    return [path for path, file in files.items() if path.is_relative_to(folder) and _differs(path, file)]


def _differs(path: Path, file: ProjectFile) -> bool:
    """Code is served from the snapshot anyway, and a log that has grown since is the same file."""
    try:
        status = path.stat()
        if path.suffix == ".py":
            return False
        if status.st_mtime_ns <= file.read_ns:
            return status.st_size != len(file.contents) or path.read_bytes() != file.contents
        with path.open("rb") as opened:
            return file.is_needed and opened.read(len(file.contents)) != file.contents
    except OSError:
        return file.is_needed


def unpack(files: Mapping[Path, ProjectFile], folders: Mapping[Path, Sequence[Path]]) -> None:
    """Copy the files of {driver's folder: this machine's versions of it}, and link to the other files of those."""
    _unpacked.extend(folders)
    written = {path for path in files if any(path.is_relative_to(folder) for folder in folders)}
    for path in written:
        _write(path, files[path].contents)
    parents = {*folders, *(parent for path in written for parent in path.parents)}
    for parent in sorted(parents):
        copy_of(parent).mkdir(parents=True, exist_ok=True)
    for parent in sorted(parents):
        _link_others(parent, parent)  # also above the folders, so that "../data" is found
    for folder, versions in folders.items():
        for version in versions:
            for parent in (each for each in parents if each.is_relative_to(folder)):
                _link_others(parent, version / parent.relative_to(folder))


def _link_others(parent: Path, version: Path) -> None:
    with suppress(OSError):  # this machine has no such folder
        for entry in version.iterdir():
            with suppress(FileExistsError):
                (copy_of(parent) / entry.name).symlink_to(entry)


def _write(path: Path, contents: bytes) -> None:
    copy_of(path).parent.mkdir(parents=True, exist_ok=True)
    copy_of(path).write_bytes(contents)


def unpack_inputs(files: Iterable[InputFile]) -> Path:
    """Write the files of one setting into a folder of their own, and return the path of the first."""
    first, *others = files
    folder = _private_folder() / "inputs" / first.sha256
    folder.mkdir(parents=True, exist_ok=True)
    for file in (first, *others):
        assert file.contents is not None
        np.asarray(file.contents).tofile(folder / file.path.name)
    return folder / first.path.name


def remove_inputs() -> None:
    if _private_folder.cache_info().currsize:
        shutil.rmtree(_private_folder() / "inputs", ignore_errors=True)
