"""Reads images of any format as they are displayed, upright and in their colours, for training and prediction."""

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.reading_rules import ReadingRules
from fedgen.basics.scaling import CHANNELS
from fedgen.contracts.intake import InputReader, RawSamples
from fedgen.custom.bugs import raise_if_bug
from fedgen.data.archive import as_real_arrays
from fedgen.data.intake import (
    ARRAYS,
    TABLES,
    TOGETHER,
    Labels,
    as_array,
    blocks_in,
    incomplete_samples,
    require_input,
    row_numbers,
)
from fedgen.errors import SettingError
from fedgen.files.shared.outages import raise_if_outage, unavailable, with_retries
from fedgen.lazy_samples import samples_of
from fedgen.parameters import Array

if TYPE_CHECKING:
    from PIL.Image import Image


BACKGROUND = "white"
"""The colour behind transparent pixels."""

DEEP = "I;16"
"""The prefix of Pillow's 16-bit greyscale modes."""

GREY = ("1", "L", "LA", "La")


def as_displayed(image: Image) -> Image:
    """Convert an image to mode "L" or "RGB", or 16-bit greyscale to "F" in 0 .. 255, as a viewer displays it.

    This applies the EXIF orientation, converts palettes, CMYK and colour profiles to sRGB, and puts transparent pixels
    on white. Raises ValueError for integer or float pixels of unknown range.
    """
    import PIL.Image
    from PIL import ImageOps

    deep = image.mode.startswith(DEEP) or (image.mode == "I" and image.format == "PNG")
    image = ImageOps.exif_transpose(image)
    if deep:
        return PIL.Image.fromarray(np.asarray(image).astype(np.float32) / 257)
    if image.mode in ("I", "F"):
        raise ValueError(f"{image.mode} pixels have no known white; save eight or sixteen bits")
    grey = image.mode in GREY
    if image.has_transparency_data:
        above = image.convert("RGBA")
        image = PIL.Image.alpha_composite(PIL.Image.new("RGBA", image.size, BACKGROUND), above)
    elif profile := image.info.get("icc_profile"):
        image = _in_srgb(image, profile)
    return image.convert("L" if grey else "RGB")


def as_stored(images: Sequence[Image]) -> list[Image]:
    """Convert 8-bit images to a common mode, ignoring orientation and transparency, as reading 1 did."""
    if deep := [image.mode for image in images if image.mode.startswith(("I", "F"))]:
        raise ValueError(f"{deep[0]} pixels have more than eight bits; leave data.dataset.reading out")
    mode = "L" if all(image.mode in ("1", "L", "LA") for image in images) else "RGB"
    return [image.convert(mode) for image in images]


def _in_srgb(image: Image, profile: bytes) -> Image:
    """Convert an image to sRGB. A damaged profile is ignored."""
    from PIL import ImageCms

    try:
        source = ImageCms.ImageCmsProfile(BytesIO(profile))
        if "sRGB" in ImageCms.getProfileDescription(source):
            return image
        mode = image if image.mode in ("L", "RGB", "CMYK") else image.convert("RGB")
        converted = ImageCms.profileToProfile(mode, source, ImageCms.createProfile("sRGB"), outputMode="RGB")
    except (ImageCms.PyCMSError, OSError):  # fmt: skip  # exports run this on Pythons that need the parentheses
        return image
    return image if converted is None else converted


def pixels_of(image: Image) -> Array:
    """Return uint8[h, w] or [h, w, 3] for a result of `as_displayed`, or float32 in 0 .. 1 for a 16-bit image."""
    array = np.asarray(image)
    return (array / np.float32(255)).clip(0, 1) if array.dtype == np.float32 else array


def unify_images(images: Sequence[Array]) -> list[Array]:
    """Give images common channels and a common dtype: grey becomes RGB, and bytes become 0 .. 1, where needed."""
    coloured = any(sample.ndim == 3 for sample in images)
    deep = any(sample.dtype == np.float32 for sample in images)
    in_colour = [np.stack([each] * 3, axis=2) if coloured and each.ndim == 2 else each for each in images]
    return [each / np.float32(255) if deep and each.dtype == np.uint8 else each for each in in_colour]


LITTER = {"thumbs.db", "desktop.ini"}


def channels_first(images: Array, where: str) -> Array:
    """View images [s, h, w], or with channels first or last, as [s, channels, h, w]. Raises SettingError for others."""
    if images.ndim == 4 and images.shape[1] not in CHANNELS and images.shape[3] in CHANNELS:
        images = images.transpose(0, 3, 1, 2)
    if images.ndim not in (3, 4) or (images.ndim == 4 and images.shape[1] not in CHANNELS) or 0 in images.shape:
        raise SettingError(f"{where}: images are {list(images.shape)}; expected [s, h, w], or with 1, 3 or 4 channels")
    return images if images.ndim == 4 else images[:, None]


def stored_images(images: Array, where: str) -> Tensor:
    """Convert images like `pixels`, but keep large uint8 sets as bytes until they are indexed."""
    if images.dtype != np.uint8:
        return pixels(images, where)
    return samples_of(torch.from_numpy(np.require(channels_first(images, where), requirements=["C", "W"])))


def pixels(images: Array, where: str) -> Tensor:
    """Convert images [s, h, w], or with channels first or last, to float32[s, c, h, w]. Integers are divided by 255.

    >>> pixels(np.full((5, 8, 9, 3), 255, np.uint8), "").shape
    torch.Size([5, 3, 8, 9])
    """
    images = channels_first(images, where)
    if np.issubdtype(images.dtype, np.integer):
        if images.min() < 0 or images.max() > 255:
            raise SettingError(
                f"{where}: integer pixel values range from {images.min()} to {images.max()}; expected 0 to 255; save "
                "others as float32, scaled to 0 .. 1"
            )
        images = images.astype(np.float32) / np.float32(255)
    return torch.from_numpy(np.ascontiguousarray(as_real_arrays(images, where=where)[0], np.float32))


def visible(path: Path) -> list[Path]:
    """List a folder in alphabetical order, without hidden and system files."""
    return [path / name for name in visible_names(path)]


def visible_names(path: Path, only_folders: bool = False) -> list[str]:
    """Return the names of `visible`. For many files they are much faster to make than paths."""

    def list_names() -> list[str]:
        with os.scandir(path) as entries:
            return sorted(each.name for each in entries if not only_folders or each.is_dir())

    return [name for name in with_retries(list_names) if not name.startswith(".") and name.lower() not in LITTER]


def size_of(file: Path | str) -> tuple[int, int] | None:
    """Read height and width from a file's header, or return None if it is not an image."""
    import PIL.Image

    def read() -> tuple[int, int]:
        with PIL.Image.open(file) as image:
            return image.height, image.width

    try:
        return with_retries(read)
    except PermissionError as error:
        raise unavailable(file, error) from error
    except Exception as error:  # of many kinds; `open_image` says what is wrong
        raise_if_outage(file, error)
        raise_if_bug()
        return None


def open_image(file: Path | str, reading: int) -> Image:
    import PIL.Image

    def read() -> Image:
        with PIL.Image.open(file) as image:
            image.load()
            return as_seen(image, reading)

    try:
        return with_retries(read)
    except Exception as error:  # of many kinds, one for each format
        raise_if_outage(file, error)
        raise SettingError(
            f"{file} cannot be read as an image ({type(error).__name__}: {error}); repair or remove it"
        ) from error


def as_seen(image: Image, reading: int) -> Image:
    """Return a copy of an image as a viewer displays it, or as it is stored for reading 1."""
    return as_displayed(image) if ReadingRules(reading).reads_images_as_displayed else image.copy()


@dataclass(frozen=True)
class ImageInputReader(InputReader):
    """Reads new images of `shape` (channels, height, width). With `scales`, images of another size are resized."""

    name: ClassVar[str] = "pictures"
    what: ClassVar[str] = "images: a file, a folder of files, or an .npy or .npz file with x"

    shape: tuple[int, int, int]
    scales: bool = False
    reading: int = 2

    def read(self, path: Path, skip: bool, folder: Path) -> Iterator[RawSamples]:
        if require_input(path, self.what, TABLES).suffix.lower() in ARRAYS:
            first = 0
            for x, labels in blocks_in(path, self.shape[1:]):
                yield self._arrays(x, labels, str(path), skip, first)
                first += len(x)
            return
        files = [*_walk_files(path)] if path.is_dir() else [path]
        if not files:
            raise SettingError(f"{path} holds no images; put some into it")
        home = path if path.is_dir() else path.parent
        for first in range(0, len(files), TOGETHER):
            batch = files[first : first + TOGETHER]
            yield self._read_images(batch, [str(file.relative_to(home)) for file in batch], skip)

    def take(self, data: Any, skip: bool, folder: Path) -> RawSamples:
        from PIL.Image import Image

        if isinstance(data, Image):
            data = [data]
        if isinstance(data, Sequence) and data and all(isinstance(sample, Image | Path | str) for sample in data):
            names = [str(place if isinstance(sample, Image) else sample) for place, sample in enumerate(data, 1)]
            return self._read_images(data, names, skip)
        return self._arrays(as_array(data), {}, "data", skip)

    def _arrays(self, x: Array, labels: Labels, where: str, skip: bool, first: int = 0) -> RawSamples:
        """Convert one image or several, [s, h, w] or with channels first or last."""
        if x.shape in (self.shape, self.shape[1:], (*self.shape[1:], self.shape[0])):
            x = x[None]
        images = pixels(x, where).numpy()
        blank = incomplete_samples(images, where, skip, first)
        images = np.where(blank[:, None, None, None], np.float32(0), images) if blank.any() else images
        if images.size and (images.min() < 0 or images.max() > 1):
            raise SettingError(
                f"{where}: pixels run from {images.min():g} to {images.max():g}; fractions are 0 for black and 1 for "
                "white: divide them by the largest number that they may have"
            )
        if images.shape[1:] != self.shape:
            raise SettingError(f"{where}: images are {[*images.shape[1:]]}; the model takes {[*self.shape]}")
        return RawSamples(images, {"row": row_numbers(len(images), first), **labels}, blank)

    def _read_images(self, images: Sequence[Image | Path | str], names: Sequence[str], skip: bool) -> RawSamples:
        x = np.zeros((len(images), *self.shape), np.float32)
        blank = np.zeros(len(images), np.bool_)
        grey = 0
        for place, (sample, name) in enumerate(zip(images, names, strict=True)):
            try:
                if isinstance(sample, Path | str):
                    image = open_image(Path(sample), self.reading)
                else:
                    image = as_seen(sample, self.reading)
                x[place], coloured = self._pixels(image, name)
                grey += coloured
            except SettingError:
                if not skip:
                    raise
                blank[place] = True
        remarks = [f"{grey:,} colour images are converted to greyscale for the model"] if grey else []
        return RawSamples(x, {"file": names}, blank, tuple(remarks))

    def _pixels(self, image: Image, name: str) -> tuple[Array, bool]:
        """Return the pixels [channels, height, width], and whether colour was discarded."""
        try:
            x = model_input(image, name, self.shape, self.scales, self.reading)
        except ValueError as error:
            raise SettingError(str(error)) from None
        return x, self.shape[0] == 1 and image.mode not in (*GREY, "F")


def model_input(image: Image, name: str, shape: tuple[int, int, int], scales: bool, reading: int) -> Array:
    """Convert the result of `as_seen` to float32[shape]. Raises ValueError if its size or channels do not fit."""
    channels, height, width = shape
    if scales:
        image = image.resize((width, height))
    if image.size != (width, height):
        raise ValueError(
            f"{name} is {image.height} x {image.width} pixels, and the model takes {height} x {width}, as no size "
            "was set in training; scale it"
        )
    if not ReadingRules(reading).reads_images_as_displayed:
        image = as_stored([image])[0]
    array = pixels_of(image.convert("L") if image.mode == "RGB" and channels == 1 else image)
    array = array[None] if array.ndim == 2 else array.transpose(2, 0, 1)
    if len(array) not in (1, channels):
        raise ValueError(f"{name} has {len(array)} channels, and the model takes {channels}; save arrays instead")
    scaled = array if array.dtype == np.float32 else array.astype(np.float32) / np.float32(255)
    return np.broadcast_to(scaled, shape)


def _walk_files(folder: Path) -> Iterator[Path]:
    for path in visible(folder):
        if path.is_dir():
            yield from _walk_files(path)
        else:
            yield path
