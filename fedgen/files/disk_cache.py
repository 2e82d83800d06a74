"""A persistent key-value cache in SQLite, shared between processes."""

import os
import sqlite3
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from fedgen.files.atomic import is_read_only


@dataclass(eq=False)
class DiskCache:
    """{key: bytes} in one file that many processes may read and write; one that cannot be written keeps nothing."""

    path: Path
    _connection: sqlite3.Connection | None = None
    _process: int = 0
    _cannot_lock: bool = False

    def get(self, key: bytes) -> bytes | None:
        row = None
        with self._ignoring_failure():
            row = self._connect().execute("SELECT value FROM shelf WHERE key = ?", (key,)).fetchone()
        return None if row is None else bytes(row[0])

    def keep(self, key: bytes, value: bytes) -> None:
        with self._ignoring_failure():
            self._connect().execute("INSERT OR IGNORE INTO shelf VALUES (?, ?)", (key, value))

    @contextmanager
    def _ignoring_failure(self) -> Iterator[None]:
        """Also give the cache up after one timeout: on NFS without locks, every call would wait that long."""
        try:
            yield
        except (sqlite3.Error, OSError) as error:
            self._cannot_lock |= getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_BUSY

    def _connect(self) -> sqlite3.Connection:
        if self._cannot_lock:
            raise BlockingIOError(f"{self.path} cannot be locked")
        if self._connection is None or self._process != os.getpid():  # a fork needs its own
            if is_read_only(self.path):
                raise PermissionError(f"{self.path} is read-only")
            self.path.parent.mkdir(parents=True, exist_ok=True)
            connection = sqlite3.connect(self.path, timeout=30, isolation_level=None, check_same_thread=False)
            connection.execute("PRAGMA synchronous = OFF")
            connection.execute("CREATE TABLE IF NOT EXISTS shelf (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID")
            weakref.finalize(self, _close, connection, os.getpid())
            self._connection = connection
            self._process = os.getpid()
        return self._connection


def _close(connection: sqlite3.Connection, process: int) -> None:
    """Close a connection in the process that opened it. SQLite forbids that in a fork."""
    if process == os.getpid():
        connection.close()
