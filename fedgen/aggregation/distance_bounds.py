"""Cheap lower and upper bounds on pairwise squared distances, for rules that only select updates.

A rule chooses by `squared_distances(finite_gram(rows))` in float64. `bound_distances` finds low and high with
low_ij <= that <= high_ij, so that a choice that is the same for all distances between them is the choice of float64.

Proof.  u = 2^-24 is the rounding error of float32.  In every slice, x_i = g_i - m for one of its rows m, which keeps
the digits of similar rows, or m = 0.  x_i has the relative error u, and a product of K numbers, added in whatever
order, the error K u |x_i| |x_j| / (1 - K u) (N. Higham, Accuracy and Stability of Numerical Algorithms, 2002, section
3.1); sums of such products are float64.  With |g_i - g_j|^2 = |x_i|^2 + |x_j|^2 - 2 <x_i, x_j> the error of a slice is
at most

    (K + 3) u (|x_i| + |x_j|)^2,  and c 2^-120 more with c columns where numbers below 2^-126 count as 0.

What float64 itself computes is wrong by at most d 2^-53 (|g_i| + |g_j|)^2 <= d 2^-51 (|x_i|^2 + |x_j|^2 + 2 |m|^2), d
columns in all.  Both are taken 1.01 times, for the terms of second order and the errors of the bounds themselves.
"""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import chain

import numpy as np
import torch
from torch import Tensor

from fedgen.contracts import Rows
from fedgen.machine.device import HOST
from fedgen.machine.native.library import missing, products
from fedgen.parameters import Array
from fedgen.rows import GRAM_COLUMNS, chunk_gram, columns_of

PIECE = 256
"""The number K of columns whose products are summed in float32."""

SLACK = 1.01


@dataclass(frozen=True)
class DistanceBounds:
    """Squared distances float64[n, n] and the largest error of each, both 0 on the diagonal."""

    distances: Array
    errors: Array

    @classmethod
    def of(cls, distances: Array, errors: Array) -> DistanceBounds:
        """Clamp the distances at 0, and zero both diagonals."""
        apart = ~np.eye(len(distances), dtype=bool)
        return cls(np.maximum(distances, 0) * apart, errors * apart)

    @property
    def low(self) -> Array:
        least: Array = np.maximum(self.distances - self.errors, 0)
        return least

    @property
    def high(self) -> Array:
        return self.distances + self.errors


def bound_distances(updates: Rows, foreseen: Callable[[DistanceBounds], bool]) -> DistanceBounds | None:
    """Bound the distances between updates[n, d]; None if `foreseen` predicts from one slice that it won't pay."""
    slices = updates.each(Rough(updates.size))
    first = next(slices)
    begun = _of(first)
    if begun is None or foreseen(begun):
        return None
    return _of(torch.stack(list(chain([first], slices))).sum(0))


def _of(sums: Tensor) -> DistanceBounds | None:
    """Wrap distances and errors float64[2, n, n], or return None if float32 overflowed."""
    return DistanceBounds.of(*sums.numpy()) if bool(sums.isfinite().all()) else None


@dataclass(frozen=True)
class Rough:
    """Maps chunk[n, c] of rows with `size` columns to float32 distances and error bounds; inf unless host float32."""

    size: int

    def __call__(self, chunk: Tensor) -> Tensor:
        n, columns = chunk.shape
        if chunk.device != HOST or chunk.dtype != torch.float32:
            return torch.full((2, n, n), torch.inf, dtype=torch.float64)
        with np.errstate(all="ignore"):
            centre = _central_row(chunk)
            gram = (plain if missing() else products)(chunk.numpy(), centre)
            offset = 0.0 if centre is None else float(np.square(centre, dtype=np.float64).sum())
            squares = gram.diagonal()
            both = squares[:, None] + squares
            lengths = np.sqrt(squares)
            rough = (PIECE + 3) * 2.0**-24 * SLACK
            own = (np.sqrt(rough) * (lengths[:, None] + lengths) + np.sqrt(columns) * 2.0**-60) ** 2
            of_float64 = self.size * 2.0**-51 * SLACK * (both + 2 * offset)
            return torch.from_numpy(np.stack([both - 2 * gram, own + of_float64]))


def _central_row(chunk: Tensor) -> Array | None:
    """Pick a central row to subtract, or None unless most rows are twice as far from the origin as from it."""
    gram = chunk_gram(chunk[:, :512]).numpy()
    squares = gram.diagonal()
    half = len(squares) // 2
    typical = np.sort(squares[:, None] + squares - 2 * gram, axis=1)[:, half]
    nearest = int(typical.argmin())
    return chunk[nearest].numpy() if np.sort(squares)[half] > 4 * typical[nearest] else None


def plain(chunk: Array, centre: Array | None) -> Array:
    """Return the Gram matrix float64[n, n] of chunk - centre, like the faster C kernel `products`."""
    if centre is None:
        return _piecewise_gram(chunk)
    n, d = chunk.shape
    gram = np.zeros((n, n))
    buffer = np.empty((n, min(d, GRAM_COLUMNS)), np.float32)
    for columns in columns_of(d, GRAM_COLUMNS):
        part = buffer[:, : columns.stop - columns.start]
        gram += _piecewise_gram(np.subtract(chunk[:, columns], centre[columns], out=part))
    return gram


def _piecewise_gram(rows: Array) -> Array:
    """Return the Gram matrix float64[n, n] of rows[n, c], summed in float32 within `PIECE` columns."""
    n, columns = rows.shape
    whole = columns // PIECE * PIECE
    pieces = rows[:, :whole].reshape(n, -1, PIECE).swapaxes(0, 1)
    gram = np.matmul(pieces, pieces.swapaxes(1, 2)).sum(0, dtype=np.float64)
    rest = rows[:, whole:]
    added: Array = gram + rest @ rest.T if rest.size else gram
    return added


COLUMNS = 32_768
"""The number of columns that are summed and converted to float64 at a time."""


def least_of(updates: Rows, bounded: DistanceBounds, near: int, undecided: Array, count: int) -> Array | None:
    """Return the `count` undecided rows with the least sums of `near` distances, or None if that is uncertain.

    Rows are taken relative to the first undecided one, a: y_i = g_i - g_a. The *core* rows are certainly among the
    nearest of all undecided rows, and t is the sum of their y_j. The squared distances from y_i to them add up to

        core_count |y_i|^2 - 2 <y_i, t> + sum_j |y_j|^2

    The last term is equal for all i and is left out, so t can stand for the whole core.
    """
    # 1. Find the core, and the other rows that are needed singly. The undecided ones come first among these.
    surely, possible = _neighbours(bounded, near, undecided)
    is_core: Array = np.logical_and.reduce(surely)
    is_core[undecided] = False
    others = np.flatnonzero(possible.any(0) & ~is_core)
    others = np.concatenate([undecided, np.setdiff1d(others, undecided)])
    n = len(is_core)
    if 2 * len(others) > n:  # too little would be saved
        return None

    # 2. Compute the inner products of t, g_a and the other y_i in float64.
    shared = Shared(tuple(np.flatnonzero(is_core).tolist()), tuple(others.tolist()))
    gram = torch.stack(list(updates.each(shared))).sum(0).numpy()
    if not np.isfinite(gram).all():
        return None
    # By the triangle inequality, no compared row is longer than |g_a| plus its distance from g_a.
    compared = np.concatenate([np.flatnonzero(is_core), others])
    longest = np.sqrt(gram[1, 1]) + np.sqrt(bounded.high[undecided[0], compared].max())
    gram[1], gram[:, 1] = 0, 0  # y_a = 0 takes the place of g_a

    # 3. A score covers the core, and as many of the nearest other rows as make `near` in all.
    k = len(undecided)
    core_count = len(shared.core)
    squares = gram.diagonal()[1:]
    distances = np.maximum(squares[:k, None] + squares - 2 * gram[1 : k + 1, 1:], 0)
    np.fill_diagonal(distances, np.inf)
    scores = core_count * squares[:k] - 2 * gram[0, 1 : k + 1]
    scores += np.sort(distances, axis=1)[:, : near - core_count].sum(1)

    # 4. Bound the error of each score. The core was summed in float32, which affects 2 <y_i, t>.
    error_of_t = core_count * (core_count * 2.0**-24 * longest + np.sqrt(updates.size) * 2.0**-100)
    float32_errors = 2 * np.sqrt(squares[:k]) * error_of_t
    float64_error = n * updates.size * 2.0**-48 * longest**2
    errors = SLACK * (float32_errors + float64_error)

    # 5. The choice stands only if no errors within these bounds could change it.
    order = np.argsort(scores)
    chosen, left = order[:count], order[count:]
    is_certain = (scores + errors)[chosen].max() < (scores - errors)[left].min()
    return undecided[chosen] if is_certain else None


def _neighbours(bounded: DistanceBounds, near: int, undecided: Array) -> tuple[Array, Array]:
    """Return two bool[k, n]: the rows certainly, and possibly, among the `near` nearest of each undecided row."""
    low, high = bounded.low[undecided], bounded.high[undecided]
    low[np.arange(len(undecided)), undecided] = high[np.arange(len(undecided)), undecided] = np.inf
    no_farther = (low[:, :, None] <= high[:, None, :]).sum(1)  # the row itself is one of them
    nearer = (high[:, :, None] < low[:, None, :]).sum(1)
    return (no_farther <= near) & np.isfinite(high), (nearer < near) & np.isfinite(high)


@dataclass(frozen=True)
class Shared:
    """chunk[n, c] -> float64[k + 1, k + 1]: inner products of t, g_a, y_b, ...; a, b, ... are the rows `others`."""

    core: tuple[int, ...]
    others: tuple[int, ...]

    def __call__(self, chunk: Tensor) -> Tensor:
        rows = chunk.numpy()
        first, *rest = self.others
        gram = np.zeros((len(self.others) + 1, len(self.others) + 1))
        with np.errstate(all="ignore"):
            for columns in columns_of(rows.shape[1], COLUMNS):
                wide = np.empty((len(gram), columns.stop - columns.start))
                total = np.zeros(wide.shape[1], np.float32)
                for row in self.core:
                    total += rows[row, columns]
                wide[1] = rows[first, columns]
                np.subtract(total, len(self.core) * wide[1], out=wide[0])
                for place, row in enumerate(rest, 2):
                    np.subtract(rows[row, columns], wide[1], out=wide[place])
                gram += wide @ wide.T
        return torch.from_numpy(gram)
