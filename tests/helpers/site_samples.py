"""Sample files for a site."""

from pathlib import Path

import numpy as np
from site_runs import experiment, joined  # noqa: F401


def write_samples(folder: Path) -> None:
    random = np.random.default_rng(0)
    np.savez(folder / "basel.npz", x=random.random((30, 8, 8)).astype(np.float32), y=np.arange(30) % 10)
