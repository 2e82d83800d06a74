"""Data augmentation of training batches, and the random numbers that each sample of a batch gets."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.scaling import Scaling, channel_axis
from fedgen.contracts.dataset import Dataset
from fedgen.custom.origin import is_custom
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import SettingError
from fedgen.generative.augmentations.function import ImageFunction
from fedgen.generative.base import Augmentation
from fedgen.machine.device import HOST, to_without_waiting, without_autocast
from fedgen.parameters import Array
from fedgen.settings.choice import Choice, build_nested

SEED_WIDTH = 2
"""The count of uniform numbers that make one seed."""


def seeds_of(uniforms: Array) -> Array:
    """Convert uniforms[..., 2] to seeds int64[...]. Only zeros, which mark padding, give the seed 0."""
    high, low = np.moveaxis(np.ceil(uniforms * 2.0**23).astype(np.int64), -1, 0)
    seeds: Array = (high << 24) + low
    return seeds


@dataclass(frozen=True)
class Augmenter:
    """Applies `data.augment` in the data's own units, so that padding is black. Part i takes widths[i] uniforms."""

    parts: tuple[Augmentation | ImageFunction, ...] = ()
    widths: tuple[int, ...] = ()
    shape: tuple[int, ...] = ()
    scaling: Scaling | None = None

    @classmethod
    def of(cls, choices: Sequence[Choice], dataset: Dataset, device: torch.device) -> Augmenter:
        """Build the augmentations and try each on two samples. Raises SettingError if they do not fit the data."""
        if not choices:
            return cls()
        shape = dataset.input_shape
        if not dataset.has_images:
            raise SettingError(
                f"data.augment needs images [channels, height, width], and the samples of {dataset.name!r} are "
                f"{list(shape)} of {dataset.x.dtype}; leave it out"
            )
        x = dataset.x[:2].to(HOST, copy=True)
        images = _channels_first(x if dataset.scaling is None else dataset.scaling.restored(x))
        parts = tuple(build_nested("augmentation", choice) for choice in choices)
        widths = tuple(_probe_width(choice.name, part, images) for choice, part in zip(choices, parts, strict=True))
        return cls(parts, widths, shape, dataset.scaling and dataset.scaling.on(device))

    @property
    def width(self) -> int:
        """The count of uniform numbers per sample. The first two seed the reading of the sample."""
        return SEED_WIDTH + sum(self.widths)

    def draws(self, uniforms: Array, device: torch.device) -> SampleDraws:
        """Copy uniforms float32[..., width] to the device, once for all steps."""
        return SampleDraws(self, uniforms, to_without_waiting(torch.from_numpy(uniforms), device))

    def apply(self, x: Tensor, on_host: Array, on_device: Tensor) -> Tensor:
        """Augment x[..., *shape] with the uniform numbers [..., width], which are given on host and device."""
        if not self.parts:
            return x
        samples = x.reshape(-1, *self.shape)
        images = _channels_first(samples if self.scaling is None else self.scaling.restored(samples))
        batch_size = on_host.shape[-2]
        on_host, on_device = on_host.reshape(len(samples), -1), on_device.reshape(len(samples), -1)
        first = SEED_WIDTH
        for part, width in zip(self.parts, self.widths, strict=True):
            own = slice(first, first + width)
            if isinstance(part, ImageFunction):
                images = part.with_seeds(images, seeds_of(on_host[:, own]).tolist())
            elif is_custom(part):
                sizes = np.count_nonzero(on_host[:, 0].reshape(-1, batch_size), axis=1).tolist()
                images = _apply_by_client(part, images, on_device[:, own], sizes)
            else:
                images = part.apply(images, on_device[:, own])
            first += width
        samples = (images.movedim(1, 3) if channel_axis(self.shape) == 2 else images).reshape(samples.shape)
        return (samples if self.scaling is None else self.scaling.scaled(samples)).contiguous().view(x.shape)


@dataclass(frozen=True)
class SampleDraws:
    """The uniform numbers [..., width] of some samples, on the host and on the device. Padding has zeros."""

    augmenter: Augmenter
    on_host: Array
    on_device: Tensor

    def __getitem__(self, key: Any) -> SampleDraws:
        """Select samples with integers and slices, which copies nothing."""
        return SampleDraws(self.augmenter, self.on_host[key], self.on_device[key])

    @property
    def reading_seeds(self) -> Array:
        """int64[...]: the seeds for the random transforms of a torch Dataset."""
        return seeds_of(self.on_host[..., :SEED_WIDTH])

    def augmented(self, x: Tensor) -> Tensor:
        with without_autocast():
            return self.augmenter.apply(x, self.on_host, self.on_device)


def _apply_by_client(part: Augmentation, images: Tensor, uniforms: Tensor, sizes: Sequence[int]) -> Tensor:
    """Augment the first sizes[i] images of each client's batch by themselves, as the code may mix its samples."""
    images = images.clone()
    for batch, own, size in zip(images.chunk(len(sizes)), uniforms.chunk(len(sizes)), sizes, strict=True):
        if size:
            batch[:size] = part.apply(batch[:size].clone(), own[:size])
    return images


def _channels_first(x: Tensor) -> Tensor:
    """View images x[b, ...] as [b, channels, height, width]."""
    if x.dim() == 3:
        return x[:, None]
    return x.movedim(3, 1) if channel_axis(x.shape[1:]) == 2 else x


def _probe_width(name: str, part: Augmentation | ImageFunction, images: Tensor) -> int:
    try:
        if isinstance(part, ImageFunction):
            part.with_seeds(images, range(1, len(images) + 1))
            return SEED_WIDTH
        width = part.width(tuple(images.shape[1:]))
        if part.apply(images, torch.full((len(images), width), 0.25)).shape != images.shape:
            raise ValueError(f"it must keep the shape {list(images.shape)}")
    except Exception as error:
        raise SettingError(
            f"data.augment {name!r} fails on images {list(images.shape[1:])} ({format_exception(error)})"
        ) from error
    return width
