"""Atomic writes, with one error type for every failure of the file system."""

import errno
import json
import os
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from uuid import uuid4

from safetensors import SafetensorError

from fedgen.basics.json_types import Json
from fedgen.errors import FedgenError, SettingError
from fedgen.files.shared.outages import OUTAGE_ADVICE, WriteInterrupted, is_folder, is_transient, with_retries
from fedgen.files.shared.ownership import check_owner

UNSUPPORTED = (errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EXDEV)
"""The errors of a file system that lacks an operation."""

NEEDED_OPERATIONS = "use a file system that can append to files and rename them"


class Unwritable(FedgenError):
    """A file of a run cannot be written: full disk or quota, read-only or missing folder, or an outage."""


class _UnwritableForNow(Unwritable, WriteInterrupted):
    """An outage has hit `atomic_path`."""


def check_new(path: Path, suffixes: Collection[str], what: str) -> None:
    """Check that `--out path` can be created. `what` names the allowed suffixes in the error."""
    if path.suffix.lower() not in suffixes:
        raise SettingError(f"--out {str(path)!r}: {what}")
    if not path.parent.is_dir():
        raise SettingError(f"--out {str(path)!r}: folder {str(path.parent)!r} does not exist; create it first")
    if path.exists():
        raise SettingError(f"--out {str(path)!r} exists already; name another file")


@contextmanager
def writing(path: Path) -> Iterator[None]:
    """Convert the file system errors of a block that writes `path` to Unwritable."""
    try:
        yield
    except (OSError, SafetensorError) as error:
        raise Unwritable(_describe_failure(path, error)) from error


def _describe_failure(path: Path, error: Exception) -> str:
    number = error.errno if isinstance(error, OSError) else None
    if is_transient(error):
        advice = OUTAGE_ADVICE
    elif number in UNSUPPORTED:
        advice = NEEDED_OPERATIONS
    elif number == errno.EPERM:  # which is also how some mounted buckets refuse to change a file
        advice = f"let this user write to {path.parent}, or {NEEDED_OPERATIONS}"
    else:
        advice = f"free some disk space, or let this user write to {path.parent}"
    why = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
    return f"{path} cannot be written: {why}; {advice}"


def is_read_only(path: Path) -> bool:
    """Whether the nearest folder above `path` is read-only, which the system does not enforce for root."""
    home = next(folder for folder in path.absolute().parents if folder.exists())
    return not home.stat().st_mode & 0o222


def make_folder(folder: Path) -> None:
    """Create a folder with its parents. `mkdir` alone may report an outage as "File exists"."""
    if not is_folder(folder):
        folder.mkdir(parents=True, exist_ok=True)


def sync(path: Path) -> None:
    """Wait until a file or folder is on disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if not (error.errno in UNSUPPORTED and is_folder(path)):  # some shared file systems cannot sync a folder
            raise
    finally:
        os.close(descriptor)


@contextmanager
def atomic_path(path: Path, synced: bool = False) -> Iterator[Path]:
    """Yield a temporary file that atomically replaces `path` on success, and with `synced` is flushed to disk.

    Raises Unwritable, after which `with_retries` repeats the whole block if the error may pass.
    """
    scratch = path.with_name(f"{path.name}.{uuid4().hex[:8]}.tmp")  # processes on two hosts may have the same id
    try:
        make_folder(path.parent)
        yield scratch
        if synced:
            sync(scratch)
        check_owner(path)
        scratch.replace(path)
        if synced:
            sync(path.parent)
    except (OSError, SafetensorError) as error:
        check_owner(path)  # a newer job may have deleted the temporary file
        raise (_UnwritableForNow if is_transient(error) else Unwritable)(_describe_failure(path, error)) from error
    finally:
        with suppress(OSError):
            scratch.unlink(missing_ok=True)


def write_text(path: Path, text: str) -> None:
    """Write a text atomically. Unencodable characters, such as surrogates of a file name, become "?"."""
    write_bytes(path, text.encode("utf-8", errors="replace"))


def write_bytes(path: Path, contents: bytes) -> None:
    """Write a file atomically, and again after an error that may pass."""

    def write() -> None:
        with atomic_path(path) as scratch:
            scratch.write_bytes(contents)

    with_retries(write)


def write_json(path: Path, value: Json) -> None:
    """Write indented JSON atomically."""
    write_text(path, json.dumps(value, indent=2) + "\n")


def write_files(folder: Path, files: Mapping[str, bytes]) -> None:
    """Write {name: contents} into the `--out` folder, creating it if needed."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise SettingError(f"--out {str(folder)!r} cannot be made: {error.strerror}") from error
    for name, data in files.items():
        with writing(folder / name):
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(data)
