"""Counter-based random numbers: (seed, purpose, round, client, position) gives the same number on any machine."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from zlib import crc32

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedgen.basics.arrays import Array
from fedgen.machine.device import HOST, to_without_waiting
from fedgen.machine.native.library import library
from fedgen.machine.philox import KEY_INCREMENTS, MULTIPLIERS, ROUNDS, WORD_MASK, generate_words

Words = NDArray[np.uint64]
Words32 = NDArray[np.uint32]

MIN_DEVICE_WORDS = 1 << 17
"""Fewer numbers are drawn on the host, which is faster than launching the 130 kernels of a GPU's draw."""

MAX_DEVICE_WORDS = 1 << 22
"""A GPU draws about so many numbers at a time, which needs 24 bytes for each."""

_LOW = np.uint64(WORD_MASK)
_SHIFT = np.uint64(32)
_MULTIPLIERS = np.uint64(MULTIPLIERS[0]), np.uint64(MULTIPLIERS[1])


def philox(counter: tuple[Words, Words, Words, Words], key: tuple[int, int]) -> tuple[Words, Words, Words, Words]:
    """Run Philox4x32-10 on 32-bit words held as uint64 (Salmon et al., "Parallel random numbers", SC 2011, 3.3)."""
    c0, c1, c2, c3 = counter
    k0, k1 = key
    for _ in range(ROUNDS):
        p0, p1 = _MULTIPLIERS[0] * c0, _MULTIPLIERS[1] * c2
        c0, c1 = (p1 >> _SHIFT) ^ c1 ^ np.uint64(k0), p1 & _LOW
        c2, c3 = (p0 >> _SHIFT) ^ c3 ^ np.uint64(k1), p0 & _LOW
        k0, k1 = (k0 + KEY_INCREMENTS[0]) & WORD_MASK, (k1 + KEY_INCREMENTS[1]) & WORD_MASK
    return c0, c1, c2, c3


def plain(seed: int, purpose: str, round: int, clients: Array, begin: int, blocks: int) -> Words32:
    """Compute uint32[n, 4 * blocks] with numpy, for the counters from `begin` on."""
    position = np.arange(begin, begin + blocks, dtype=np.uint64)[None, :]
    client = clients.astype(np.uint64)[:, None]
    shared = np.array([round & 0xFFFFFFFF, crc32(purpose.encode())], np.uint64)[:, None, None]
    # Broadcast by the first rounds, which are the same for all positions or all clients.
    words = philox((position, client, shared[0], shared[1]), (seed & 0xFFFFFFFF, seed >> 32))
    whole = np.empty((len(client), blocks, 4), np.uint32)
    for place, each in enumerate(words):
        whole[:, :, place] = each
    return whole.reshape(len(client), 4 * blocks)


def native_words(seed: int, purpose: str, round: int, clients: Array, begin: int, blocks: int) -> Words32:
    """Compute the same bits as `plain` with the faster C kernel."""
    kernels = library()
    assert kernels is not None
    client = np.ascontiguousarray(clients, np.int64)
    whole = np.empty((len(client), 4 * blocks), np.uint32)
    purpose_number = crc32(purpose.encode())
    kernels.philox(seed, round, purpose_number, begin, len(client), client.ctypes.data, blocks, whole.ctypes.data)
    return whole


def words(seed: int, purpose: str, round: int, clients: Array, size: int, first: int = 0) -> Words32:
    """Return uint32[n, size], the words from `first` on. Row i belongs to clients[i] (0 .. 2**32 - 1)."""
    begin = first // 4
    blocks = -(-(first + size) // 4) - begin
    counted = native_words if library() else plain
    whole = counted(seed, purpose, round, clients, begin, blocks)
    return whole[:, first % 4 : first % 4 + size]


@dataclass(frozen=True)
class Streams:
    """The random numbers of an experiment, with a seed in 0 .. 2**64 - 1.

    A client's numbers never depend on which other clients are in its block, nor on `device`, where tensors of random
    numbers are returned. Client numbers are always given on the host.

    >>> streams = Streams(7)
    >>> alone = streams.uniform("shuffle", 3, torch.tensor([5]), 4)
    >>> together = streams.uniform("shuffle", 3, torch.tensor([2, 5]), 4)
    >>> bool((alone[0] == together[1]).all())
    True
    """

    seed: int
    device: torch.device = HOST

    def on(self, device: torch.device) -> Streams:
        """Return the same streams, whose tensors are on this device."""
        return replace(self, device=device)

    def words(self, purpose: str, round: int, clients: Tensor, size: int, first: int = 0) -> Words32:
        """Return uint32[n, size], the words from `first` on. Row i belongs to clients[i] (0 .. 2**32 - 1)."""
        return words(self.seed, purpose, round, clients.numpy(), size, first)

    def device_words(self, purposes: Sequence[str], round: int, clients: Tensor, size: int, first: int = 0) -> Tensor:
        """Compute the `words` of p purposes on the device, as int64[n, p, size]."""
        counters = torch.empty(len(clients), len(purposes), 3, dtype=torch.int64)
        counters[..., 0] = clients[:, None]
        counters[..., 1] = round
        counters[..., 2] = torch.tensor([crc32(purpose.encode()) for purpose in purposes])
        counters = to_without_waiting(counters.flatten(0, 1) & WORD_MASK, self.device)
        return generate_words(self.seed, counters, first, size).view(len(clients), len(purposes), size)

    def uniform(self, purpose: str, round: int, clients: Tensor, size: int, first: int = 0) -> Tensor:
        """Return float32[n, size] strictly inside (0, 1): 23 bits plus a half, so that logarithms are finite."""
        if self.device != HOST and len(clients) * size >= MIN_DEVICE_WORDS:
            return self._uniform_on_device(purpose, round, clients, size, first)
        bits = self.words(purpose, round, clients, size, first) >> np.uint32(9)
        numbers = bits.view(np.int32).astype(np.float32)  # faster than from unsigned integers
        numbers += np.float32(0.5)
        numbers *= np.float32(2.0**-23)
        return to_without_waiting(torch.from_numpy(numbers), self.device)

    def _uniform_on_device(self, purpose: str, round: int, clients: Tensor, size: int, first: int) -> Tensor:
        numbers = torch.empty(len(clients), size, dtype=torch.float32, device=self.device)
        for part in numbers.split(max(4, MAX_DEVICE_WORDS // len(clients)), dim=1):
            part.copy_(self.device_words([purpose], round, clients, part.shape[1], first)[:, 0] >> 9)
            first += part.shape[1]
        return numbers.add_(0.5).mul_(2.0**-23)  # all steps are exact

    def normal(self, purpose: str, round: int, clients: Tensor, size: int, first: int = 0) -> Tensor:
        """Return standard normal float32[n, size] (Box-Muller in float64), starting at position `first`.

        The host computes them, as a GPU rounds logarithms and cosines differently.
        """
        uniform = self.on(HOST).uniform(purpose, round, clients, 2 * size, 2 * first)
        radius, angle = uniform.double().view(len(clients), size, 2).unbind(2)
        numbers: Tensor = (-2 * radius.log()).sqrt() * (2 * torch.pi * angle).cos()
        return to_without_waiting(numbers.float(), self.device)

    def seed_for(self, purpose: str, client: int = 0, round: int = 0) -> int:
        """Return a 63-bit seed for a library that needs its own generator."""
        high, low = self.words(purpose, round, torch.tensor([client]), 2)[0].tolist()
        return int(high >> 1) << 32 | int(low)
