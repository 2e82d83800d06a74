"""Draws docs/images/fedsyn-usps.png from a run of examples/fedsyn-usps.toml: python -m benchmarks.fedsyn.picture RUN

From left to right, it has ten samples of each class from the generator, from the Gaussian baseline, and from the real
training images. None is selected by its looks.
"""

import sys

import torch
from PIL import Image
from torch import Tensor

import fedgen
from benchmarks.helpers.harness import ROOT
from fedgen.files.folders import data_folder
from fedgen.generative.gan import pixels_of
from fedgen.judging.baselines import sample_gaussians
from fedgen.registry import build

CLASSES, COLUMNS, SIDE, GAP = 10, 10, 16, 8


def grid_of(x: Tensor, y: Tensor) -> Image.Image:
    """Arrange the first samples of each class in a row."""
    rows = [torch.cat([*x[y == label][:COLUMNS]], -1) for label in range(CLASSES)]
    return Image.fromarray(pixels_of(torch.cat(rows, -2)[None], 0, 1)[0])


def main(run: str) -> None:
    usps = build("dataset", "usps", {}).load(data_folder(None))
    generated = map(torch.as_tensor, fedgen.sample(run, CLASSES * COLUMNS, labels="balanced"))
    gaussian = sample_gaussians(usps.x, usps.y, 1000, seed=0)
    order = torch.randperm(len(usps.y), generator=torch.Generator().manual_seed(0))  # the reader sorts the images
    grids = grid_of(*generated), grid_of(*gaussian), grid_of(usps.x[order], usps.y[order])
    width = COLUMNS * SIDE + GAP
    picture = Image.new("L", (len(grids) * width - GAP, CLASSES * SIDE), "white")
    for place, grid in enumerate(grids):
        picture.paste(grid, (place * width, 0))
    enlarged = picture.resize((2 * picture.width, 2 * picture.height), Image.Resampling.NEAREST)
    enlarged.save(ROOT / "docs/images/fedsyn-usps.png", optimize=True)


if __name__ == "__main__":
    main(sys.argv[1])
