"""What tests of trained models compute without fedgen."""

import csv
from collections.abc import Sequence
from pathlib import Path

from safetensors.torch import load_file
from torch import Tensor


def write(path: Path, rows: Sequence[Sequence[str]], separator: str = ",") -> Path:
    with path.open("w", encoding="utf-8", newline="") as file:
        csv.writer(file, delimiter=separator).writerows(rows)
    return path


def linear(folder: Path, x: Tensor, name: str = "model.safetensors") -> Tensor:
    """What the one layer of the model "logistic" gives."""
    weight, bias = (load_file(folder / name)[f"1.{part}"] for part in ("weight", "bias"))
    return x.flatten(1) @ weight.T + bias
