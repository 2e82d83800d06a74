"""Messages that the processes of one machine pass to each other in shared memory."""

import copyreg
import errno
import os
import pickle
import resource
import socket
import struct
from collections.abc import Callable, Sequence
from functools import partial
from io import BytesIO
from typing import Any, ClassVar

import torch
from torch import Tensor

from fedgen.custom.objects import leaving_objects_out
from fedgen.machine.linux import descriptor_path, memory_file
from fedgen.server.pools.system_limits import soft_limit

LARGE = 1 << 15
"""The size in bytes above which a message is passed in shared memory."""

ALIGNED = 64
"""The alignment of tensors in bytes, which equals torch's own."""

MOST_FILES = 250
"""The most file descriptors in one message; Linux allows 253."""

HEAD = struct.Struct("=QQ")
"""A message's header: its number of files, and the size of its record in the last file, or 0 if it is inline."""

COUNT = struct.Struct("=Q")


class SharedMessage:
    """A record in anonymous shared memory, which is freed when no process holds it any more."""

    open_files: ClassVar[int] = 0

    def __init__(self, file: int, size: int) -> None:
        self.file, self.size = file, size
        SharedMessage.open_files += 1

    @classmethod
    def affordable(cls) -> bool:
        """Whether the shared messages of this process take less than a quarter of its limit of open files."""
        limit = soft_limit(resource.RLIMIT_NOFILE)
        return limit is None or cls.open_files < limit // 4

    @classmethod
    def of(cls, record: object) -> SharedMessage:
        parts, inside = _pack(record)
        assert not inside, "shared-memory messages cannot be nested"
        return cls._write(parts)

    @classmethod
    def blank(cls, size: int) -> SharedMessage:
        """Create `size` zero bytes, which take no memory until they are touched."""
        message = cls(memory_file(), size)
        os.ftruncate(message.file, size)
        return message

    @classmethod
    def _write(cls, parts: Sequence[memoryview]) -> SharedMessage:
        message = cls.blank(sum(part.nbytes for part in parts))
        with open(message.file, "wb", closefd=False) as file:  # through a mapping, every page would cost a fault
            file.writelines(parts)
        return message

    def opened(self, inside: Sequence[SharedMessage] = ()) -> Any:
        """Read the record. Its tensors stay in shared memory, and are copied on write."""
        # Unlike Python's mmap, torch's keeps no file open.
        mapped = torch.from_file(descriptor_path(self.file), shared=False, size=self.size, dtype=torch.uint8)
        return _unpack(mapped.numpy().data, inside)

    def __del__(self) -> None:
        os.close(self.file)
        type(self).open_files -= 1


def send(link: socket.socket, record: object) -> None:
    """Send a record and the shared messages in it over one of two `message_sockets`."""
    parts, inside = _pack(record)
    if sum(part.nbytes for part in parts) > LARGE:
        whole = SharedMessage._write(parts)
        size = whole.size
        inside = [*inside, whole]
        parts = []
    else:
        size = 0
    files = [message.file for message in inside]
    sizes = [COUNT.pack(message.size) for message in inside]
    socket.send_fds(link, [HEAD.pack(len(files), size), *sizes[:MOST_FILES], *parts], files[:MOST_FILES])
    for first in range(MOST_FILES, len(files), MOST_FILES):
        some = slice(first, first + MOST_FILES)
        socket.send_fds(link, sizes[some], files[some])


def receive(link: socket.socket) -> Any:
    """Receive the next record, or raise `EOFError` if the other side has closed."""
    message, files = _receive_message(link, 2 * LARGE)
    count, size = HEAD.unpack_from(message)
    body = memoryview(bytearray(message))[HEAD.size :]
    end = COUNT.size * min(count, MOST_FILES)
    sizes = [*COUNT.iter_unpack(body[:end])]
    while len(files) < count:
        more, further = _receive_message(link, COUNT.size * MOST_FILES)
        sizes += COUNT.iter_unpack(more)
        files += further
    inside = [SharedMessage(file, each) for file, (each,) in zip(files, sizes, strict=True)]
    return inside[-1].opened(inside) if size else _unpack(body[end:], inside)


def _receive_message(link: socket.socket, size: int) -> tuple[bytes, list[int]]:
    """Receive a message and its files. Raise `OSError` if Linux dropped files because of the limit of open files."""
    message, files, flags, _ = socket.recv_fds(link, size, MOST_FILES)
    if flags & socket.MSG_CTRUNC:
        for file in files:
            os.close(file)
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
    if not message:
        raise EOFError
    return message, files


class _Pickler(pickle.Pickler):
    """A pickler that keeps tensors, arrays and shared messages out of band."""

    def __init__(self, to: BytesIO, beside: Callable[[pickle.PickleBuffer], object]) -> None:
        self.messages: list[SharedMessage] = []
        self.dispatch_table = copyreg.dispatch_table | {
            Tensor: _as_bytes,
            SharedMessage: partial(_by_number, self.messages),
        }
        super().__init__(to, protocol=5, buffer_callback=beside)


def _by_number(messages: list[SharedMessage], message: SharedMessage) -> tuple[Any, ...]:
    """Pickle a message as its number, which `_Unpickler` resolves. A persistent id would cost a call per object."""
    messages.append(message)
    return SharedMessage, (len(messages) - 1,)


class _Unpickler(pickle.Unpickler):
    def __init__(self, of: BytesIO, beside: Sequence[memoryview], messages: Sequence[SharedMessage]) -> None:
        super().__init__(of, buffers=beside)
        self.messages = messages

    def find_class(self, module: str, name: str) -> Any:
        return (
            self.messages.__getitem__
            if (module, name) == (__name__, "SharedMessage")
            else super().find_class(module, name)
        )


def _as_bytes(tensor: Tensor) -> tuple[Any, ...]:
    plain = tensor.detach().contiguous()
    buffer: Any = plain.as_strided((plain.numel(),), (1,)).view(torch.uint8).numpy() if plain.numel() else b""
    return _tensor, (pickle.PickleBuffer(buffer), plain.dtype, tuple(plain.shape))


def _tensor(buffer: Any, dtype: torch.dtype, shape: tuple[int, ...]) -> Tensor:
    if not memoryview(buffer).nbytes:
        return torch.empty(shape, dtype=dtype)
    return torch.frombuffer(buffer, dtype=dtype).view(shape)


def _pack(record: object) -> tuple[list[memoryview], list[SharedMessage]]:
    """Return the aligned parts of a record (sizes, pickle and tensor buffers), and the shared messages in it."""
    buffers: list[memoryview] = []
    written = BytesIO()
    pickler = _Pickler(written, lambda buffer: buffers.append(buffer.raw()))
    with leaving_objects_out():
        pickler.dump(record)
    parts = [written.getbuffer(), *buffers]
    sizes = b"".join(COUNT.pack(each) for each in (len(parts), *(part.nbytes for part in parts)))
    aligned = []
    for part in (memoryview(sizes), *parts):
        aligned += [part, memoryview(bytes(-part.nbytes % ALIGNED))]
    return aligned, pickler.messages


def _unpack(memory: memoryview, messages: Sequence[SharedMessage]) -> Any:
    (count,) = COUNT.unpack_from(memory)
    sizes = struct.unpack_from(f"={count}Q", memory, COUNT.size)
    place = COUNT.size * (1 + count)
    parts = []
    for size in sizes:
        place += -place % ALIGNED
        parts.append(memory[place : place + size])
        place += size
    return _Unpickler(BytesIO(parts[0]), parts[1:], messages).load()
