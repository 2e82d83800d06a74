"""Secret random bits on a GPU: the ChaCha20 key stream in torch operations, with a new system key for each call.

torch's own generators are predictable, and the system's bits would have to be drawn on one core and copied.

Source: Y. Nir, A. Langley, ChaCha20 and Poly1305 for IETF protocols, RFC 8439, section 2.3.
"""

from functools import cache

import numpy as np
import torch
from torch import Tensor

from fedgen.errors import FedgenError
from fedgen.machine.device import HOST
from fedgen.machine.random_generator import secret_bytes


def secret_words(count: int, device: torch.device) -> Tensor:
    """Return int64[count] of unpredictable bits, for count < 2^34. Raises FedgenError if the device miscomputes."""
    _check(device)
    return key_stream(secret_bytes(32), -(-count // 8), device)[:count]


@cache
def _check(device: torch.device) -> None:
    """Verify the cipher on a device. It needs int32 sums to wrap around, which torch does not document."""
    key = bytes(range(224, 256))
    if not torch.equal(key_stream(key, 64, device).cpu(), key_stream(key, 64, HOST)):
        raise FedgenError(
            'this GPU does not compute ChaCha20 correctly, which secret noise needs; set training.device = "cpu"'
        )


def key_stream(key: bytes, blocks: int, device: torch.device) -> Tensor:
    """Return the first 64-byte blocks for a 32-byte key and nonce 0, as int64[8 * blocks]."""
    words = np.frombuffer(b"expand 32-byte k" + key + bytes(16), "<i4").astype(np.int32)
    start = torch.from_numpy(words).to(device).view(4, 4, 1).repeat(1, 1, blocks)
    start[3, 0] = torch.arange(blocks, dtype=torch.int32, device=device)
    state = start.clone()
    a, b, c, d = state.unbind()
    for turn in (-1, 1) * 10:  # the columns, then the diagonals, which are columns after the rows have turned
        for total, added, mixed, bits in ((a, b, d, 16), (c, d, b, 12), (a, b, d, 8), (c, d, b, 7)):
            _rotate(mixed.bitwise_xor_(total.add_(added)), bits)
        b, c, d = (row.roll(places * turn, 0) for places, row in ((1, b), (2, c), (3, d)))
    return torch.stack([a, b, c, d]).add_(start).view(16, blocks).mT.reshape(-1).view(torch.int64)


def _rotate(words: Tensor, bits: int) -> None:
    """Rotate left in place. The mask removes the sign bits that the right shift extends."""
    high = (words >> 32 - bits).bitwise_and_((1 << bits) - 1)
    words.bitwise_left_shift_(bits).bitwise_or_(high)
