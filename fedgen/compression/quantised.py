"""Quantisation: every coordinate of an update is sent with few bits."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.compression.base import Coding, Compressor, Feedback, as_floats, floats, pack, packed_bytes, split, unpack
from fedgen.registry import register
from fedgen.wire import Malformed


@register("compression", "qsgd")
@dataclass(frozen=True, kw_only=True)
class Qsgd(Compressor):
    """QSGD: unbiased stochastic rounding to a few levels, relative to the L2 norm of each bucket.

    Q(v)_i = |v| sign(v_i) floor(s |v_i| / |v| + u_i) / s, with s levels and u_i uniform in (0, 1)

    The message has a float32 per bucket and ceil(log2(2 s + 1)) bits per coordinate, without the paper's Elias coding.
    With error feedback or in gossip, the receiver divides by 1 + min(b / s^2, sqrt(b) / s) for buckets of b values, so
    that the error is smaller than the update.

    Source: D. Alistarh et al., QSGD, arXiv 1610.02132 (2017), section 3.1; the divisor is from A. Koloskova,
    S. U. Stich, M. Jaggi, arXiv 1902.00340 (2019), section 3.5.
    """

    levels: Annotated[int, Field(ge=1, le=32767, description="quantisation levels s; 7 takes 4 bits, 127 takes 8")] = 7
    bucket: Annotated[int, Field(ge=1, description="number of consecutive coordinates that share a norm")] = 512
    error_feedback: Feedback = False

    def encode(self, update: Tensor, coding: Coding) -> bytes:
        values = update.double().numpy()
        norms = np.sqrt(np.add.reduceat(values**2, np.arange(0, len(values), self.bucket)))
        scales = np.where(norms > 0, norms, 1)[np.arange(len(values)) // self.bucket]
        levels = np.floor(self.levels * np.abs(values) / scales + coding.uniform(len(values)).numpy())
        return floats(norms) + pack(np.sign(values) * levels + self.levels, (2 * self.levels).bit_length())

    def decode(self, message: bytes, coding: Coding) -> Tensor:
        size, bits = coding.layout.size, (2 * self.levels).bit_length()
        norms, codes = split(message, [4 * -(-size // self.bucket), packed_bytes(size, bits)])
        levels = unpack(codes, size, bits) - self.levels
        if levels.max() > self.levels:
            raise Malformed(f"message has a level above {self.levels}")
        ratio = min(self.bucket, size) ** 0.5 / self.levels
        divisor = self.levels * (1 + min(ratio**2, ratio) if coding.feedback else 1)
        return torch.from_numpy(as_floats(norms)[np.arange(size) // self.bucket] * (levels / divisor)).float()


@register("compression", "sign")
@dataclass(frozen=True, kw_only=True)
class Sign(Compressor):
    """Scaled sign (EF-signSGD): one bit per coordinate, and the mean magnitude of each tensor.

    C(v) = mean(|v|) sign(v) for each tensor v, where the sign of 0 is 1

    Source: S. P. Karimireddy et al., Error feedback fixes SignSGD, arXiv 1901.09847 (2019), algorithm 1.
    """

    error_feedback: Feedback = True

    def encode(self, update: Tensor, coding: Coding) -> bytes:
        scales = [part.abs().mean(dtype=torch.float64) for part in update.split(coding.layout.sizes)]
        return floats(torch.stack(scales)) + np.packbits(update.numpy() >= 0).tobytes()

    def decode(self, message: bytes, coding: Coding) -> Tensor:
        layout = coding.layout
        scales, signs = split(message, [4 * len(layout.sizes), packed_bytes(layout.size, 1)])
        positive = np.unpackbits(np.frombuffer(signs, np.uint8), count=layout.size).astype(np.float32)
        return torch.from_numpy(np.repeat(as_floats(scales), layout.sizes) * (2 * positive - 1))
