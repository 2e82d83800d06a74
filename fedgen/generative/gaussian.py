"""Generators that start from one Gaussian per class, and the buffers in which they hold its statistics."""

from math import prod

import torch
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, embedding_bag, interpolate

from fedgen.generative.base import Shape
from fedgen.parameters import Tensors

OVERSHOOT, COLOUR = 3.0, 100.0
"""The weights of the losses for an excess over the range, and for a residual that changes colours."""


class StandardisePixels(nn.Module):
    """x -> (x - centre) / scale, with one centre and scale for all pixels, so that the data may have any units."""

    moments: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("moments", torch.tensor([0.5, 0.5]))

    def forward(self, x: Tensor) -> Tensor:
        return (x - self.moments[0]) / self.moments[1]


class GaussianGenerator(nn.Module):
    """(z[b, latent], y[b]) -> start + scale * residual(standardised start, y), with start = means[y] + z @ axes[y].

    Outputs are clamped, not squashed. The constants means[classes, d] and axes[classes, latent, d] describe smooth grey
    noise until `gaussian_buffers` replaces them. `anchor` weights the loss for the residual at about 8 x 8 pixels.
    `blur` is the strength with which the statistics are blurred before they become these constants.
    """

    means: Tensor
    axes: Tensor

    def __init__(
        self, latent: int, classes: int, shape: Shape, residual: nn.Module, anchor: float, blur: float
    ) -> None:
        super().__init__()
        self.shape, self.anchor, self.blur = shape, anchor, blur
        self.standardise = StandardisePixels()
        self.residual = residual
        coarse = torch.randn(latent, shape[0], 4, 4, generator=torch.Generator().manual_seed(0))
        axes = interpolate(coarse, shape[1:], mode="bilinear").flatten(1) * 0.3 / latent**0.5
        self.register_buffer("means", torch.full((classes, prod(shape)), 0.5))
        self.register_buffer("axes", axes.repeat(classes, 1, 1))

    def start(self, z: Tensor, y: Tensor) -> Tensor:
        """Return the samples x[b, ...] of the Gaussians."""
        latent = z.shape[1]
        rows = y[:, None] * latent + torch.arange(latent, device=y.device)
        offsets = embedding_bag(rows, self.axes.flatten(0, 1), per_sample_weights=z, mode="sum")  # copies no axes
        return (self.means[y] + offsets).view(-1, *self.shape)

    def forward(self, z: Tensor, y: Tensor) -> Tensor:
        return self.refine(self.start(z, y), y)

    def refine(self, start: Tensor, y: Tensor) -> Tensor:
        """Add the residual to samples of the Gaussians."""
        x: Tensor = start + self.standardise.moments[1] * self.residual(self.standardise(start), y)
        return x

    def penalty(self, start: Tensor, x: Tensor, clamped: Tensor) -> Tensor:
        """Return the losses [b] of outputs x[b, ...] that leave the range, or change the start's layout or colours.

        The Gaussians have the coarse structure of the classes already. Without these losses, the residual trades it
        for realistic texture, and paints saturated patches.
        """
        scale = self.standardise.moments[1]
        coarse = avg_pool2d(x - start, -(-min(self.shape[1:]) // 8), ceil_mode=True) / scale
        terms = (x - clamped) / scale, coarse, coarse - coarse.mean(1, keepdim=True)
        excess, layout, colour = (term.square().flatten(1).mean(1) for term in terms)
        return OVERSHOOT * excess + self.anchor * layout + COLOUR * colour


def blur_of(module: nn.Module) -> float:
    """Return the strength with which a module's class statistics are blurred; 0 if it holds none."""
    return next((part.blur for part in module.modules() if isinstance(part, GaussianGenerator)), 0.0)


def gaussian_buffer_names(module: nn.Module) -> list[str]:
    """Return the names of a module's buffers that hold class statistics; none if it has no such part."""
    return [
        ".".join(filter(None, (path, name)))
        for path, part in module.named_modules()
        if isinstance(part, GaussianGenerator | StandardisePixels)
        for name, _ in part.named_buffers(recurse=False)
    ]


def gaussian_buffers(module: nn.Module, counts: Tensor, means: Tensor, axes: Tensor) -> Tensors:
    """Build the buffers from counts[C], means[C, d] and axes[C, latent, d], imputing empty classes; {} if all are."""
    known = counts > 0
    if not known.any():
        return {}
    means = torch.where(known[:, None], means, means[known].mean(0))
    axes = torch.where(known[:, None, None], axes, axes[counts.argmax()])
    variance = means.var(correction=0) + axes.square().sum(1).mean()
    moments = torch.stack([means.mean(), 2 * variance.sqrt().clamp_min(1e-6)])
    values = {"means": means, "axes": axes, "moments": moments}
    return {name: values[name.rpartition(".")[2]].clone() for name in gaussian_buffer_names(module)}
