"""Fits the Flag Aggregator's subspace by iteratively reweighted least squares (IRLS), from inner products alone.

X = [x_1 .. x_n] holds the normalised updates, and K = X^T X is their Gram matrix. The subspace has an orthonormal basis
Y[d, m], and explains the fraction v_i = |Y^T x_i|^2 of update i, which the paper calls its value. Y minimises

    sum_i sqrt(1 - v_i) + regularisation / (n - 1) * sum_{i != j} sqrt(1 - |Y^T (x_i - x_j)|^2 / |x_i - x_j|^2)

Each iteration replaces the square roots by weighted squares, and so maximises trace(Y^T X M X^T Y). With the unit
vectors e_i, and w(v) = 1 / sqrt(1 - v) at the values of the previous iteration, the weight matrix is

    M[n, n] = diag(w(v_i)) + sum_{i != j} w_ij (e_i - e_j) (e_i - e_j)^T = R R^T

The weights w_ij of the pairs follow from the objective above. With pairs = "code", they are those of the authors' code,
which does not divide by the distances. The best Y consists of the m leading left singular vectors of X R. It is never
built: Y = X B, and B[n, m] follows from the eigenvectors of R^T K R. All arrays have a leading dimension k, as k sets
of updates are fitted at once.
"""

from dataclasses import dataclass
from typing import Literal

import numpy as np

from fedgen.aggregation.base import diagonals
from fedgen.parameters import Array

EPSILON = 1e-7
"""The smoothing of the reweighting, as in the paper's code."""

MIN_IMPROVEMENT = 1e-10
"""A fit ends when an iteration lowers its loss by less."""

MIN_SQUARED_DISTANCE = 1e-14
"""Updates that are closer count as equal, and form no pair."""

MIN_EIGENVALUE_RATIO = 1e-12
"""An eigenvalue below this fraction of the largest counts as zero."""


@dataclass(frozen=True)
class FittedSubspace:
    """A fitted subspace: the coefficients `basis` B[k, n, m] with Y = X B, and the `values` v[k, n] of the updates."""

    basis: Array
    values: Array

    def project(self, inner_products: Array) -> Array:
        """Return c[k, n] such that X c is the projection Y Y^T s of a vector s, given X^T s as [k, n]."""
        coefficients: Array = (self.basis @ (self.basis.mT @ inner_products[:, :, None]))[:, :, 0]
        return coefficients


@dataclass(frozen=True, kw_only=True)
class SubspaceFit:
    """The settings of the fit, as the rule `Flag` describes them."""

    rank: int
    iterations: int
    regularisation: float
    pairs: Literal["paper", "code"]

    def fit(self, cosines: Array) -> FittedSubspace:
        """Fit the subspaces, given K[k, n, n]. Starting from v = 0 makes the result independent of the order."""
        k, n, _ = cosines.shape
        squared_distances = np.maximum(2 - 2 * cosines, 0)  # |x_i - x_j|^2
        values = np.zeros((k, n))
        pair_values = np.zeros_like(cosines)  # |Y^T (x_i - x_j)|^2
        best_basis = np.zeros((k, n, self.rank))
        best_values = np.zeros((k, n))
        previous_loss = np.full(k, np.inf)
        is_running = np.ones(k, dtype=bool)
        for _ in range(self.iterations):
            weights = self._compute_weights(values, pair_values, squared_distances)
            basis = _find_leading_vectors(cosines, weights, self.rank)
            coordinates = basis.mT @ cosines  # Y^T X
            values = np.square(coordinates).sum(1)
            # Only the objective's first term decides when to stop.
            loss = np.sqrt(np.clip(1 - values, 0, None)).sum(1)

            # Each of the k fits stops once it no longer improves, and keeps its last result that was no worse.
            is_worse = loss > previous_loss
            is_accepted = is_running & ~is_worse
            best_basis[is_accepted] = basis[is_accepted]
            best_values[is_accepted] = values[is_accepted]
            is_running &= previous_loss - loss >= MIN_IMPROVEMENT
            if not is_running.any():
                break
            previous_loss = loss
            if self.regularisation:
                inner_products = coordinates.mT @ coordinates
                pair_values = np.maximum(values[:, :, None] + values[:, None, :] - 2 * inner_products, 0)
        return FittedSubspace(best_basis, best_values)

    def _compute_weights(self, values: Array, pair_values: Array, squared_distances: Array) -> Array:
        """Return M[k, n, n], given the v_i as values[k, n], and |Y^T (x_i - x_j)|^2 as pair_values[k, n, n]."""
        n = values.shape[1]
        update_weights = np.zeros_like(squared_distances)
        diagonals(update_weights)[...] = _reweigh(values)
        if not self.regularisation or n == 1:
            return update_weights
        is_pair = squared_distances > MIN_SQUARED_DISTANCE
        if self.pairs == "paper":
            divisors = np.where(is_pair, squared_distances, 1)
            explained_fractions = pair_values / divisors
            # A pair's term is in its explained fraction, so its weight has the same divisor.
            pair_weights = self.regularisation / (n - 1) / divisors * _reweigh(explained_fractions)
        else:  # as in the authors' code
            pair_weights = (self.regularisation / (n * (n - 1))) ** 2 * _reweigh(pair_values)
        pair_weights = np.where(is_pair, pair_weights, 0)
        # The sum over the pairs i < j is the Laplacian matrix of their weights, and that over i != j is twice that.
        laplacian = np.eye(n) * pair_weights.sum(2, keepdims=True) - pair_weights
        weights: Array = update_weights + 2 * laplacian
        return weights


def _reweigh(values: Array) -> Array:
    """Return the IRLS weights of the terms sqrt(1 - v)."""
    weights: Array = (np.abs(1 - values) + EPSILON) ** -0.5
    return weights


def _find_leading_vectors(cosines: Array, weights: Array, rank: int) -> Array:
    """Return B[k, n, m] such that X B are the m leading left singular vectors of X R, where R R^T = weights.

    Columns beyond the rank of X R are zero.
    """
    root = np.linalg.cholesky(weights)
    eigenvalues, eigenvectors = np.linalg.eigh(root.mT @ cosines @ root)  # in ascending order
    leading_eigenvalues = eigenvalues[:, None, ::-1][:, :, :rank]  # [k, 1, m]
    # The last m columns, in reverse order. They are copied as rows, as the memory layout affects the rounding below.
    leading_rows = np.ascontiguousarray(eigenvectors.mT[:, ::-1][:, :rank])  # [k, m, n]
    leading_vectors = leading_rows.mT
    is_nonzero = leading_eigenvalues > MIN_EIGENVALUE_RATIO * leading_eigenvalues[:, :, :1]
    singular_values = np.sqrt(np.where(is_nonzero, leading_eigenvalues, np.inf))
    basis: Array = root @ leading_vectors / singular_values
    return basis
