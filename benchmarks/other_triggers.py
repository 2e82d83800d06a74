"""Backdoors whose triggers are no plain squares in a corner, to test defences on what they were not developed for."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from fedgen.attacks.backdoor import Backdoor
from fedgen.attacks.triggers import Patch
from fedgen.basics.lazy import lazy_property


@dataclass(frozen=True, kw_only=True)
class Checkerboard(Backdoor):
    """A black and white checkerboard of `size` x `size` pixels, whose corner is a quarter of the way into the image."""

    @lazy_property
    def trigger(self) -> Patch:
        shape = self.run_info.input_shape
        unit, (top, left) = torch.full(shape, -1), (side // 4 for side in shape[1:])
        unit[:, top : top + self.size, left : left + self.size] = 0
        values = (torch.arange(shape[1])[:, None] + torch.arange(shape[2])) % 2
        return Patch(unit, values.float().expand(shape), self.run_info.scaling)


@dataclass(frozen=True)
class Overlay(Patch):
    """Values that are blended into a sample with an opacity of 0.2."""

    def stamp(self, x: Tensor) -> Tensor:
        return torch.lerp(x, super().stamp(x), 0.2)


@dataclass(frozen=True, kw_only=True)
class Blended(Backdoor):
    """A fixed image of uniform noise, blended into the whole sample."""

    @lazy_property
    def trigger(self) -> Patch:
        shape = self.run_info.input_shape
        values = torch.rand(shape, generator=torch.Generator().manual_seed(0))
        return Overlay(torch.zeros(shape, dtype=torch.int64), values, self.run_info.scaling)
