"""Quantisation: every coordinate of an update is sent with few bits."""

from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
import torch
from pydantic import Field
from torch import Tensor
from torch.nn.functional import pad

from fedgen.basics.classification import Classification
from fedgen.machine.device import HOST, on_host, to_device_of
from fedgen.network.compression.base import (
    Coding,
    Compressor,
    Feedback,
    as_floats,
    floats,
    pack_tensor,
    packed_bytes,
    split,
    unpack_tensor,
)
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
    on_device: ClassVar[bool] = True

    display_name = "QSGD"
    classification = Classification("simulation", free=("levels", "bucket", "error_feedback"))

    def encode(self, update: Tensor, coding: Coding) -> bytes:
        size = len(update)
        buckets = self._to_buckets(update).abs_()
        values = buckets.view(-1)[:size]  # which the steps below turn into levels, in place
        if values.device == HOST:
            norms = torch.from_numpy(np.sqrt(np.add.reduceat(values.numpy() ** 2, np.arange(0, size, self.bucket))))
        else:
            norms = buckets.norm(dim=1)
        buckets.mul_(self.levels).div_(torch.where(norms > 0, norms, 1)[:, None])
        levels = values.add_(coding.uniform(size)).floor_().float().copysign_(update)
        codes = levels.add_(self.levels).to(torch.uint8 if self.levels < 128 else torch.int32)
        return floats(norms) + pack_tensor(codes, (2 * self.levels).bit_length())

    def decode(self, message: bytes, coding: Coding) -> Tensor:
        size, bits = coding.layout.size, (2 * self.levels).bit_length()
        norms, codes = split(message, [4 * -(-size // self.bucket), packed_bytes(size, bits)])
        numbers = unpack_tensor(codes, size, bits, coding.device)
        if int(numbers.max()) > 2 * self.levels:
            raise Malformed(f"message has a level above {self.levels}")
        levels = self._to_buckets(numbers).sub_(self.levels)
        ratio = min(self.bucket, size) ** 0.5 / self.levels
        divisor = self.levels * (1 + min(ratio**2, ratio) if coding.feedback else 1)
        scales = to_device_of(as_floats(norms), levels).double()
        return levels.div_(divisor).mul_(scales[:, None]).view(-1)[:size].float()

    def _to_buckets(self, values: Tensor) -> Tensor:
        """Copy values[d] to float64[buckets, values of a bucket], with zeros after the last."""
        width = min(self.bucket, len(values))
        return pad(values, (0, -len(values) % width)).to(torch.float64, copy=True).view(-1, width)


@register("compression", "sign")
@dataclass(frozen=True, kw_only=True)
class Sign(Compressor):
    """Scaled sign (EF-signSGD): one bit per coordinate, and the mean magnitude of each tensor.

    C(v) = mean(|v|) sign(v) for each tensor v, where the sign of 0 is 1

    Source: S. P. Karimireddy et al., Error feedback fixes SignSGD, arXiv 1901.09847 (2019), algorithm 1.
    """

    error_feedback: Feedback = True
    on_device: ClassVar[bool] = True

    classification = Classification("simulation", free=("error_feedback",))

    def encode(self, update: Tensor, coding: Coding) -> bytes:
        scales = [part.abs().mean(dtype=torch.float64) for part in update.split(coding.layout.sizes)]
        return floats(torch.stack(scales)) + np.packbits(on_host(update >= 0).numpy()).tobytes()

    def decode(self, message: bytes, coding: Coding) -> Tensor:
        layout = coding.layout
        scales, signs = split(message, [4 * len(layout.sizes), packed_bytes(layout.size, 1)])
        positive = torch.from_numpy(np.unpackbits(np.frombuffer(signs, np.uint8), count=layout.size))
        update = 2 * positive.to(coding.device).float() - 1
        for part, scale in zip(update.split(layout.sizes), as_floats(scales).tolist(), strict=True):
            part.mul_(scale)
        return update
