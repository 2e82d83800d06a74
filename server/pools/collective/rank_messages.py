"""Encodes the values that ranks exchange: a pickle of the record, and the raw bytes of its large tensors."""

import io
import pickle
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from math import prod
from typing import Any

import torch
from torch import Tensor

from fedgen.clients.remote_tensors import Remote
from fedgen.machine.device import HOST
from fedgen.parameters import ALIGNMENT_BYTES

INLINE_BYTES = 1024
"""Host tensors up to this size are part of the pickle."""


@dataclass(frozen=True)
class RankMessage:
    """An encoded value. `parts` has its large tensors as uint8 with padding: those of the host, and of the device."""

    record: bytes
    parts: tuple[list[Tensor], list[Tensor]]

    @property
    def sizes(self) -> tuple[int, int]:
        """The bytes of its tensors on the host, and on the device."""
        host, device = (sum(map(len, parts)) for parts in self.parts)
        return host, device


def encode(value: object) -> RankMessage:
    file = io.BytesIO()
    encoder = _Encoder(file)
    encoder.dump(value)
    return RankMessage(file.getvalue(), encoder.parts)


def decode(record: bytes, buffers: Sequence[Tensor]) -> Any:
    """Rebuild a value from an authenticated record and its joined `parts`, of which large tensors are views."""
    if pickle.STACK_GLOBAL not in record:  # it names no class or function, and so no tensor
        return pickle.loads(record)
    decoder = _Decoder(io.BytesIO(record))
    decoder.buffers = buffers
    return decoder.load()


def byte_view(tensor: Tensor) -> Tensor:
    """Return the values as uint8[bytes], without a copy if they are contiguous. Gloo refuses some other dtypes."""
    if not tensor.numel():
        return tensor.new_empty(0, dtype=torch.uint8)
    return tensor.detach().contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)


class _Encoder(pickle.Pickler):
    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.parts: tuple[list[Tensor], list[Tensor]] = [], []
        self._ends = [0, 0]

    def reducer_override(self, value: Any) -> Any:
        if not isinstance(value, Tensor):
            return NotImplemented
        assert not isinstance(value, Remote)
        shape, on_device = tuple(value.shape), value.device != HOST
        if not on_device and value.nbytes <= INLINE_BYTES:
            plain = byte_view(value) if value.dtype == torch.bfloat16 else value  # which numpy lacks
            return _inline_tensor, (bytearray(plain.numpy(force=True).tobytes()), shape, value.dtype)
        data = byte_view(value)
        offset, padding = self._ends[on_device], -len(data) % ALIGNMENT_BYTES
        self.parts[on_device].extend([data, data.new_zeros(padding)] if padding else [data])
        self._ends[on_device] += len(data) + padding
        return _tensor_at, (on_device, offset, shape, value.dtype)


def _inline_tensor(data: bytearray, shape: tuple[int, ...], dtype: torch.dtype) -> Tensor:
    if not data:
        return torch.empty(shape, dtype=dtype)
    values = torch.frombuffer(data, dtype=dtype)
    if len(data) > dtype.itemsize:  # the bits of a vectorised sum may depend on the alignment
        values = values.clone()
    return values if len(shape) == 1 else values.view(shape)


def _tensor_at(
    buffers: Sequence[Tensor], on_device: bool, offset: int, shape: tuple[int, ...], dtype: torch.dtype
) -> Tensor:
    buffer, size = buffers[on_device], prod(shape) * dtype.itemsize
    return buffer[offset : offset + size].view(dtype).view(shape) if size else buffer.new_empty(shape, dtype=dtype)


_GLOBALS: dict[tuple[str, str], Any] = {}
"""The classes and functions that records have named. Pickle would repeat the import for every rank's record."""


class _Decoder(pickle.Unpickler):
    buffers: Sequence[Tensor]

    def find_class(self, module: str, name: str) -> Any:
        """Supply the first argument of `_tensor_at`, which the record lacks."""
        if (found := _GLOBALS.get((module, name))) is None:
            found = super().find_class(module, name)
            if module.startswith(("fedgen.", "torch")):  # a user's module may be imported again
                _GLOBALS[module, name] = found
        return partial(_tensor_at, self.buffers) if found is _tensor_at else found
