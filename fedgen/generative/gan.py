"""A generator and a discriminator as one module with alternating updates, and their layers."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np
import torch
from torch import Tensor, cat, nn
from torch.nn.functional import conv2d, linear, normalize

from fedgen.basics.scaling import Scaling
from fedgen.errors import SettingError
from fedgen.exhibits import Pixels
from fedgen.generative.base import Augmentation, HasFeatures, HasGradientPenalty, Judged, Objective, Shape, one_hot
from fedgen.generative.gaussian import GaussianGenerator
from fedgen.machine.random_generator import evaluating

Output = Literal["unit", "symmetric", "linear"]

RANGES: Mapping[Output, tuple[float, float]] = {"unit": (0.0, 1.0), "symmetric": (-1.0, 1.0)}
"""Output function -> least and greatest value of the samples that it can make."""

SAMPLING = "sampling"
"""In place of a turn, it asks a `Gan` for samples."""


@dataclass(frozen=True)
class SampleForm:
    """A generator's output stage: sigmoid ("unit"), tanh ("symmetric") or none. `variations` apply in sampling only."""

    latent: int
    shape: Shape
    output: Output
    variations: tuple[Augmentation, ...] = ()

    def generate(self, generator: nn.Module, z: Tensor, y: Tensor) -> Tensor:
        """Generate x[b, ...] from normal z[b, latent] and labels y[b]."""
        return self.to_range(generator, generator(z, y))

    def to_range(self, generator: nn.Module, x: Tensor) -> Tensor:
        """Apply the output function to a generator's outputs x[b, ...]."""
        if self.output == "linear":
            return x
        if isinstance(generator, GaussianGenerator):
            return x.clamp(*RANGES[self.output])
        return x.sigmoid() if self.output == "unit" else x.tanh()

    def apply_variations(self, x: Tensor, random: torch.Generator) -> Tensor:
        """Apply the variations to x[b, ...] on the host."""
        for variation in self.variations:
            x = variation.apply(x, torch.rand(len(x), variation.width(self.shape), generator=random))
        return x


@dataclass(frozen=True)
class Design:
    """The settings of a GAN. With `separate`, as BatchNorm needs, real and generated samples get their own batches."""

    objective: Objective
    augmentations: tuple[Augmentation, ...]
    classes: int
    form: SampleForm
    diversity: float = 0.0
    separate: bool = False


class Gan(nn.Module):
    """A generator, a discriminator, and the objective's head on the discriminator's features.

    `turns` maps each turn to the prefixes of its parameters. A sample draws `normals` and `uniforms` random numbers per
    turn. `mixes_samples` means that its loss depends on the rest of the batch.
    """

    turns: ClassVar[Mapping[str, tuple[str, ...]]] = {
        "discriminator": ("discriminator.", "head."),
        "generator": ("generator.",),
    }

    mixes_samples = False

    def __init__(self, generator: nn.Module, discriminator: nn.Module, design: Design) -> None:
        super().__init__()
        if not isinstance(discriminator, HasFeatures):
            raise SettingError(
                "the discriminator of model.networks must have an attribute `features`, the number of features that it "
                "gives for a sample"
            )
        self.design = design
        self.widths = tuple(each.width(design.form.shape) for each in design.augmentations)
        latent = design.form.latent
        self.normals = 2 * latent if design.diversity else latent
        self.uniforms = 2 * sum(self.widths) + self.penalises_gradient
        self.generator = generator
        self.discriminator = discriminator
        self.head = design.objective.head(discriminator.features, design.classes)

    @property
    def conditional(self) -> bool:
        """Whether training teaches the generator to follow the labels: by the objective, or by both networks."""
        return self.design.objective.conditional or (_takes_labels(self.generator, True) and self.judges_labels)

    @property
    def penalises_gradient(self) -> bool:
        """Whether the discriminator's loss contains a gradient."""
        return isinstance(self.design.objective, HasGradientPenalty)

    @property
    def judges_labels(self) -> bool:
        """Whether the discriminator gets the labels as its second input."""
        return _takes_labels(self.discriminator, False)

    def check_samples(self, x: Tensor) -> None:
        """Raise SettingError if the generator's range of values does not cover the training samples."""
        check_range(self.design.form.output, x)

    def forward(self, x: Tensor, y: Tensor, drawn: Tensor, turn: str) -> Tensor:
        """Return the losses [b] of a turn for real x[b, ...] and y[b]; the generator's turn uses only the labels.

        drawn[b, normals + uniforms] holds one latent vector (two with `diversity`), then the uniform numbers for the
        real and for the generated sample, and one for a gradient penalty.

        With `SAMPLING`, return the generator's samples [b, ...] in evaluation mode, for the latent vectors `drawn`.
        """
        if turn == SAMPLING:
            with evaluating(self.generator):
                return self.generate(drawn, y)

        normals, of_real, of_fake = self._split_draws(drawn)
        latent = self.design.form.latent
        z, other_z = normals[:, :latent], normals[:, latent:]
        if turn == "generator":
            return self._generator_losses(z, other_z, y, of_fake)

        assert turn == "discriminator", turn
        fake = self.generate(z, y).detach()
        real_batch = self.augment(x, of_real)
        fake_batch = self.augment(fake, of_fake)
        return self._discriminator_losses(real_batch, fake_batch, y, mixing=drawn[:, -1])

    def _generator_losses(self, z: Tensor, other_z: Tensor, y: Tensor, of_fake: Tensor) -> Tensor:
        """Return the generator's losses [b]. The latent vectors `other_z` serve only the mode-seeking loss."""
        penalty: Tensor | float = 0.0
        if isinstance(self.generator, GaussianGenerator):  # its penalty needs the samples before and after refinement
            start = self.generator.start(z, y)
            refined = self.generator.refine(start, y)
            fake = self.design.form.to_range(self.generator, refined)
            penalty = self.generator.penalty(start, refined, fake.detach())
        else:
            fake = self.generate(z, y)

        judged = self.judge(self.augment(fake, of_fake), y)
        losses = self.design.objective.generator_losses(self.head, judged, y) + penalty
        if not self.design.diversity:
            return losses
        return losses + self.design.diversity * closeness(z - other_z, fake - self.generate(other_z, y))

    def _discriminator_losses(self, real_batch: Tensor, fake_batch: Tensor, y: Tensor, mixing: Tensor) -> Tensor:
        """Return the discriminator's losses [b]. A gradient penalty interpolates the two batches by mixing[b]."""
        objective = self.design.objective
        if self.design.separate:
            real = self.judge(real_batch, y)
            fake = self.judge(fake_batch, y)
        else:  # one pass serves both batches
            both = self.judge(torch.cat([real_batch, fake_batch]))
            halves = (output.chunk(2) for output in both)
            real, fake = (Judged(*outputs) for outputs in zip(*halves, strict=True))

        losses = objective.discriminator_losses(self.head, real, fake, y)
        if not isinstance(objective, HasGradientPenalty):
            return losses
        return losses + objective.gradient_penalty(
            lambda mixed: self.judge(mixed, y).realness, real_batch, fake_batch, mixing
        )

    def _split_draws(self, drawn: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Split `drawn` into normal numbers, and uniform ones for the real and for the generated samples."""
        width = sum(self.widths)
        normal, of_real, of_fake, _ = drawn.split([self.normals, width, width, self.uniforms - 2 * width], 1)
        return normal, of_real, of_fake

    def generate(self, z: Tensor, y: Tensor) -> Tensor:
        return self.design.form.generate(self.generator, z.clone(), y)  # a generator may change z in place

    def judge(self, x: Tensor, y: Tensor | None = None) -> Judged:
        return Judged(*(self.discriminator(x, y) if self.judges_labels else self.discriminator(x)))

    def likeness(self, x: Tensor, y: Tensor) -> Tensor:
        return self.design.objective.likeness(self.head, self.judge(x, y), y)

    def augment(self, x: Tensor, u: Tensor) -> Tensor:
        """Apply the augmentations in order, with the uniform numbers u[b, sum of widths]."""
        for augmentation, own in zip(self.design.augmentations, u.split(self.widths, 1), strict=True):
            x = augmentation.apply(x, own)
        return x


def _takes_labels(network: nn.Module, default: bool) -> bool:
    """Return what the adapters of ordinary modules declare (fedgen/generative/custom_networks.py)."""
    return bool(vars(network).get("takes_labels", default))


def closeness(dz: Tensor, dx: Tensor) -> Tensor:
    """Return the mode-seeking loss mean |dz| / mean |dx|, [b] (Q. Mao et al., Mode seeking GANs, 2019, equation 3)."""
    far: Tensor = dz.abs().mean(1) / (dx.flatten(1).abs().mean(1) + 1e-5)
    return far


def check_range(output: Output, x: Tensor) -> None:
    if output not in RANGES:
        return
    low, high = RANGES[output]
    least = x.min().item()
    greatest = x.max().item()
    if least < low or greatest > high:
        raise SettingError(
            f"model.output = {output!r} gives samples in {low:g} .. {high:g}, and those of the data lie in "
            f'{least:g} .. {greatest:g}; set model.output = "linear", or scale the data'
        )


class BodyGenerator(nn.Module):
    """(z[b, latent], y[b]) -> x[b, ...] = body(z, one-hot y): the label enters as `classes` further inputs."""

    def __init__(self, classes: int, body: nn.Sequential) -> None:
        super().__init__()
        self.classes = classes
        self.body = body

    def forward(self, z: Tensor, y: Tensor) -> Tensor:
        x: Tensor = self.body(cat([z, one_hot(y, self.classes, z)], 1))
        return x


class BodyDiscriminator(nn.Module):
    """x[b, ...] -> (realness[b], features[b, f]): features = body(x), realness = realness(features)."""

    def __init__(self, features: int, body: nn.Sequential, realness: nn.Module) -> None:
        super().__init__()
        self.features = features
        self.body = body
        self.realness = realness

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:
        features: Tensor = self.body(x)
        return self.realness(features)[:, 0], features


def is_image(shape: Shape) -> bool:
    """Whether samples are [channels, height, width], in grey or in colour."""
    return len(shape) == 3 and shape[0] in (1, 3)


def range_of(output: Output, x: Tensor, scaling: Scaling | None = None) -> tuple[float, float]:
    """Return (black, white) in the data's units: the generator's range, or that of x if it is unbounded or scaled."""
    if scaling is None and output in RANGES:
        return RANGES[output]
    own = x if scaling is None else scaling.restored(x)
    return float(own.min()), float(own.max())


def pixels_of(x: Tensor, low: float, high: float) -> Pixels:
    """Convert x[n, channels, h, w] from low .. high to uint8[n, h, w], or [n, h, w, 3] in colour."""
    scaled = ((x.float() - low) / max(high - low, 1e-12)).clamp(0, 1).movedim(1, -1)
    pixels: Pixels = (255 * scaled).round().cpu().numpy().astype(np.uint8)
    return pixels[..., 0] if pixels.shape[-1] == 1 else pixels


ITERATIONS = 3


def start_of(columns: int) -> Tensor:
    """Return a fixed quasi-random unit vector, the start of the power iteration."""
    golden = (5**0.5 - 1) / 2
    return normalize((torch.arange(1, columns + 1, dtype=torch.float64) * golden % 1 - 0.5), dim=0).float()


def spectral_norm(weight: Tensor, start: Tensor, iterations: int = ITERATIONS) -> Tensor:
    """Estimate the largest singular value of weight[out, ...] from below, differentiably, by power iteration.

    v <- normalised(W^T W v), `iterations` times;  u = normalised(W v);  norm = u^T W v, with u and v detached.
    Unlike torch's, it keeps no u and v between steps, which averaged or stacked weights would have to carry along.
    Source: T. Miyato et al., Spectral normalization for generative adversarial networks, 2018, algorithm 1.
    """
    matrix = weight.flatten(1)
    fixed = matrix.detach()
    right = start
    left = normalize(fixed @ right, dim=0)
    for _ in range(iterations):
        right = normalize(fixed.mT @ left, dim=0)
        left = normalize(fixed @ right, dim=0)
    norm: Tensor = left @ (matrix @ right)
    return norm


def normalise_weight(weight: Tensor, start: Tensor) -> Tensor:
    of_norm_one: Tensor = weight / spectral_norm(weight, start).clamp_min(1e-12)
    return of_norm_one


class SpectralLinear(nn.Linear):
    """A linear layer whose weight is divided by its spectral norm."""

    start: Tensor

    def __init__(self, inner: int, outer: int) -> None:
        super().__init__(inner, outer)
        self.register_buffer("start", start_of(inner), persistent=False)

    def forward(self, input: Tensor) -> Tensor:
        return linear(input, normalise_weight(self.weight, self.start), self.bias)


class SpectralConv2d(nn.Conv2d):
    """A convolution whose kernel, as a matrix [out, in * height * width], is divided by its spectral norm."""

    start: Tensor

    def __init__(self, inner: int, outer: int, size: int, stride: int, padding: int) -> None:
        super().__init__(inner, outer, size, stride, padding)
        self.steps, self.border = stride, padding
        self.register_buffer("start", start_of(inner * size * size), persistent=False)

    def forward(self, input: Tensor) -> Tensor:
        return conv2d(input, normalise_weight(self.weight, self.start), self.bias, self.steps, self.border)


def linear_layer(spectral: bool, inner: int, outer: int) -> nn.Linear:
    return SpectralLinear(inner, outer) if spectral else nn.Linear(inner, outer)


def conv_layer(spectral: bool, inner: int, outer: int, size: int, stride: int, padding: int) -> nn.Conv2d:
    made = SpectralConv2d if spectral else nn.Conv2d
    return made(inner, outer, size, stride, padding)
