"""Tensors that the processes of one machine read and write in place, such as the models of all gossip peers."""

import mmap
import os
from dataclasses import dataclass
from weakref import WeakValueDictionary, finalize

import torch
from torch import Tensor

from fedgen.machine.device import HOST
from fedgen.machine.linux import map_with_pages
from fedgen.server.pools.local.shared_messages import LARGE, SharedMessage


class Memory:
    """A buffer uint8[size] that tensors use in turn. Other processes can map its `message`, if it has one."""

    def __init__(self, size: int, common: bool) -> None:
        self.message = SharedMessage.blank(size) if common else None
        if self.message is None:
            self.bytes = torch.empty(size, dtype=torch.uint8)
            return
        self.bytes = torch.frombuffer(mmap.mmap(self.message.file, size), dtype=torch.uint8)
        _COMMON[self.bytes.data_ptr()] = self


_COMMON = WeakValueDictionary[int, Memory]()
"""The shared buffers of this process, by address."""

_MAPPED: dict[int, mmap.mmap] = {}
"""A worker's mappings by inode. Mapping a file again would cost another fault for every page."""


class ReusableBuffers:
    """Reusable memory for large tensors, which local workers can write to if it is `common`.

    The kernel zeroes fresh pages, which takes a fifth of a round with many peers.
    """

    def __init__(self, common: bool = False) -> None:
        self._common = common
        self._free: list[Memory] = []

    def empty_like(self, tensor: Tensor, columns: int | None = None) -> Tensor:
        """An uninitialised tensor of that dtype, on that device, with shape [N, columns], or with the same shape."""
        shape = tensor.shape if columns is None else torch.Size((len(tensor), columns))
        size = shape.numel() * tensor.element_size()
        if tensor.device != HOST or size <= LARGE:
            return tensor.new_empty(shape)
        place = next((place for place, free in enumerate(self._free) if len(free.bytes) == size), None)
        memory = Memory(size, self._common) if place is None else self._free.pop(place)
        lent = memory.bytes.numpy()
        finalize(lent, self._free.append, memory).atexit = False
        return torch.from_numpy(lent).view(tensor.dtype).view(shape)

    def clear(self) -> None:
        """Return what no tensor uses to the system, though workers have mapped it."""
        while self._free:
            if message := self._free.pop().message:
                os.ftruncate(message.file, 0)


def is_in_shared_memory(tensor: Tensor) -> bool:
    """Whether workers get this tensor itself, and no copy."""
    return tensor.device == HOST and tensor.untyped_storage().data_ptr() in _COMMON


@dataclass(frozen=True)
class Window:
    """A contiguous tensor in shared memory that begins at element `first` of `message`, as it is sent to a worker."""

    message: SharedMessage
    dtype: torch.dtype
    shape: tuple[int, ...]
    first: int

    @classmethod
    def of(cls, tensor: Tensor) -> Window:
        message = _COMMON[tensor.untyped_storage().data_ptr()].message
        assert message is not None
        assert tensor.is_contiguous()
        return cls(message, tensor.dtype, tuple(tensor.shape), int(tensor.storage_offset()))

    def opened(self) -> Tensor:
        """Map the tensor, so that all processes see what is written to it."""
        number = os.fstat(self.message.file).st_ino
        if number not in _MAPPED:
            for cleared in [other for other, mapped in _MAPPED.items() if not mapped.size()]:
                del _MAPPED[cleared]
            _MAPPED[number] = map_with_pages(self.message.file, self.message.size)
        numbers = torch.frombuffer(_MAPPED[number], dtype=self.dtype)
        return numbers[self.first : self.first + torch.Size(self.shape).numel()].view(self.shape)
