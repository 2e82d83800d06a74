"""Reads and writes that outlast a short outage of a network file system, and never take it for a missing file.

`Path.glob`, `os.walk`, `os.path.exists` and `Path.exists` hide the errors of a file system. Code that starts again,
falls back, repeats or deletes because of what it finds uses these functions instead.
"""

import errno
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from time import monotonic, sleep

from fedgen.errors import FedgenError, SettingError

TRANSIENT = frozenset(
    {errno.EIO, errno.ESTALE, errno.ETIMEDOUT, errno.EAGAIN, errno.EBUSY, errno.ENOTCONN, errno.EHOSTDOWN}
    | {errno.ECONNRESET, errno.ECONNABORTED, errno.EHOSTUNREACH, errno.ENETUNREACH, errno.ESHUTDOWN}
    | {getattr(errno, name) for name in ("ECOMM", "EREMOTEIO") if hasattr(errno, name)}  # BeeGFS's, on Linux only
)
"""The errors with which a network file system reports an outage."""

NO_SUCH_FILE = frozenset({errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ELOOP, errno.ENAMETOOLONG})
"""The errors that are an answer: there is no file of this name."""

OUTAGE_ADVICE = "check the disk, or the connection to its server"

PAUSES_S = (0.5, 3.0, 15.0)
"""The pause before each further try."""

POLL_S = 0.05

_IS_STOPPING: ContextVar[Callable[[], bool]] = ContextVar("is_stopping", default=lambda: False)


class Unavailable(FedgenError):
    """A file cannot be read now. It may be intact, so this is no SettingError, whose handlers assume damage."""


class UnavailableInput(Unavailable, SettingError):
    """The form in which `Unavailable` leaves a public function, whose callers catch SettingError for such a file."""


class WriteInterrupted(FedgenError):
    """An outage has interrupted the writing of a whole file, which can be written anew."""


def is_transient(error: BaseException | None) -> bool:
    return isinstance(error, OSError) and error.errno in TRANSIENT


@contextmanager
def unavailable_as_setting_error() -> Iterator[None]:
    """Surround a public function with this, where no handler of fedgen can take the error for damage any more."""
    try:
        yield
    except Unavailable as error:
        raise UnavailableInput(str(error)) from error.__cause__


@contextmanager
def without_pauses_when(is_stopping: Callable[[], bool]) -> Iterator[None]:
    """Try again at once after a request to stop, as a batch system soon kills the job."""
    with _IS_STOPPING.set(is_stopping):
        yield


def with_retries[T](action: Callable[[], T]) -> T:
    """Repeat a read, or the writing of a whole file, after a transient error.

    An append must not be repeated, nor a sync alone: after a failed one, the system may have dropped the data.
    """
    for pause_s in PAUSES_S:
        try:
            return action()
        except (OSError, WriteInterrupted) as error:
            if isinstance(error, OSError) and not is_transient(error):
                raise
        end = monotonic() + pause_s
        while monotonic() < end and not _IS_STOPPING.get()():
            sleep(POLL_S)
    return action()


def reading[T](path: str | Path, read: Callable[[], T]) -> T:
    """Return what `read` gets from a path. Raises Unavailable, or the OSError which says that there is no such file."""
    try:
        return with_retries(read)
    except OSError as error:
        if error.errno in NO_SUCH_FILE:
            raise
        raise unavailable(path, error) from error


def unavailable(path: str | Path, error: OSError) -> Unavailable:
    advice = "let this user read it" if isinstance(error, PermissionError) else OUTAGE_ADVICE
    return Unavailable(f"{path} cannot be read now ({error.strerror or error}); {advice}")


def raise_if_outage(path: str | Path, error: Exception) -> None:
    """Raise Unavailable if a library has met an outage. Its other errors, even an OSError, may mean damage."""
    if isinstance(error, OSError) and is_transient(error):
        raise unavailable(path, error) from error


def read_bytes(path: Path) -> bytes:
    return reading(path, path.read_bytes)


def read_utf8(path: Path) -> str:
    return reading(path, lambda: path.read_text("utf-8"))


def status_of(path: str | Path) -> os.stat_result | None:
    """Return the status of a file or folder, or None if there is none. Raises Unavailable."""
    try:
        return reading(path, lambda: os.stat(path))
    except OSError, ValueError:  # the latter for a text that is no path
        return None


def exists(path: str | Path) -> bool:
    return status_of(path) is not None


def is_file(path: str | Path) -> bool:
    status = status_of(path)
    return status is not None and stat.S_ISREG(status.st_mode)


def is_folder(path: str | Path) -> bool:
    status = status_of(path)
    return status is not None and stat.S_ISDIR(status.st_mode)


def size_of(path: str | Path) -> int:
    """Return the bytes of a file, or 0 if there is none."""
    status = status_of(path)
    return 0 if status is None else status.st_size


def list_folder(folder: Path, pattern: str = "*") -> list[Path]:
    """Return the sorted paths below a folder that match a pattern such as "*/*.json". Raises Unavailable."""
    first, _, rest = pattern.partition("/")
    try:
        names = reading(folder, lambda: os.listdir(folder))
    except OSError:
        return []
    paths = [folder / name for name in sorted(names) if fnmatchcase(name, first)]
    return [inner for path in paths for inner in list_folder(path, rest)] if rest else paths


def find_files(top: Path, *patterns: str) -> list[Path]:
    """Return the sorted files of a tree whose names match a pattern. Raises Unavailable.

    Like `Path.rglob`, it enters no link to a folder, and no subfolder that belongs to others.
    """

    def list_entries(folder: Path) -> list[tuple[Path, bool]]:
        with os.scandir(folder) as entries:
            return [(folder / entry.name, entry.is_dir(follow_symlinks=False)) for entry in entries]

    def entries_of(folder: Path) -> list[tuple[Path, bool]]:
        try:
            return reading(folder, partial(list_entries, folder))
        except OSError:  # there is no such folder
            return []

    paths: list[Path] = []
    pending = entries_of(top)
    while pending:
        path, is_subfolder = pending.pop()
        if is_subfolder:
            pending += if_permitted(partial(entries_of, path), [])
        elif any(fnmatchcase(path.name, pattern) for pattern in patterns):
            paths.append(path)
    return sorted(filter(is_file, paths))


def if_permitted[T](search: Callable[[], T], default: T) -> T:
    """Return the result of one step of a wide search, which passes over what belongs to others, such as lost+found."""
    try:
        return search()
    except Unavailable as error:
        if isinstance(error.__cause__, PermissionError):
            return default
        raise


def raise_if_unreadable(error: Exception) -> None:
    """Raise an error again if its cause is a file that cannot be read now, whatever a reader has made of that."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, Unavailable | PermissionError) or is_transient(cause):
            raise error
        cause = cause.__cause__
