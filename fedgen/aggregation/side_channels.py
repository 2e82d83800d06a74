"""Keeps reported weights and appended tensors from bypassing a robust rule."""

from dataclasses import dataclass

import torch
from torch import Tensor

from fedgen.contracts import Columns, Rows
from fedgen.parameters import Layout
from fedgen.rows import Only, inside

LARGEST_FACTOR = 2.0**20
"""The limit of a field's scale factor, which a field reaches if most clients send the same values in it."""


def cap_weights(weights: Tensor, f: int) -> Tensor:
    """Lower the f largest of weights[n] to the next one, and all to at most twice the median.

    No Byzantine weight then exceeds every honest one, and a few copies of one large weight do not outweigh the others.
    With f = 0, the largest f below n / 4 is used.

    >>> cap_weights(torch.tensor([3.0, 1e9, 1.0, 2.0]), f=1).tolist()
    [3.0, 3.0, 1.0, 2.0]
    """
    n = len(weights)
    ordered = sorted(weights.tolist())
    return weights.clamp_max(min(ordered[max(0, n - 1 - (f or (n - 1) // 4))], 2 * ordered[(n - 1) // 2]))


@dataclass(frozen=True)
class FieldScales:
    """Multiplies some ranges of columns by a factor each."""

    factors: tuple[tuple[Columns, float], ...]

    @classmethod
    def of(cls, updates: Rows, layout: Layout) -> FieldScales:
        """Choose the factors that give every appended tensor, such as a control variate, the model update's spread.

        A rule bounds its error relative to the spread of whole rows. Without these factors, an attacker could hide a
        large error in the field with the smaller values. They are powers of two, so scaling loses no precision.
        """
        fields = [layout.columns[name][0] for name in layout.appended if name not in layout.statistics]
        if not fields:
            return cls(())
        model = _spread(updates, slice(0, min(fields[0].start, layout.parameters.stop)))
        ratios = (model / torch.stack([_spread(updates, field) for field in fields])).nan_to_num(1.0)
        factors = ratios.clamp(1 / LARGEST_FACTOR, LARGEST_FACTOR).log2().round().exp2()
        return cls(tuple(zip(fields, factors.tolist(), strict=True)))

    @property
    def inverse(self) -> FieldScales:
        return FieldScales(tuple((field, 1 / factor) for field, factor in self.factors))

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        scaled = chunk.clone()
        for field, factor in self.factors:
            scaled[..., inside(field, columns)] *= factor
        return scaled


def _spread(updates: Rows, field: Columns) -> Tensor:
    """Return the median distance between two rows in these columns, which no minority of the rows can set."""
    gram = updates.map(Only(field)).gram()
    squares = gram.diagonal()
    distances = (squares[:, None] + squares - 2 * gram).clamp_min(0).sqrt()
    return distances.sort(1).values[:, len(gram) // 2].median()
