"""The Flag Aggregator by singular value decomposition, as in the paper's code; the reference for the Gram form."""

import numpy as np

from fedgen.aggregation.flag import EPSILON


def plain_flag(rows, f=0, form="unit", iterations=5, regularisation=0.0, pairs="paper", length="median", rank=None):
    """Return the aggregate [d] of rows[n, d]. The arguments are those of the rule, which does not use f."""
    n = len(rows)
    rank = rank or n // 2 + 1
    norms = np.linalg.norm(rows, axis=1)
    directions = (rows / norms[:, None]).T
    basis = fit_subspace(directions, rank, iterations, regularisation, pairs)
    if form == "paper":
        return basis @ (basis.T @ rows.sum(0)) / n
    scale = np.median(norms) / n if length == "median" else 1 / rank
    return scale * (basis @ (basis.T @ directions.sum(1)))


def fit_subspace(directions, rank, iterations, regularisation, pairs):
    """Fit an orthonormal basis [d, rank] to unit directions[d, n] by iteratively reweighted least squares."""
    basis = np.zeros((len(directions), 1))
    objective = np.inf
    for _ in range(iterations):
        columns = [directions * weight_of(explained_variance(basis, directions))]
        if regularisation:
            columns += weighted_differences(basis, directions, regularisation, pairs)
        vectors, singular_values, _ = np.linalg.svd(np.hstack(columns), full_matrices=False)
        is_significant = singular_values[:rank] ** 2 > 1e-12 * singular_values[0] ** 2
        new_basis = vectors[:, :rank][:, is_significant]
        new_objective = np.sqrt(np.clip(1 - explained_variance(new_basis, directions), 0, None)).sum()
        if new_objective > objective:
            return basis
        if objective - new_objective < 1e-10:
            return new_basis
        basis = new_basis
        objective = new_objective
    return basis


def explained_variance(basis, vectors):
    return np.square(basis.T @ vectors).sum(0)


def weight_of(explained):
    return (np.abs(1 - explained) + EPSILON) ** -0.25


def weighted_differences(basis, directions, regularisation, pairs):
    """Return the columns [d, 1] of the regularisation, one for each ordered pair of directions."""
    n = directions.shape[1]
    columns = []
    for i in range(n):
        for j in range(n):
            if i == j:
                continue
            difference = directions[:, [i]] - directions[:, [j]]
            if pairs == "paper":
                difference /= np.linalg.norm(difference)
                factor = np.sqrt(regularisation / (n - 1))
            else:
                factor = regularisation / (n * (n - 1))
            columns.append(factor * weight_of(explained_variance(basis, difference)) * difference)
    return columns
