"""A GAN for images whose generator starts from one Gaussian per class and learns only a residual."""

from dataclasses import dataclass
from itertools import pairwise
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor, nn
from torch.nn import functional

from fedgen.basics.scaling import CHANNELS
from fedgen.errors import SettingError
from fedgen.generative.base import GanNetworks, Shape
from fedgen.generative.gan import BodyDiscriminator
from fedgen.generative.gaussian import GaussianGenerator, StandardisePixels
from fedgen.generative.networks.mlp import SLOPE
from fedgen.registry import register

LARGEST_SIDE = 64

MOST_VALUES = 1 << 28
"""The limit on classes * latent * pixels, the size of the principal axes: 1 GiB."""


@register("gan_networks", "gaussian_residual")
@dataclass(frozen=True, kw_only=True)
class GaussianResidual(GanNetworks):
    """One Gaussian per class, sharpened by a small U-Net; for grey and colour images up to 64 x 64.

    x = start + U-Net(start, y), start = mean_y + sum_m z_m sqrt(lambda_ym) axis_ym, m = 1 .. latent

    The means and principal axes are pooled from the clients before round 0, and blurred against membership inference.
    The U-Net's last layer starts at zero, so training begins at the Gaussian.
    """

    channels: Annotated[
        int, Field(ge=1, description="channels of both networks at half the resolution; they double as it halves")
    ] = 32
    deep: Annotated[bool, Field(description="give the U-Net one more level, for long runs")] = False
    anchor: Annotated[
        float, Field(ge=0, description="weight of the loss that keeps the Gaussian's coarse layout; less for long runs")
    ] = 10.0
    blur: Annotated[
        float,
        Field(
            ge=0,
            le=1000,
            description="strength of the noise that hides training images in the class statistics, which is not "
            "differential privacy; 0: exact statistics",
        ),
    ] = 1.0

    def generator(self, latent: int, classes: int, shape: Shape) -> nn.Module:
        residual = ResidualNetwork(classes, shape, self._channels(shape)[: None if self.deep else -1])
        if classes * latent * torch.Size(shape).numel() > MOST_VALUES:
            raise SettingError(
                f"model.networks 'gaussian_residual': {latent} principal axes for each of {classes} classes take more "
                "than 1 GiB; lower model.latent, or the size of the images"
            )
        return GaussianGenerator(latent, classes, shape, residual, self.anchor, self.blur)

    def discriminator(self, shape: Shape) -> nn.Module:
        channels = self._channels(shape)
        layers: list[nn.Module] = [StandardisePixels(), WhitenedConv2d(shape[0], channels[0]), nn.LeakyReLU(SLOPE)]
        for inner, outer in pairwise(channels):
            layers += [nn.AvgPool2d(2, ceil_mode=True), _conv(inner, outer), nn.LeakyReLU(SLOPE)]
        height, width = (-(-side // 2 ** len(channels)) for side in shape[1:])
        features = channels[-1] * height * width
        return BodyDiscriminator(features, nn.Sequential(*layers, nn.Flatten()), nn.Linear(features, 1))

    @staticmethod
    def supports(shape: Shape) -> bool:
        return len(shape) == 3 and shape[0] in CHANNELS and max(shape[1:]) <= LARGEST_SIDE

    def _channels(self, shape: Shape) -> list[int]:
        """Return the channels at 1/2, 1/4 and 1/8 of the resolution, and at 1/16 for images above 32 x 32."""
        if not self.supports(shape):
            raise SettingError(
                f"model.networks 'gaussian_residual' needs grey or colour images up to {LARGEST_SIDE} x {LARGEST_SIDE}"
                f', and a sample has shape {list(shape)}; resize the images with data.dataset.size, or use "mlp"'
            )
        return [self.channels * factor for factor in (1, 2, 4, 4)[: 3 if max(shape[1:]) <= 32 else 4]]


def _conv(inner: int, outer: int) -> nn.Conv2d:
    layer = nn.Conv2d(inner, outer, 3, padding=1)
    nn.init.kaiming_normal_(layer.weight, SLOPE)
    return layer


class WhitenedConv2d(nn.Conv2d):
    """A 4 x 4 convolution with stride 2 of whitened patches; odd sides are rounded up.

    Neighbouring pixels and colours are so correlated that a plain first layer sees little but brightness, and learns
    edges slowly. The whitening assumes a correlation of 0.9 between them, and so depends on no data.
    """

    whitening: Tensor

    def __init__(self, inner: int, outer: int) -> None:
        super().__init__(inner, outer, 4, 2)
        nn.init.kaiming_normal_(self.weight, SLOPE)
        places = torch.cartesian_prod(*[torch.arange(4, dtype=torch.float64)] * 2)
        covariance = torch.kron(0.9 + 0.1 * torch.eye(inner, dtype=torch.float64), 0.9 ** torch.cdist(places, places))
        values, vectors = torch.linalg.eigh(covariance)
        gains = (values + 0.05).rsqrt()
        gains *= 2 / (gains.square() * values).mean().sqrt()
        self.register_buffer("whitening", (vectors * gains @ vectors.mT).float(), persistent=False)

    def forward(self, input: Tensor) -> Tensor:
        height, width = input.shape[-2:]
        padded = functional.pad(input, (1, 1 + width % 2, 1, 1 + height % 2), mode="replicate")
        channels_last = padded.movedim(1, -1).contiguous().movedim(-1, 1)  # which CPUs convolve faster
        kernel = (self.weight.flatten(1) @ self.whitening).view(self.weight.shape)
        return functional.conv2d(channels_last, kernel, self.bias, 2)


class ResizeConv2d(nn.ConvTranspose2d):
    """Nearest-neighbour upsampling by 2 and a 3 x 3 convolution, computed as one transposed convolution.

    Unlike a free 4 x 4 kernel, it maps a flat input to a flat output, and so draws no checkerboard. It starts at zero.
    """

    def __init__(self, inner: int, outer: int) -> None:
        super().__init__(inner, outer, 3)
        for tensor in self.parameters():
            nn.init.zeros_(tensor)

    def forward(self, input: Tensor, output_size: list[int] | None = None) -> Tensor:
        kernel = 2 * functional.avg_pool2d(self.weight, 2, stride=1, padding=1)
        return functional.conv_transpose2d(input, kernel, self.bias, 2, 1)


class ResidualNetwork(nn.Module):
    """(x[b, channels, height, width], y[b]) -> the same shape: a U-Net whose features the label scales and shifts."""

    def __init__(self, classes: int, shape: Shape, channels: list[int]) -> None:
        super().__init__()
        self.first = WhitenedConv2d(shape[0], channels[0])
        self.down = nn.ModuleList(_conv(inner, outer) for inner, outer in pairwise(channels))
        self.up = nn.ModuleList(_conv(outer, inner) for inner, outer in pairwise(channels))
        self.last = ResizeConv2d(channels[0], shape[0])
        height, width = (-(-side // 2 ** len(channels)) for side in shape[1:])
        self.scales = nn.Parameter(torch.zeros(classes, sum(channels)))
        self.shifts = nn.Parameter(torch.zeros(classes, height, width, channels[-1]))
        self.channels = channels

    def forward(self, x: Tensor, y: Tensor) -> Tensor:
        scales = (1 + self.scales[y])[..., None, None].split(self.channels, 1)
        features, skips = self.first(x), []
        for down, scale in zip(self.down, scales, strict=False):
            features = functional.leaky_relu(features, SLOPE)
            skips.append(features * scale)
            features = down(functional.avg_pool2d(features, 2, ceil_mode=True))
        features = features * scales[-1] + self.shifts[y].movedim(-1, 1)
        for up, skip in zip(reversed(self.up), reversed(skips), strict=True):
            features = skip + functional.interpolate(up(functional.leaky_relu(features, SLOPE)), skip.shape[-2:])
        residual: Tensor = self.last(functional.leaky_relu(features, SLOPE))
        return residual[..., : x.shape[-2], : x.shape[-1]]
