"""The discrete cosine transform of flattened images, in which natural images have nearly uncorrelated values."""

from dataclasses import dataclass
from math import pi, prod

import torch
from torch import Tensor


@dataclass(frozen=True)
class CosineBasis:
    """The orthonormal DCT-II along every axis of samples of this shape, such as (colours, height, width).

    >>> CosineBasis((1, 2, 2)).coefficients(torch.ones(1, 4)).round().abs()
    tensor([[2., 0., 0., 0.]])
    """

    shape: tuple[int, ...]

    def coefficients(self, pixels: Tensor) -> Tensor:
        """Transform pixels[..., d] to coefficients[..., d]."""
        return self._along_axes(pixels, [_cosines(side) for side in self.shape])

    def pixels(self, coefficients: Tensor) -> Tensor:
        """Invert `coefficients`."""
        return self._along_axes(coefficients, [_cosines(side).mT for side in self.shape])

    def band_means(self, values: Tensor) -> Tensor:
        """Average values[d] within each band: the coefficients of one colour with the same rounded frequency."""
        colour, *frequencies = torch.unravel_index(torch.arange(len(values)), self.shape)
        radius = sum((each.square() for each in frequencies), torch.zeros(len(values))).sqrt().round().long()
        _, band, sizes = (radius * self.shape[0] + colour).unique(return_inverse=True, return_counts=True)
        means: Tensor = band.bincount(values.cpu()) / sizes  # a GPU has no deterministic kernel for that
        return means[band].to(values.device)

    def _along_axes(self, rows: Tensor, matrices: list[Tensor]) -> Tensor:
        """Multiply each axis by its matrix[new, old]."""
        *outer, last = (matrix.to(rows) for matrix in matrices)
        x = rows.reshape(-1, len(last)) @ last.mT
        for axis, matrix in enumerate(outer):
            x = matrix @ x.view(-1, len(matrix), prod(self.shape[axis + 1 :]))
        return x.view(rows.shape)


def _cosines(side: int) -> Tensor:
    """Return float64[frequency, position], with orthonormal rows."""
    steps = torch.arange(side, dtype=torch.float64)
    waves = torch.cos(pi / side * torch.outer(steps, steps + 0.5))
    return waves / waves.square().sum(1, keepdim=True).sqrt()
