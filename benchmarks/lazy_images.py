"""The peak memory of a run on images that do not fit in memory.

python -m benchmarks.lazy_images [--tiny]

A torch Dataset makes 50,000 training and 5,000 test images of 224 x 224 on demand. Ten clients train a tiny network for
one epoch, with standardisation, crop and flip; a tenth of the training set is for validation.
"""

import resource
import sys
import tempfile
from pathlib import Path
from time import process_time

import numpy as np
from torch import Tensor, nn

from benchmarks.helpers.harness import header, table
from fedgen import Experiment, run
from fedgen.basics.arrays import Array

SIDE = 224


class Images:
    """Windows of one random texture, which are cheap to make. The images of class 1 are darker."""

    def __init__(self, train: bool = True, count: int = 50_000) -> None:
        self.count = count if train else count // 10
        self.texture = np.random.default_rng(int(train)).integers(0, 256, (3, 2 * SIDE, 2 * SIDE), np.uint8)

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, number: int) -> tuple[Array, int]:
        row, column = divmod(number % SIDE**2, SIDE)
        return self.texture[:, row : row + SIDE, column : column + SIDE] // (1 + number % 2), number % 2


class Net(nn.Module):
    """A linear layer on the mean colour."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(3, 2)

    def forward(self, x: Tensor) -> Tensor:
        outputs: Tensor = self.linear(x.mean((2, 3)))
        return outputs


def main(count: int) -> None:
    experiment = Experiment(
        data={
            "dataset": {"name": "benchmarks.lazy_images:Images", "count": count},
            "clients": 10,
            "partition": "iid",
            "standardise": True,
            "augment": ["crop", "flip"],
        },
        model={"name": "benchmarks.lazy_images:Net"},
        training={"epochs": 1, "batch_size": 32},
        federation={"rounds": 1, "cohort": 1.0},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    with tempfile.TemporaryDirectory() as folder:
        accuracy = run(experiment, Path(folder) / "run").metrics["accuracy"]
    peak_gb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e9
    row = f"{count:,}", f"{count * 3 * SIDE**2 / 1e9:.1f}", f"{peak_gb:.2f}", f"{process_time():.0f}", f"{accuracy:.2f}"
    print(header("python -m benchmarks.lazy_images", ("torch", "numpy")))
    print()
    print(table(("training images", "their bytes, GB", "peak memory, GB", "CPU seconds", "test accuracy"), [row]))


if __name__ == "__main__":
    main(200 if "--tiny" in sys.argv else 50_000)
