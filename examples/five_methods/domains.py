"""The images before and after the domain shift, at one size: handwritten digits, or two folders of the user."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

import torch
from torch import Tensor
from torch.nn import functional

from fedgen import SettingError, registry
from fedgen.data.dataset import Dataset, Source
from fedgen.data.own_images import OwnImages

TEST_IMAGES = 2007  # as many as USPS has
LARGEST = 32, 32  # the networks of the stages are small


@dataclass(frozen=True, kw_only=True)
class Domain(Source):
    """The built-in digits, upright or slanted, or `images` training images of MNIST or USPS at 16 x 16 pixels."""

    domain: Literal["upright", "slanted", "mnist", "usps"] = "upright"
    images: int = 4800

    def load(self, folder: Path) -> Dataset:
        is_built_in = self.domain in ("upright", "slanted")
        whole: Dataset = registry.build("dataset", "digits" if is_built_in else self.domain, {}).load(folder)
        train, test = shuffled(whole.y)[: self.images], shuffled(whole.test_y)[:TEST_IMAGES]
        if is_built_in:  # the two domains share no training image
            train = train[1000:] if self.domain == "slanted" else train[:1000]
        x, test_x = self.transform(whole.x[train]), self.transform(whole.test_x[test])
        return replace(whole, x=x, y=whole.y[train], test_x=test_x, test_y=whole.test_y[test])

    def transform(self, x: Tensor) -> Tensor:
        if self.domain == "slanted":
            shear = torch.tensor([[1, 0.4, 0], [0, 1, 0]]).expand(len(x), 2, 3)
            return functional.grid_sample(x, functional.affine_grid(shear, list(x.shape), False), align_corners=False)
        return functional.interpolate(x, 16, mode="bilinear", antialias=True) if self.domain == "mnist" else x


def shuffled(samples: Tensor) -> Tensor:
    """Return the samples' indices in a fixed random order; the published data sets are sorted by class."""
    return torch.randperm(len(samples), generator=torch.Generator().manual_seed(0))


@dataclass(frozen=True, kw_only=True)
class InColour(OwnImages):
    """Grey images with three equal channels, for a model whose other domain has colours."""

    def load(self, folder: Path) -> Dataset:
        grey = super().load(folder)
        x, test_x = (each[:].repeat(1, 3, 1, 1) for each in (grey.x, grey.test_x))
        return replace(grey, x=x, test_x=test_x, intake=replace(grey.intake, shape=tuple(x.shape[1:])))


def own_domains(*folders: Path) -> tuple[dict[str, Any], ...]:
    """Return the changes to `data.dataset` with which class folders have a common size and common channels."""
    for folder in folders:
        if not folder.is_dir():
            raise SettingError(f"{folder} is no folder; expected one that holds a folder of images for each class")
    paths = [str(folder.resolve()) for folder in folders]
    size = OwnImages(path=paths[0]).size_within(Path(), LARGEST)
    channels = [OwnImages(path=path, size=size).load(Path()).input_shape[0] for path in paths]
    names = ["images" if count == max(channels) else "domains:InColour" for count in channels]
    return tuple(
        {"data.dataset.name": name, "data.dataset.path": path, "data.dataset.size": list(size)}
        for name, path in zip(names, paths, strict=True)
    )
