"""A store of arrays for the life of the process, in memory up to a limit and then on disk."""

import os
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from tempfile import TemporaryFile
from typing import IO
from weakref import finalize

import numpy as np
from numpy.typing import NDArray

Bytes = NDArray[np.uint8]


@dataclass(frozen=True)
class _OnDisk:
    """The location of consecutive arrays in a file."""

    file: IO[bytes]
    start: int
    sizes: tuple[int, ...]

    def read(self) -> list[Bytes]:
        data = np.frombuffer(bytearray(os.pread(self.file.fileno(), sum(self.sizes), self.start)), np.uint8)
        return np.split(data, np.cumsum(self.sizes)[:-1])


@dataclass(eq=False)
class Overflow:
    """{key: byte arrays}, in memory up to `most` bytes and then in a temporary file. A full disk drops entries."""

    most: int
    _entries: dict[Hashable, Sequence[Bytes] | _OnDisk] = field(default_factory=dict)
    size_bytes: int = 0
    _file: IO[bytes] | None = None
    _length: int = 0
    _process: int = 0

    def get(self, key: Hashable) -> Sequence[Bytes] | None:
        entry = self._entries.get(key)
        return entry.read() if isinstance(entry, _OnDisk) else entry

    def keep(self, key: Hashable, arrays: Sequence[Bytes]) -> None:
        size = sum(array.nbytes for array in arrays)
        if self.size_bytes + size <= self.most:
            self.size_bytes += size
            self._entries[key] = arrays
            return
        try:
            if self._file is None or self._process != os.getpid():  # a fork needs its own file
                self._file = TemporaryFile()  # noqa: SIM115
                self._length = 0
                self._process = os.getpid()
                finalize(self, self._file.close)
            data = b"".join(array.tobytes() for array in arrays)
            if os.pwrite(self._file.fileno(), data, self._length) < size:
                return
        except OSError:
            return
        self._entries[key] = _OnDisk(self._file, self._length, tuple(array.nbytes for array in arrays))
        self._length += size
