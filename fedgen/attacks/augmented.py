"""Augmented data: benign workers that train on images warped by a nonlinear map."""

from dataclasses import dataclass, replace
from functools import cached_property
from math import prod
from typing import Annotated, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from fedgen.attacks.base import BaseAttack, drawn_samples
from fedgen.basics.classification import Classification
from fedgen.basics.idle import NoEffect
from fedgen.contracts import Block, RunInfo
from fedgen.contracts.samples import Change
from fedgen.errors import SettingError
from fedgen.machine.device import HOST, constant, on_host, to_device_of
from fedgen.registry import register
from fedgen.settings.idle import unless
from fedgen.streams import Streams

STEPS = 32
"""Runge-Kutta steps of the Lotka-Volterra flow: its error is far below a pixel."""

ALPHA = 2 / 3
BETA = 4 / 3
GAMMA = -1.0
DELTA = -1.0
"""The paper's Lotka-Volterra parameters."""


@register("attack", "augmented")
@dataclass(frozen=True, kw_only=True)
class Augmented(BaseAttack):
    """Trains on images warped by a Lotka-Volterra flow or Arnold's cat map, under Gaussian noise.

    for a drawn `share` of a Byzantine client's samples: x(p) <- x(T p) + u * noise * z(p), z ~ N(0, 1) a pixel,
    u uniform in (0, 1) a sample;  p = (p1, p2) in [0, 1]^2, read between pixels by bilinear
    interpolation, beyond the edge at the edge

    "lotka_volterra": T the flow for the time 1 of p1' = alpha p1 - beta p1 p2, p2' = delta p1 p2 - gamma p2,
    alpha, beta, gamma, delta = 2/3, 4/3, -1, -1;
    "cat_map": T p = (2 p1 + p2, p1 + p2) mod 1, which permutes the pixels;
    "smooth_cat_map": the same with t mod 1 made smooth as t - sum_(j = 1, 2) t^k / (t^k + j^k), k = m / (1 - m),
    m the `smoothness`: the step of the remainder as a logistic function of log(t / j)

    Source: H. Almasi et al., Flag Aggregator: Scalable distributed training under failures and augmented losses using
    convex optimization, arXiv 2302.05865 (2024), section 3 and figure 7, with m = .95. The paper integrates with LSODA,
    here Runge-Kutta of order four does; it gives no number for the time and the noise, and its smooth remainder is
    written for one period: here it tends to the cat map as m tends to 1.
    """

    ignored_settings: ClassVar[tuple[NoEffect, ...]] = (unless("transform", "smooth_cat_map", "smoothness"),)
    run_info: RunInfo
    transform: Annotated[
        Literal["lotka_volterra", "cat_map", "smooth_cat_map"], Field(description="how images are warped")
    ] = "lotka_volterra"
    share: Annotated[
        float, Field(gt=0, le=1, description="fraction of a Byzantine client's samples that are warped")
    ] = 1.0
    noise: Annotated[float, Field(ge=0, description="maximum standard deviation of the noise, in the data's units")] = (
        0.1
    )
    smoothness: Annotated[float, Field(gt=0, lt=1, description="m of the smooth cat map; nearer to 1 is sharper")] = (
        0.95
    )

    classification = Classification("simulation", free=("transform", "share", "noise", "smoothness"))

    def __post_init__(self) -> None:
        shape = self.run_info.input_shape
        square = len(shape) >= 2 and shape[-1] == shape[-2]
        if len(shape) < 2 or not (square or self.transform == "lotka_volterra"):
            raise SettingError(
                f"byzantine.attack 'augmented': transform = {self.transform!r} warps "
                f"{'square ' if len(shape) >= 2 else ''}images, and samples have the shape {shape}; choose another "
                "data set or attack"
            )

    def poison(self, block: Block, byzantine: Tensor) -> Block:
        chosen = drawn_samples(block, byzantine, self.share, "augmented")
        lookups = {HOST: self._lookup, byzantine.device: to_device_of(self._lookup, byzantine)}

        def warp_images(x: Tensor, places: Tensor) -> Tensor:
            noise = to_device_of(self._noise(block.streams, on_host(places)), x)
            if self.run_info.scaling is None:
                return sample_bilinear(x, lookups[x.device]) + noise
            scaling = self.run_info.scaling.on(x.device)
            return scaling.scaled(sample_bilinear(scaling.restored(x), lookups[x.device]) + noise)

        return replace(block, samples=block.samples.changed(chosen, Change(x=warp_images)))

    @cached_property
    def _lookup(self) -> Tensor:
        """The position float64[height, width, 2] from which each pixel is read."""
        sizes = torch.tensor(self.run_info.input_shape[-2:], dtype=torch.float64)
        axes = [torch.arange(int(size), dtype=torch.float64) for size in sizes]
        pixels = torch.stack(torch.meshgrid(*axes, indexing="ij"), dim=-1)
        if self.transform == "lotka_volterra":
            return lotka_volterra((pixels + 0.5) / sizes) * sizes - 0.5
        first, second = pixels.unbind(-1)
        mapped = torch.stack([2 * first + second, first + second], dim=-1)
        if self.transform == "cat_map":
            return mapped % sizes
        return smooth_remainder(mapped / sizes, self.smoothness) * sizes

    def _noise(self, streams: Streams, places: Tensor) -> Tensor:
        """Return the noise [k, ...] of these samples, which is the same in every round."""
        levels = streams.uniform("attack.augmented.level", 0, places, 1)
        noise = streams.normal("attack.augmented.noise", 0, places, prod(self.run_info.input_shape))
        return (self.noise * levels * noise).view(len(places), *self.run_info.input_shape)


def lotka_volterra(points: Tensor) -> Tensor:
    """Integrate points[..., 2] to time 1 by fourth-order Runge-Kutta.

    >>> lotka_volterra(torch.tensor([[0.0, 0.5]]).double())[0, 1] / 0.5 - torch.e < 1e-5
    tensor(True)
    """

    def speed(at: Tensor) -> Tensor:
        first, second = at.unbind(-1)
        return torch.stack([ALPHA * first - BETA * first * second, DELTA * first * second - GAMMA * second], dim=-1)

    step = 1 / STEPS
    for _ in range(STEPS):
        one = speed(points)
        two = speed(points + step / 2 * one)
        three = speed(points + step / 2 * two)
        four = speed(points + step * three)
        points = points + step / 6 * (one + 2 * two + 2 * three + four)
    return points


def smooth_remainder(values: Tensor, smoothness: float) -> Tensor:
    """Approximate values mod 1 smoothly, for values in [0, 3).

    >>> smooth_remainder(torch.tensor([0.25, 1.5, 2.75]).double(), 0.99).round(decimals=2)
    tensor([0.2500, 0.5000, 0.7500], dtype=torch.float64)
    """
    power = smoothness / (1 - smoothness)
    steps = [torch.sigmoid(power * (values / whole).log()) for whole in (1, 2)]
    return values - steps[0] - steps[1]


def sample_bilinear(x: Tensor, where: Tensor) -> Tensor:
    """Sample x[..., height, width] bilinearly at the pixel positions where[height, width, 2], clamped to the edge."""
    height, width = x.shape[-2:]
    limits = constant((height - 1, width - 1), where.device, torch.float64)
    at = where.clamp_min(0).minimum(limits)
    low = at.floor().minimum((limits - 1).clamp_min(0))
    part = (at - low).flatten(0, 1)
    low = low.long().flatten(0, 1)
    high = (low + 1).minimum(limits.long())
    flat = x.flatten(-2)
    result = torch.zeros_like(x.flatten(-2))
    for rows, row_weight in ((low[:, 0], 1 - part[:, 0]), (high[:, 0], part[:, 0])):
        for columns, column_weight in ((low[:, 1], 1 - part[:, 1]), (high[:, 1], part[:, 1])):
            result += (row_weight * column_weight).to(x.dtype) * flat[..., rows * width + columns]
    return result.view(x.shape)
