"""The grid on which SPSA keeps the weights, so that adding and removing a direction is exact on every machine."""

from dataclasses import dataclass
from math import frexp

from torch import Tensor

GRID_BITS = 23
"""The bits of a weight on the grid: one fewer than float32 has, so that a perturbed weight is exact too."""

HEADROOM_BITS = 2
"""The bits that the initial weights leave unused, so that they can grow."""


@dataclass(frozen=True)
class Grid:
    """The multiples of `unit`, a power of two, within +-2^23 unit. Their sums are exact in float32.

    >>> Grid.around(0.9).limit, Grid.around(0.9).unit == 2.0**-21
    (4.0, True)
    """

    unit: float

    @classmethod
    def around(cls, largest_weight: float) -> Grid:
        """Choose a grid on which the largest initial weight may become four times as large."""
        # 2**exponent is the smallest power of two above the largest weight.
        exponent = frexp(largest_weight)[1] if largest_weight > 0 else 0
        return cls(2.0 ** (exponent + HEADROOM_BITS - GRID_BITS))

    @property
    def limit(self) -> float:
        """The largest magnitude of a weight."""
        return self.unit * 2.0**GRID_BITS

    def snap(self, weights: Tensor) -> Tensor:
        """Round weights to the grid. Adding 0 turns -0 into 0, which later sums would do only in some places."""
        return (weights / self.unit).round().mul_(self.unit).clamp_(-self.limit, self.limit).add_(0.0)

    def round_size(self, size: float) -> float:
        """Round the size of a perturbation to a positive multiple of the unit."""
        return max(1, round(size / self.unit)) * self.unit
