"""The Flag Aggregator: the rows' projection onto the subspace that explains them best."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import numpy as np
from pydantic import Field

from fedgen.aggregation.base import BatchedGramRule, Weighing, diagonals
from fedgen.aggregation.normalised_mean import inverse
from fedgen.aggregation.voices import Voices
from fedgen.basics.classification import Classification
from fedgen.basics.idle import NoEffect
from fedgen.contracts import Context
from fedgen.parameters import Array
from fedgen.registry import register
from fedgen.settings.idle import unless, without

EPSILON = 1e-7
"""The smoothing of the reweighting, as in the paper's code."""

Form = Annotated[
    Literal["unit", "paper", "weighted"],
    Field(description="what is projected: normalised updates, the updates themselves, or a robustly weighted sum"),
]


@register("rule", "flag")
@dataclass(frozen=True, kw_only=True)
class Flag(BatchedGramRule):
    """Flag aggregator: projects the updates onto a subspace fitted by iteratively reweighted least squares.

    n rows g_i, m = `rank`, x_i = g_i / |g_i|, X = [x_1 .. x_n], K = X^T X.  Y[d, m] with Y^T Y = I minimises

        sum_i sqrt(1 - v_i) + regularisation / (n - 1) * sum_{i != j} sqrt(1 - |Y^T (x_i - x_j)|^2 / |x_i - x_j|^2)

    where v_i = |Y^T x_i|^2 is the value of row i, in 0 .. 1.  aggregate = Y Y^T sum_i x_i / m (form "unit") or
    Y Y^T sum_i g_i / n (form "paper").  No [d, m] matrix is made: with M = diag(w) + the Laplacian of the pair weights
    = R R^T and eig(R^T K R) = V L V^T, Y^T X = L_m^(-1/2) V_m^T R^T K, and Y Y^T X s = X c with
    c = R V_m L_m^(-1) V_m^T R^T K s.  Starts from v = 0, which knows no order of the rows.  Weights are ignored;
    n >= 2 f + 1.

    Normalising bounds an attacker's row, but leaves it a full share in every round, and the subspace favours rows that
    agree. Form "weighted" is ours: it is form "unit" with the sum weighted as in the rule `voices`, which gives
    distant rows no weight and colluding rows one share together. Like the authors' code, it fits the subspace once,
    because reweighting drops honest rows. Only this form uses f.

    Diagnostics: value[n] = v_i of the last iteration.

    >>> Flag()([[2.0, 0.0], [2.0, 0.0], [2.0, 0.0]]).aggregate.round(decimals=9).tolist()
    [2.0, 0.0]

    Source: H. Almasi et al., Flag Aggregator: Scalable distributed training under failures and augmented losses using
    convex optimization, arXiv 2302.05865 (ICLR 2024), equation 5 and algorithm 1. Form "paper" is the paper's update
    and follows a long Byzantine row as the mean does; form "unit" is its code's, made robust by its normalisation, and
    here rescaled to the median row's length unless length = "unit". The paper's advice regularisation = n removes the
    rows' common direction: 0 by default.
    """

    ignored_settings: ClassVar[tuple[NoEffect, ...]] = (
        unless("form", "unit", "length"),
        without("regularisation", "pairs"),
        NoEffect(
            ("iterations",), ", as {form} fits the subspace once", when=lambda values: values["form"] == "weighted"
        ),
    )
    form: Form = "unit"
    length: Annotated[
        Literal["median", "unit"],
        Field(
            description="norm of the result of form 'unit': the median update norm, or a fixed norm as in the paper's "
            "code"
        ),
    ] = "median"
    rank: Annotated[int | None, Field(ge=1, description="dimension m of the subspace; default: ceil((n + 1) / 2)")] = (
        None
    )
    iterations: Annotated[int, Field(ge=1, description="maximum number of reweighted least-squares iterations")] = 5
    regularisation: Annotated[float, Field(ge=0, description="lambda, weight of the pair term")] = 0.0
    pairs: Annotated[
        Literal["paper", "code"], Field(description="weighting of the pair term, as in the paper or in its code")
    ] = "paper"

    display_name = "Flag"
    classification = Classification("robust", free=("form", "length", "rank", "iterations", "regularisation", "pairs"))

    def weigh_batch(self, grams: Array, context: Context) -> Weighing:
        n = grams.shape[1]
        lengths = np.sqrt(diagonals(grams))
        scale = inverse(lengths)
        unit = grams * scale[:, :, None] * scale[:, None, :]
        rank = min(self.rank or (n + 2) // 2, n)
        if self.form == "weighted":
            shares = Voices().weigh_batch(grams, context).by_row["voice"]
            kept = shares > 0
            basis, values = self._subspace(unit * (kept[:, :, None] & kept[:, None, :]), rank, 1)
            total = _project(basis, kept * np.matvec(unit, shares))
            return Weighing(kept * scale * total * _medians_of_kept(lengths, kept), {"value": values})
        basis, values = self._subspace(unit, rank, self.iterations)
        if self.form == "paper":
            return Weighing(scale * _project(basis, np.matvec(unit, lengths)) / n, {"value": values})
        size = np.median(lengths, axis=1, keepdims=True) / n if self.length == "median" else 1 / rank
        return Weighing(scale * _project(basis, unit.sum(2)) * size, {"value": values})

    def _subspace(self, unit: Array, rank: int, iterations: int) -> tuple[Array, Array]:
        """Return B[k, n, m] with Y = X B, and the rows' values v[k, n]. Each fit ends when it stops improving."""
        values = np.zeros(unit.shape[:2])
        pair_values = np.zeros_like(unit)
        distances = np.maximum(2 - 2 * unit, 0)
        best_basis = np.zeros((*values.shape, rank))
        best_values = np.zeros_like(values)
        least = np.full(len(unit), np.inf)
        improving = np.ones(len(unit), dtype=bool)
        for _ in range(iterations):
            basis = _largest(unit, self._quadratic(values, pair_values, distances), rank)
            projected = basis.mT @ unit
            values = np.square(projected).sum(1)
            missing = np.sqrt(np.clip(1 - values, 0, None)).sum(1)
            accepted = improving & ~(missing > least)
            best_basis[accepted] = basis[accepted]
            best_values[accepted] = values[accepted]
            improving &= least - missing >= 1e-10
            if not improving.any():
                break
            least = missing
            if self.regularisation:
                inner = projected.mT @ projected
                pair_values = np.maximum(values[:, :, None] + values[:, None, :] - 2 * inner, 0)
        return best_basis, best_values

    def _quadratic(self, values: Array, pair_values: Array, distances: Array) -> Array:
        """Return M[k, n, n], the weights of the single terms plus the Laplacian of the pair weights."""
        n = values.shape[1]
        single = np.zeros_like(distances)
        diagonals(single)[...] = (np.abs(1 - values) + EPSILON) ** -0.5
        if not self.regularisation or n == 1:
            return single
        apart = distances > 1e-14
        if self.pairs == "paper":
            squares = np.where(apart, distances, 1)
            weight = self.regularisation / (n - 1) / squares * (np.abs(1 - pair_values / squares) + EPSILON) ** -0.5
        else:
            weight = (self.regularisation / (n * (n - 1))) ** 2 * (np.abs(1 - pair_values) + EPSILON) ** -0.5
        weight = np.where(apart, weight, 0)
        laplacian: Array = single + 2 * (np.eye(n) * weight.sum(2, keepdims=True) - weight)
        return laplacian


def _largest(unit: Array, quadratic: Array, rank: int) -> Array:
    """Return B[k, n, m] such that X B are the m leading left singular vectors of X R, with R R^T = quadratic.

    Columns beyond the rank of X R are zero.
    """
    root = np.linalg.cholesky(quadratic)
    sizes, vectors = np.linalg.eigh(root.mT @ unit @ root)
    sizes = sizes[:, None, ::-1][:, :, :rank]
    leading = np.ascontiguousarray(vectors.mT[:, ::-1][:, :rank]).mT
    basis: Array = root @ leading / np.sqrt(np.where(sizes > 1e-12 * sizes[:, :, :1], sizes, np.inf))
    return basis


def _project(basis: Array, products: Array) -> Array:
    """Return the coefficients [k, n] of a vector's projection Y Y^T s, from its inner products X^T s, [k, n]."""
    coefficients: Array = (basis @ (basis.mT @ products[:, :, None]))[:, :, 0]
    return coefficients


def _medians_of_kept(values: Array, kept: Array) -> Array:
    """Return [k, 1], the median of each of values[k, n] over its entries kept bool[k, n]."""
    ordered = np.sort(np.where(kept, values, np.inf))
    counts = kept.sum(1, keepdims=True)
    lower, upper = (np.take_along_axis(ordered, place, axis=1) for place in ((counts - 1) // 2, counts // 2))
    medians: Array = (lower + upper) / 2
    return medians
