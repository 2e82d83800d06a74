"""The interface of compressors, and the packing of numbers into bytes."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Annotated, Any, ClassVar

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.basics.classification import Classification
from fedgen.machine.device import HOST, on_host, to_without_waiting
from fedgen.parameters import Array, Layout, Tensors
from fedgen.registry import register
from fedgen.streams import Streams
from fedgen.wire import Malformed

Feedback = Annotated[bool, Field(description="add what compression has left out to the client's next update")]


@dataclass(frozen=True)
class Coding:
    """The context of one message, which sender and receiver share except for `memory`.

    Attributes:
        layout: The tensors of the update. `layout.size` is its length d.
        feedback: Whether the error is sent later (error feedback, CHOCO-SGD), so that the compressor should be
            contractive rather than unbiased.
        memory: The sender's last result of `remember`; empty or zeros at first, and always empty in `decode`.
        purpose: The name of the message's random stream.
        device: The device of the update, the memory, the random numbers and the result of `decode`.
    """

    layout: Layout
    round: int
    client: int
    streams: Streams
    feedback: bool = False
    memory: Tensors = field(default_factory=dict)
    purpose: str = "compression"
    device: torch.device = HOST

    def uniform(self, size: int) -> Tensor:
        """Return float32[size] in (0, 1). Sender and receiver draw the same numbers."""
        return self.streams.on(self.device).uniform(self.purpose, self.round, torch.tensor([self.client]), size)[0]

    def normal(self, size: int) -> Tensor:
        """Return standard normal float32[size]. Sender and receiver draw the same numbers."""
        return self.streams.on(self.device).normal(self.purpose, self.round, torch.tensor([self.client]), size)[0]


class Compressor:
    """Base class of compressors. The length of the message is the reported traffic.

    Attributes:
        error_feedback: Whether a client of a server adds the compression error to its next update.
        on_device: Whether it computes on the training device instead of the host. A subclass must declare it again.
    """

    error_feedback: bool = True
    on_device: ClassVar[bool] = False

    def encode(self, update: Tensor, coding: Coding) -> bytes:
        """Encode a finite update float32[d], which is on `coding.device` and must not be modified."""
        return floats(update)

    def decode(self, message: bytes, coding: Coding) -> Tensor:
        """Return the update [d] that the receiver uses. Any exception for a forged message rejects its sender."""
        return torch.from_numpy(as_floats(*split(message, [4 * coding.layout.size])))

    def remember(self, message: bytes, coding: Coding) -> Tensors:
        """Return the sender's state after this message, which becomes `coding.memory` of the next one."""
        return {}


@register("compression", "none")
@dataclass(frozen=True, kw_only=True)
class Dense(Compressor):
    """No compression: every value is sent as a float32."""

    error_feedback: ClassVar[bool] = False  # type: ignore[misc]

    classification = Classification("free")


def floats(values: Tensor | Array) -> bytes:
    """Encode values as little-endian float32."""
    return np.asarray(on_host(values) if isinstance(values, Tensor) else values, "<f4").tobytes()


def as_floats(data: bytes) -> Array:
    """Decode little-endian float32 into writable memory."""
    return np.frombuffer(data, "<f4").copy()


def split(message: bytes, lengths: Sequence[int]) -> list[bytes]:
    """Cut a message into parts of these lengths. Raises Malformed if it has another length."""
    if len(message) != sum(lengths):
        raise Malformed(f"message has {len(message)} bytes, expected {sum(lengths)}")
    ends = np.cumsum(lengths).tolist()
    return [message[end - length : end] for end, length in zip(ends, lengths, strict=True)]


def packed_bytes(count: int, bits: int) -> int:
    return -(-count * bits // 8)


def pack(integers: Array, bits: int) -> bytes:
    """Encode non-negative integers with `bits` bits each.

    >>> unpack(pack(np.array([5, 0, 7]), 3), 3, 3).tolist(), len(pack(np.array([5, 0, 7]), 3))
    ([5, 0, 7], 2)
    """
    if bits <= 8:
        return _pack_bytes(integers, bits)
    words = integers.astype(_word(bits))[:, None].view(np.uint8)
    return np.packbits(np.unpackbits(words, axis=1, count=bits, bitorder="little"), bitorder="little").tobytes()


def unpack(data: bytes, count: int, bits: int) -> Array:
    """Decode the result of `pack` to int64[count]."""
    if bits <= 8:
        return _unpack_bytes(data, count, bits).astype(np.int64)
    digits = np.zeros((count, 8 * _word(bits).itemsize), np.uint8)
    flat = np.unpackbits(np.frombuffer(data, np.uint8), count=count * bits, bitorder="little")
    digits[:, :bits] = flat.reshape(count, bits)
    return np.packbits(digits, bitorder="little").view(_word(bits)).astype(np.int64)


def pack_tensor(integers: Tensor, bits: int) -> bytes:
    """Encode integers[count] as `pack` does. A GPU packs them itself, so that only the message leaves it."""
    if integers.device == HOST:
        return pack(integers.numpy(), bits)
    digits = integers.new_zeros(8 * packed_bytes(len(integers), bits), dtype=torch.uint8)
    for place in range(bits):
        digits[place : len(integers) * bits : bits] = (integers >> place).bitwise_and_(1)
    shifts = torch.arange(8, dtype=torch.uint8, device=integers.device)
    return on_host(digits.view(-1, 8).bitwise_left_shift_(shifts).sum(1, dtype=torch.uint8)).numpy().tobytes()


def unpack_tensor(data: bytes, count: int, bits: int, device: torch.device) -> Tensor:
    """Decode the result of `pack` on a device, to uint8[count], or to int32 for more than 8 bits."""
    dtype = torch.uint8 if bits <= 8 else torch.int32
    if device == HOST:
        return torch.from_numpy(unpack(data, count, bits)).to(dtype)
    message = to_without_waiting(torch.frombuffer(bytearray(data), dtype=torch.uint8), device)
    digits = (message[:, None] >> torch.arange(8, dtype=torch.uint8, device=device)).bitwise_and_(1).flatten()
    integers = torch.zeros(count, dtype=dtype, device=device)
    for place in range(bits):
        integers.add_(digits[place : count * bits : bits], alpha=2**place)
    return integers


def _pack_bytes(integers: Array, bits: int) -> bytes:
    """Read eight numbers as the bytes of a 64-bit word, and close the gaps between their bits."""
    words = np.zeros(-(-len(integers) // 8), "<u8")
    words.view(np.uint8)[: len(integers)] = integers
    for mask, used, gap in _gaps(bits):
        words = (words & mask) | ((words >> gap) & (mask << used))
    return words.view(np.uint8).reshape(-1, 8)[:, :bits].tobytes()[: packed_bytes(len(integers), bits)]


def _unpack_bytes(data: bytes, count: int, bits: int) -> Array:
    """Invert `_pack_bytes`, to uint8[count]. The masks drop what a word has of the next eight numbers."""
    words: Array = np.ndarray(-(-count // 8), "<u8", data + bytes(8), strides=(bits,)).copy()
    for mask, used, gap in reversed(_gaps(bits)):
        words = (words & mask) | ((words & (mask << used)) << gap)
    return words.view(np.uint8)[:count]


@cache
def _gaps(bits: int) -> Array:
    """Describe how neighbouring groups of 1, 2 and 4 numbers in a word are joined, as uint64[3, 3].

    A row has the mask of the lower group of each pair, the bits that a group uses, and the unused bits above it.
    """
    steps = []
    for numbers in (1, 2, 4):
        used = numbers * bits
        mask = sum((2**used - 1) << start for start in range(0, 64, 16 * numbers))
        steps.append((mask, used, 8 * numbers - used))
    return np.array(steps, np.uint64)


def _word(bits: int) -> np.dtype[Any]:
    return np.min_scalar_type(2**bits - 1).newbyteorder("<")
