"""The CPU time that the run of a GAN spends on evaluating large images.

python -m benchmarks.judging [--tiny]

Two clients train tiny networks for one step on 150 images of three classes, so nearly all of the time is evaluation,
the search for copies, and the report.
"""

import sys
import tempfile
from time import process_time

import torch
from torch import nn
from torch.utils.data import TensorDataset

from benchmarks.helpers.harness import header, table
from fedgen import Experiment, run

IMAGES = 150


def measure(side: int, encoder: nn.Module | None) -> float:
    """Return the CPU seconds of a whole run."""
    x = nn.functional.interpolate(torch.rand(IMAGES * 4 // 3, 3, 8, 8), side, mode="bilinear")
    train, test = map(TensorDataset, x.split(IMAGES), (torch.arange(len(x)) % 3).split(IMAGES), strict=True)
    generator = nn.Sequential(nn.ConvTranspose2d(8, 3, 8), nn.Upsample(side), nn.Sigmoid())
    discriminator = nn.Sequential(nn.AdaptiveAvgPool2d(8), nn.Conv2d(3, 1, 8))
    experiment = Experiment(
        data={"train": train, "test": test, "clients": 2, "partition": "iid"},
        model={"name": "gan", "generator": generator, "discriminator": discriminator, "latent": [8, 1, 1]},
        training={"method": {"name": "fedsyn", "encoder": encoder}, "steps": 1},
        federation={"rounds": 1, "cohort": 1.0},
        runtime={"backend": "serial"},
    )
    with tempfile.TemporaryDirectory() as folder:
        start = process_time()
        run(experiment, folder)
        return process_time() - start


def main(side: int) -> None:
    torch.manual_seed(0)
    encoder = nn.Sequential(nn.Conv2d(3, 16, 5, 2), nn.ReLU(), nn.AdaptiveAvgPool2d(2), nn.Flatten())
    features = {"default classifier": None, "custom encoder": encoder}
    rows = [(name, side, f"{measure(side, each):.0f}") for name, each in features.items()]
    print(header("python -m benchmarks.judging", ("torch", "numpy")))
    print()
    print(table(("features", "pixels a side", "CPU seconds"), rows))


if __name__ == "__main__":
    main(8 if "--tiny" in sys.argv else 128)
